"""Says how a round may end for the members that did not fail, given who failed and how far they had got.

The fault matrix simulates rounds in which members die or lie, and `judge.py` compares what happened with these rules.
They follow from the protocol's description alone (docs/design/protocol.md), not from its implementation.

In a *session*, a group sums its members' masked vectors, chunk by chunk. The members first vote on the *survivors*,
whose vectors are in the sum. These then reveal the seeds of their masks. If one dies before that, the others recover
its seed from the secret shares that they hold.

A round is *full* if a member adopts the whole average, *partial* if some of its chunks are lost, and *void* or *skip*
if there is none. A lost member's *level* is how many of the statements in `LEVELS` it had sent.
"""

from collections.abc import Mapping, Sequence

import numpy as np

from p2pfl.core.machine import Vector
from p2pfl.crypto.masking.ring import Ring
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE
from p2pfl.simulation.case import CLIP

LEVELS = ("Ready", "Acknowledged", "Vote", "Reveal")
"""Statements that show how far a member got before it was lost. After the last one, no sum needs it any more."""
_NOT_BEGUN = 0
"""The level of a member that was lost before the session began."""
_VOTED = LEVELS.index("Vote") + 1
_REVEALED = LEVELS.index("Reveal") + 1
LIARS_OUTCOMES = {
    "replay": {"full"},
    "stale": {"full"},
    "future": {"full"},
    "flip": {"full"},
    "nan": {"full"},
    "split": {"full"},
    "mute": {"full"},
    "forge": {"full"},
    "overflow": {"full"},
    "poison": {"full"},
    "keys": {"full"},
    "adverts": {"full"},
    "twice": {"full"},
    "flood": {"full"},
    "few": {"full"},
    "omit": {"full"},
    "rush": {"full"},
    "shares": {"full"},
    "share": {"full"},
    "slander": {"full"},
    "idle": {"full"},
    "odd": {"full"},
    "fewer": {"full"},
    "more": {"full"},
    "select": {"full", "void"},
    "dodge": {"full"},
    "fork": {"full"},
    "shun": {"full"},
    "equivocate": {"full", "void"},
    "two sets": {"full", "void", "partial"},
    "header": {"full"},
    "starve": {"partial"},
    "double": {"full", "partial"},
    "abandon": {"partial"},
    "withhold": {"full"},
    "falsify": {"full"},
    "cover": {"full"},
    "ghost": {"full"},
    "misname": {"full"},
    "hush": {"full", "partial"},
    "hoard": {"partial"},
    "rival": {"full"},
    "wreck": {"full"},
    "overwrite": {"full"},
    "products": {"full"},
    "accuse": {"full"},
    "deny": {"full"},
    "obstruct": {"full"},
    "frame": {"full"},
    "clip": {"full"},
    "far": {"void"},
    "short": {"void"},
    "salts": {"full"},
}
"""How a round may end for honest members if one member tells this lie from the beginning.

`p2pfl.simulation.liars.LIES` says what each lie does.
"""

VOID_BESIDE_A_DEATH = frozenset({"shares", "fork", "double"})
"""Lies that can make a round void if another member dies in it. The liar is convicted, so that happens once."""

HINDERING = frozenset({"deny", "obstruct", "frame", "accuse", "mute"})
"""Lies in which the liar may refuse to help check the sums. If a survivor dies, too, any chunk can be lost."""

NEED_LENGTHS = frozenset({"far", "short"})
"""Lies about the length of an update, which only `defense = "norm-check"` finds."""


def votes_needed(members: int) -> int:
    """Return how many votes certify a set of survivors: three quarters of the session's members, rounded up."""
    return (3 * members + 3) // 4


def possible_outcomes(
    members: Sequence[int], survivors: Sequence[int], min_survivors: int, group: int, levels: Mapping[int, int]
) -> set[str]:
    """Return how a round may end for the members that did not fail.

    Args:
        members: the members of the session.
        survivors: the certified survivors; empty if there is no certificate.
        min_survivors: the smallest number of members in a sum.
        group: the size of the group.
        levels: for each member that was lost for good, how many of LEVELS it had reached.

    Returns:
        names of outcomes; "waits" if too few members are left to go on.
    """
    began = group - sum(level == _NOT_BEGUN for level in levels.values())
    if began < min_survivors:
        return {"waits", "skip"}
    lost = {who for who, level in levels.items() if level > _NOT_BEGUN}  # Those that were lost during the session.

    voters = began - sum(levels[who] < _VOTED for who in lost)
    if voters < votes_needed(began):
        return {"void"}

    needs_shares = any(levels[who] < _REVEALED and who in survivors for who in lost)
    share_holders = began - len(lost)
    shares_needed = max(2, votes_needed(began))
    if needs_shares and share_holders < shares_needed:
        # The remaining members cannot recover the seed, so they can unmask no chunk. But a member that was lost after
        # revealing its own seed may also have handed in its shares, and sent an unmasked chunk.
        may_have_helped = sum(levels[who] == _REVEALED for who in lost)
        return {"void", "partial", "full"} if share_holders + may_have_helped >= shares_needed else {"void"}

    for chunk in range(len(members)):
        if chunk_may_be_lost(members, survivors, chunk, lost):
            return {"full", "partial"}
    return {"full"}


def outcomes_beside_liar(
    members: Sequence[int],
    survivors: Sequence[int],
    min_survivors: int,
    group: int,
    levels: Mapping[int, int],
    liar: int,
) -> set[str]:
    """Return how a round may end if one member lies and others were lost: a liar costs no more than another death.

    Arguments are those of `possible_outcomes`, and the place of the liar.
    """
    outcomes = possible_outcomes(members, survivors, min_survivors, group, levels)
    for level in range(len(LEVELS) + 1):
        outcomes |= possible_outcomes(members, survivors, min_survivors, group, {**levels, liar: level})
    return outcomes


def chunk_may_be_lost(members: Sequence[int], survivors: Sequence[int], chunk: int, lost: set[int]) -> bool:
    """Return whether the lost members may have held the only copies of the uploads that a chunk's sum needs.

    The *aggregator* is the member that sums this chunk, and has everybody's upload of it. If it is lost, its *deputy*
    takes over. That has only the aggregator's upload, and must ask all other survivors to send theirs again.
    """
    aggregator = members[chunk]
    deputy = members[(chunk + 1) % len(members)]
    is_other_survivor_lost = any(who in lost for who in survivors if who != aggregator)
    return aggregator in lost and (deputy in lost or is_other_survivor_lost)


def integer_average(contributions: Sequence[Vector], members: int, added: int = 0) -> Vector:
    """Return the average of vectors as masked sums compute it, float32 [parameters].

    Each vector is rounded to the ring's integers (Bonawitz et al., CCS 2017; `p2pfl.crypto.masking.ring`). Their sum is
    formed in int64 and divided.

    Args:
        contributions: float32 [parameters] each.
        members: the number of members of the session, which determines the range of the integers.
        added: what a liar adds to each word, modulo 2^32. Words beyond the range of a sum are cut off.
    """
    ring = Ring(32, members, CLIP)
    total = np.zeros(len(contributions[0]), np.int64)
    for vector in contributions:
        words = np.empty(len(vector), np.float32)
        ring.round_into(vector, WEIGHT_ONE, words)
        total += words.astype(np.int64)
    wrapped = (total + added).astype(np.int32)  # modulo 2^32, as the masked sum is
    largest_sum = len(contributions) * ring.largest
    total = np.clip(wrapped, -largest_sum, largest_sum)
    return (total * (ring.step / len(contributions))).astype(np.float32)
