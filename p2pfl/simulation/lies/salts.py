"""The simulated attack `salts`: the last member to sign tries to choose who will be in its group.

Members train in random groups. The groups are drawn from the *salts*, one random value of each member, which stand in
the *charter*, the terms that all sign. Each member first commits to its salt, and reveals it when it signs. So the last
one to sign knows all salts. It tries other salts of its own until it often shares a group with its victim, and asks the
others to sign again. Honest members refuse, because the liar's commitment has changed.

Unlike the other lies, this one happens before the first round, and changes no message.
"""

import random
from collections.abc import Iterable

from p2pfl.core.charter import Charter
from p2pfl.core.ids import PeerId, Round
from p2pfl.crypto.charter.beacon import commitment_to, drawn_from
from p2pfl.gossip.group.plan import GroupPlan

TRIES = 100
"""How many salts the liar tries. With 8 members in groups of 4, it then meets a victim of its choice in most rounds."""


class Signer:
    """A simulated honest member that signs charters. It reveals its salt under one set of commitments only."""

    def __init__(self) -> None:
        self._signed_commitments: dict[int, str] = {}
        """By version of the charter, a digest of the members' commitments in the first copy that it signed."""

    def signs(self, charter: Charter) -> bool:
        """Return whether it agrees to sign this charter. Real members decide in the same way, in `reveal_salt`."""
        commitments = drawn_from(charter)
        if charter.version not in self._signed_commitments:
            self._signed_commitments[charter.version] = commitments
        return commitments == self._signed_commitments[charter.version]


def with_salts(charter: Charter, draw: random.Random) -> Charter:
    """Return the charter with salts and commitments of all members."""
    for name in charter.names():
        charter = with_salt(charter, name, draw.randbytes(32))
    return charter


def with_salt(charter: Charter, name: str, salt: bytes) -> Charter:
    """Return the charter, unsigned, with another salt of the member `name`, and the commitment to it."""
    members = list(charter.members)
    for place, member in enumerate(members):
        if member.name == name:
            commitment = commitment_to(salt, charter.name, charter.version, member.peer_id)
            members[place] = member.model_copy(update={"salt_commitment": commitment})
    salts = {**charter.salts, name: salt.hex()}
    return charter.model_copy(update={"members": tuple(members), "salts": salts, "signatures": {}})


def meetings(charter: Charter, one: PeerId, other: PeerId) -> int:
    """Return in how many rounds with local training two members are in one group."""
    plan = GroupPlan.for_peer(charter, one)
    pair = {plan.me, plan.roster.index(other)}
    return sum(any(pair <= set(group) for group in plan.groups(Round(round))) for round in range(plan.rounds))


def rigged_charter(charter: Charter, liar: PeerId, victim: PeerId, draw: random.Random) -> Charter:
    """Try `TRIES` salts for the liar. Return the charter under which it shares a group with its victim most often."""
    name = next(member.name for member in charter.members if member.peer_id == liar)
    tried = (with_salt(charter, name, draw.randbytes(32)) for _ in range(TRIES))
    return max(tried, key=lambda each: meetings(each, liar, victim))


def charter_after_attack(
    charter: Charter, liar: PeerId, victim: PeerId, signers: Iterable[Signer], draw: random.Random
) -> Charter:
    """Play the attack, and return the charter that all have signed in the end: the draft, if the attack fails.

    Args:
        charter: the draft, with the salts of all members.
        liar: signs last, and then tries other salts.
        victim: whom it wants to meet.
        signers: the other members.
        draw: the source of randomness.
    """
    others = list(signers)
    if not _all_sign(others, charter):
        raise ValueError("honest members refuse the first version of a charter")
    rigged = rigged_charter(charter, liar, victim, draw)
    return rigged if _all_sign(others, rigged) else charter


def _all_sign(signers: list[Signer], charter: Charter) -> bool:
    """Ask every signer, also after one has refused; return whether there are some and all of them sign."""
    answers = [signer.signs(charter) for signer in signers]
    return bool(answers) and all(answers)
