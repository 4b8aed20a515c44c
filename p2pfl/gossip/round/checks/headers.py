"""Checks the headers of the members' uploads before a masked sum, and finds the member that has sent a wrong one.

A single wrong header would make the sum impossible to read.

1. Each member has signed its masked headers (`Headers`). Once the masks of the sum are known, everybody adds up the
   survivors' headers. Usually that total is possible, and the check is over.
2. Otherwise each member publishes an `Opening`: the keys of its header masks. These are derived from the pair keys, and
   do not unmask the vectors. They must match the commitments that the member has signed earlier, in its `Deal`.
3. Everybody unmasks each survivor's headers, accuses those whose headers are impossible, and votes for a sum without
   them (`SecondVote`). The uploads of the others are used as they are.

An unmasked header, or a total of headers, is *possible* if honest members could have sent it: its count is the number
of its senders, and its weight, loss and number of steps are within their limits (`read_header`). In step 3, a member's
headers must also be equal for all chunks, and its header keys must differ from each other (`is_possible`).

An opened header shows its sender's weight, loss and number of steps. That happens once for each liar.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from p2pfl.core.errors import RemoteError
from p2pfl.core.machine import Effect
from p2pfl.core.statements import Advert, Deal, Headers, Opening, SecondVote, Statement
from p2pfl.crypto.masking.masker import Masker
from p2pfl.crypto.masking.masks import Mask
from p2pfl.crypto.masking.sum_header import HEADER_BYTES, HEADER_WORD, read_header
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.gates import Certificate
from p2pfl.gossip.round.masking.opened_headers import is_possible, opened_keys
from p2pfl.gossip.round.masking.session_secrets import Secrets
from p2pfl.gossip.round.second_vote import unmasking_statements, vote_again


class _OpenedPair(NamedTuple):
    """What opens the header mask between two members: its key, and the hash of the pair key that it follows from."""

    header_key: bytes
    key_digest: bytes


class HeaderCheck:
    """The check for one set of survivors. It runs only for masked sums.

    Args:
        context: this peer's state of the round, with all signed statements that it has received.
        certificate: the survivors that the members have voted for, and the session (`enrolled`) with all its members.
        secrets: this peer's keys, and what recovers those of others from their statements.

    The check reads three sets of parameters:

    * `context.terms`, of the round: the group, this peer's number, the vector's length and the smallest weight.
    * `_mask_terms`, of the masking: the cryptographic algorithms and the bits of a word.
    * `secrets.setting`, of the session: its id and members, and how header keys are derived. Nothing in it is secret.
    """

    def __init__(self, context: Context, certificate: Certificate, secrets: Secrets) -> None:
        self.context = context
        self.certificate = certificate
        self.enrolled = certificate.enrolled
        self._is_total_possible: bool | None = None
        """The result of step 1; None until the headers of all survivors are here."""
        self._mask_terms = secrets.terms_of(certificate.enrolled.base)
        self._secrets = secrets

    @property
    def are_right(self) -> bool:
        """Whether the headers have passed the check, so that the survivors' chunks may be summed."""
        return bool(self._is_total_possible)

    def advance(self, masks: Sequence[Mask]) -> list[Effect]:
        """Take the steps that the statements received so far allow. Call it again when more have arrived.

        Args:
            masks: those that must be taken off the survivors' sum.
        """
        context = self.context
        session = self.enrolled.id
        survivors = self.certificate.survivors
        headers = context.statements.of(Headers, session)
        if self.are_right or not headers.keys() >= set(survivors):
            return []
        if self._is_total_possible is None:
            self._is_total_possible = self._is_sum_possible([headers[who] for who in survivors], masks)
        if self.are_right:
            return []
        effects: list[Effect] = []
        has_opened = context.terms.me in context.statements.of(Opening, session)
        if not has_opened:
            effects += context.publish(self._secrets.open_headers())
            # Pass on all signed headers, in case a liar has sent different ones to different members.
            effects += context.show((Headers,), session, context.terms.group)
        return effects + self._judge(headers)

    def _is_sum_possible(self, headers: Sequence[Headers], masks: Sequence[Mask]) -> bool:
        """Return whether each survivor has one header for each chunk, and all their unmasked totals can be read."""
        terms = self.context.terms
        members = len(self.enrolled.members)
        layout = self.enrolled.format.layout
        masker = Masker(self._mask_terms.suite, masks)
        if any(len(each.headers) != layout.chunks for each in headers):
            return False
        for chunk in range(layout.chunks):
            total = np.zeros(HEADER_BYTES // HEADER_WORD.itemsize, HEADER_WORD)
            for each in headers:
                total += np.frombuffer(each.headers[chunk], HEADER_WORD)
            masker.add_to_header(total, layout.chunk(chunk).position)
            try:
                read_header(total.tobytes(), len(headers), members, terms.min_weight)
            except RemoteError:
                return False
        return True

    def _judge(self, headers: Mapping[int, Headers]) -> list[Effect]:
        """Take step 3, but only once all header masks are known, so that all members accuse the same survivors."""
        context = self.context
        session = self.enrolled.id
        survivors = self.certificate.survivors
        if context.terms.me in context.statements.of(SecondVote, session):
            return []
        # Both map a signer to its statement. A `Reveal` has the signer's own seed, and its pair keys with the members
        # that are not in the sum. `ReturnedShares` has the signer's shares of the secrets of members that stay silent.
        reveals, returned_shares = unmasking_statements(context.statements, self.certificate)
        opened = self._opened_pairs()
        seeds = {who: self._secrets.recovery.seed_of(who, reveals, returned_shares) for who in survivors}
        needed_pairs = {(who, other) for who in survivors for other in self.enrolled.members if other != who}
        if None in seeds.values() or not needed_pairs <= opened.keys():
            return []
        for who, seed in seeds.items():
            if seed is not None:
                self._accuse_if_impossible(who, headers[who], seed, opened)
        return vote_again(context, self.certificate)

    def _opened_pairs(self) -> dict[tuple[int, int], _OpenedPair]:
        """Return the header masks that are known, by pair of members."""
        context = self.context
        session = self.enrolled.id
        setting = self._secrets.setting
        deals = context.statements.of(Deal, session)
        opened: dict[tuple[int, int], _OpenedPair] = {}
        for who, opening in context.statements.of(Opening, session).items():
            # Accusers sign openings about others, too. But false keys would make honest headers look impossible, so
            # only a member's own opening counts here, and `opened_keys` keeps only the keys that match its deal.
            if opening.owner == who and who in deals:
                for other, key in opened_keys(setting, deals[who], opening).items():
                    digest = opening.key_digests[self.enrolled.members.index(other)]
                    opened[who, other] = opened[other, who] = _OpenedPair(key, digest)
        # Members that are not in the sum may be dead, and open nothing. But their pair keys with the survivors were
        # revealed to unmask the sum, and the header keys follow from these.
        reveals, returned_shares = unmasking_statements(context.statements, self.certificate)
        pair_keys = self._secrets.recovery.dropped_keys(self.certificate.survivors, reveals, returned_shares) or {}
        # One order of these pairs is enough: only survivors are judged, and a look-up names the judged member first.
        for (survivor, dropped), key in pair_keys.items():
            opened[survivor, dropped] = _OpenedPair(setting.header_key(key), self._mask_terms.suite.hash(key))
        return opened

    def _accuse_if_impossible(
        self, who: int, headers: Headers, seed: bytes, opened: Mapping[tuple[int, int], _OpenedPair]
    ) -> None:
        """Accuse a survivor if its headers are impossible without their masks. `seed` is that of its self mask."""
        members = self.enrolled.members
        keys = {other: opened[who, other].header_key for other in members if other != who}
        if is_possible(self.enrolled, self._mask_terms, who, headers, seed, keys):
            return
        pairs = [opened.get((who, other), _OpenedPair(b"", b"")) for other in members]  # It has none with itself.
        header_keys = tuple(pair.header_key for pair in pairs)
        key_digests = tuple(pair.key_digest for pair in pairs)
        opening = Opening(self.context.terms.round, self.enrolled.id, who, seed, header_keys, key_digests)
        self.context.accuse(self._proof(who, self.context.sign(opening)))

    def _proof(self, who: int, opening: Statement) -> tuple[Statement, ...]:
        """Return the signed statements with which any other member can repeat the check of this survivor."""
        statements = self.context.statements
        session = self.enrolled.id
        signed = [statements.signed(kind, session)[who] for kind in (Deal, Headers)]
        advert = statements.signed(Advert, self.enrolled.attempt)[who]
        return (self.context.enrollment_of(self.enrolled), advert, *signed, opening)
