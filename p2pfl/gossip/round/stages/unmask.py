"""The stage of secure aggregation in which members reveal the secrets that take the masks off their sum.

Each member has hidden its vector under a *self mask*, and under a *pair mask* for each other member. The pair masks of
two members cancel if both are in the sum. Each member has also *dealt* secret shares of its self mask's seed to the
others. The *survivors* are the members in the sum, and a *certificate* is the votes that say who they are.

1. Each survivor reveals the seed of its self mask, and its pair keys with the members that are not in the sum.
2. If a survivor is still silent at the deadline `Wait.REVEALS`, the others *return* (publish) their shares of its seed.
3. If these shares prove that it dealt false ones, the others vote again, for a second certificate without it.

Revealing for two different sets of survivors could expose one member's vector. So `Secrets`, which holds all that is
revealed, accepts a second certificate only if it differs from the first by leaving out proven liars.

In a *star*, one member, the *center*, sums for all others, its *leaves*. One leaf, the *witness*, gets the center's own
masked vector, so that the sum can be checked.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import NamedTuple

from p2pfl.core.errors import RemoteError
from p2pfl.core.machine import Effect
from p2pfl.core.statements import Advert, Commitments, Deal, ReturnedShares, Reveal
from p2pfl.core.wire import fits_proof
from p2pfl.crypto.masking.masks import Mask
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.gates import Certificate
from p2pfl.gossip.round.masking.session_secrets import Secrets
from p2pfl.gossip.round.second_vote import unmasking_statements, vote_again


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
        secrets.certify(certificate, context.self_convicted)
        self.context = context
        self.certificate = certificate
        self.masks: tuple[Mask, ...] | None = None
        self._secrets = secrets
        self._has_returned = False
        """Whether this peer has returned its shares; it does so once."""
        self._tried_with = _Counts()
        """What was here when this peer last tried to compute the masks."""

    def advance(self, voted: tuple[int, ...] | None) -> list[Effect]:
        """Reveal, and return shares, as far as that is due.

        Args:
            voted: the survivors that this peer voted for. If it voted for others than were certified, it reveals
                nothing: then its own secrets serve neither set, whatever the other members did.
        """
        context = self.context
        certificate = self.certificate
        # Once the masks are known, all that is left is to return shares, when the wait for reveals is over.
        if self.masks is not None and not context.deadlines.is_due(Wait.REVEALS):
            return []
        # An attacker may show members different sets of survivors. With reveals for two sets, colluders could remove
        # both the self mask and the pair masks of one member.
        has_voted_for_others = voted is not None and voted != certificate.survivors
        if has_voted_for_others and not certificate.is_second:
            return []
        effects: list[Effect] = []
        reveals, _ = unmasking_statements(context.statements, certificate)
        witness = certificate.witness
        # Leaves reveal nothing until the center has committed to its own vector. If it saw the sum first, it could
        # choose that vector so as to get any result.
        committed = context.statements.of(Commitments, certificate.enrolled.id)
        is_star = witness is not None
        if is_star and context.terms.center not in committed:
            return []
        if context.terms.me not in reveals:
            effects += context.publish(self._secrets.reveal())
        awaits_witness = is_star and witness not in reveals
        if context.deadlines.is_due(Wait.REVEALS) and not awaits_witness:
            effects += self._return_shares(reveals)
        if self.masks is None:
            effects += self._find_masks()
        return effects

    def _return_shares(self, reveals: Mapping[int, Reveal]) -> list[Effect]:
        """Return this peer's shares of the secrets of survivors that have not revealed them; once."""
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
            self._forget_false()
        reveals, returned = unmasking_statements(self.context.statements, self.certificate)
        # Shares are counted, and not their statements: after a second vote the same members return more.
        counts = _Counts(len(reveals), sum(len(each.shares) for each in returned.values()))
        if counts == self._tried_with:
            return []
        self._tried_with = counts
        self.masks = self._secrets.recovery.leftover(reveals, returned)
        return self._accuse_dealers()

    def _forget_false(self) -> None:
        """Drop reveals that do not match their sender's commitment, so that this peer asks for them again.

        Other members may have received the true reveal. They then return no shares, so waiting would not help.
        """
        reveals, _ = unmasking_statements(self.context.statements, self.certificate)
        for who in reveals.keys() & self._secrets.recovery.silent(reveals):
            self.context.statements.forget(type(reveals[who]), self.certificate.enrolled.id, who)
            self._tried_with = _Counts()

    def _accuse_dealers(self) -> list[Effect]:
        """Prove that silent members dealt false shares, and vote to go on without those of them that are in the sum."""
        context = self.context
        enrolled = self.certificate.enrolled
        if not context.terms.guards.proves_lies:
            return []
        returned = context.statements.signed(ReturnedShares, enrolled.id).values()
        for who in self._secrets.false_dealers - context.convictions.keys():
            advert = context.statements.signed(Advert, enrolled.attempt)[who]
            deal = context.statements.signed(Deal, enrolled.id)[who]
            proof = [context.enrollment_of(enrolled), advert, deal, *sorted(returned, key=lambda each: len(each.body))]
            # A proof has a size limit, and the dealer may have padded its own statement to exceed it. A threshold of
            # shares is enough, so the longest statements are dropped.
            while not fits_proof(proof):
                proof.pop()
            with suppress(RemoteError):  # too few of the shares are signed yet
                context.accuse(proof)
        is_in_sum = not self._secrets.false_dealers.isdisjoint(self.certificate.survivors)
        return vote_again(context, self.certificate) if is_in_sum else []
