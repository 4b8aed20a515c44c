"""The stage of secure aggregation in which members reveal the secrets that take the masks off their sum.

1. Each survivor reveals its seed, and its pair keys with the dropped members.
2. If a survivor is still silent at the deadline `Wait.REVEALS`, the others return their shares of its seed.
3. If these shares prove that it dealt false ones, the others vote again, for a second certificate without it.

Revealing for two different sets of survivors could expose one member's vector. So `Secrets`, which holds all that is
revealed, accepts a second certificate only if it differs from the first by leaving out proven liars.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import NamedTuple

from p2pfl.core.errors import RemoteError
from p2pfl.core.machine import Effect, Persist
from p2pfl.core.statements import Advert, Commitments, Deal, ReturnedShares, Reveal
from p2pfl.core.upload_log import Revealing
from p2pfl.core.wire import fits_proof
from p2pfl.crypto.masking.masks import Mask
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.gates import Certificate
from p2pfl.gossip.round.masking.session_secrets import Secrets
from p2pfl.gossip.round.second_vote import unmasking_statements, vote_again
from p2pfl.gossip.round.steps import Step


class _Counts(NamedTuple):
    """How many reveals and how many returned shares are here."""

    reveals: int = 0
    shares: int = 0


class Unmask:
    """The fourth stage of a round, only under masks.

    Attributes:
        masks: what has to be added to the survivors' sum to take all masks off it; None until enough was revealed.
    """

    def __init__(self, context: Context, certificate: Certificate, secrets: Secrets) -> None:
        secrets.certify(certificate, liars=context.self_convicted)
        self.context = context
        self.certificate = certificate
        self.masks: tuple[Mask, ...] | None = None
        self._secrets = secrets
        self._has_returned = False
        """Whether this peer has returned its shares; it does so once."""
        self._tried_with = _Counts()
        """What was here when this peer last tried to compute the masks."""

    def advance(self, voted: tuple[int, ...] | None) -> list[Effect]:
        """Reveal, return shares, and compute the masks, as far as each is possible now.

        Args:
            voted: the survivors that this peer voted for; None if it has not voted.
        """
        context = self.context
        are_reveals_overdue = context.deadlines.is_due(Wait.REVEALS)
        # Once this peer has the masks, it may still have to return shares for others, but not before the deadline.
        if self.masks is not None and not are_reveals_overdue:
            return []
        if not self._may_reveal(voted):
            return []
        if context.terms.logs_reveal and not context.is_reveal_stored:
            return self._log_reveal()
        effects: list[Effect] = []
        reveals, _ = unmasking_statements(context.statements, self.certificate)
        if context.terms.me not in reveals:
            effects += context.publish(self._secrets.reveal())
        if are_reveals_overdue and not self._is_witness_silent(reveals):
            effects += self._return_shares(reveals)
        if self.masks is None:
            effects += self._find_masks()
        return effects

    def _log_reveal(self) -> list[Effect]:
        """Ask once for the record. Without it, this peer could say after a restart that it had kept its secrets."""
        context = self.context
        if context.is_reveal_stored is not None:
            return []
        context.is_reveal_stored = False
        return [Persist(context.key(Step.REVEALING), Revealing(context.terms.round))]

    def _may_reveal(self, voted: tuple[int, ...] | None) -> bool:
        """Return whether it is safe for this peer to give away any secret."""
        context = self.context
        certificate = self.certificate
        # An attacker may show members different sets of survivors. With reveals for two sets, colluders could remove
        # both the self mask and the pair masks of one member.
        has_voted_for_others = voted is not None and voted != certificate.survivors
        if has_voted_for_others and not certificate.is_second:
            return False
        # A star's center must commit to its own vector first. If it saw the sum before, it could choose that vector so
        # as to get any result.
        is_checked_star = certificate.witness is not None
        committed = context.statements.of(Commitments, certificate.enrolled.id)
        return not is_checked_star or context.terms.center in committed

    def _is_witness_silent(self, reveals: Mapping[int, Reveal]) -> bool:
        """Return whether a star's witness has not revealed. Then the sum cannot be checked, so it stays masked."""
        witness = self.certificate.witness
        return witness is not None and witness not in reveals

    def _return_shares(self, reveals: Mapping[int, Reveal]) -> list[Effect]:
        """Return this peer's shares of the secrets of survivors that have sent no valid reveal; once."""
        if self._has_returned:
            return []
        silent = self._secrets.recovery.silent(reveals)
        if not silent:
            return []
        self._has_returned = True
        return self.context.publish(self._secrets.give_back(silent))

    def _find_masks(self) -> list[Effect]:
        """Try to compute the masks, if more was revealed or returned since the last try."""
        if self.context.deadlines.is_due(Wait.REVEALS):
            self._forget_false_reveals()
        reveals, returned = unmasking_statements(self.context.statements, self.certificate)
        # Shares are counted, and not their statements: after a second vote the same members return more.
        counts = _Counts(len(reveals), sum(len(each.shares) for each in returned.values()))
        if counts == self._tried_with:
            return []
        self._tried_with = counts
        self.masks = self._secrets.recovery.leftover(reveals, returned)  # the masks that do not cancel in the sum
        return self._accuse_dealers()

    def _forget_false_reveals(self) -> None:
        """Drop reveals that do not match their sender's commitment, so that this peer asks for them again.

        Other members may have received the true reveal. They then return no shares, so waiting would not help.
        """
        reveals, _ = unmasking_statements(self.context.statements, self.certificate)
        without_valid_reveal = self._secrets.recovery.silent(reveals)
        for who in reveals.keys() & without_valid_reveal:
            self.context.statements.forget(type(reveals[who]), self.certificate.enrolled.id, who)
            # With the true reveal in place of this one, `_find_masks` would see the same counts, and not try again.
            self._tried_with = _Counts()

    def _accuse_dealers(self) -> list[Effect]:
        """Prove that silent members dealt false shares, and vote to go on without those of them that are in the sum."""
        context = self.context
        enrolled = self.certificate.enrolled
        returned = context.statements.signed(ReturnedShares, enrolled.id).values()
        for who in self._secrets.false_dealers - context.convictions.keys():
            advert = context.statements.signed(Advert, enrolled.attempt)[who]
            deal = context.statements.signed(Deal, enrolled.id)[who]
            shortest_first = sorted(returned, key=lambda each: len(each.body))
            proof = [context.enrollment_of(enrolled), advert, deal, *shortest_first]
            # A proof has a size limit, and the dealer may have padded its own statement to exceed it. A threshold of
            # shares is enough, so the longest statements are dropped.
            while not fits_proof(proof):
                proof.pop()
            with suppress(RemoteError):  # too few of the shares are signed yet
                context.accuse(proof)
        is_in_sum = not self._secrets.false_dealers.isdisjoint(self.certificate.survivors)
        return vote_again(context, self.certificate) if is_in_sum else []
