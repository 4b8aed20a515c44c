"""Ways in which a simulated peer lies while a masked sum is set up, to test that honest peers withstand them.

A *session*, one sum, begins in four steps, which the class `Enroll` makes. If they fail, another *attempt* follows.

1. Each member signs an *advert* with its public keys.
2. A leader proposes an *enrollment*: the list of the members, with the digests of their adverts.
3. Each member sends a *deal*: shares of its secrets, encrypted (*sealed*) for each other member, with commitments.
4. Each member checks the deals, and says that it is *ready*, with a digest of them.

There are two kinds of lies here. The functions take the effects of an honest peer, and return them with falsified
messages. The subclasses of `AggregationRound` behave differently themselves, most by a subclass of `Enroll`.
`liars.py` gives each lie its name.
"""

from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any

from p2pfl.core.machine import Effect, Send, SendBulk
from p2pfl.core.statements import Advert, Content, Deal, Enrollment, ReturnedShares, Reveal
from p2pfl.core.wire import Have, Proof, StatementMessage
from p2pfl.gossip.round.enrolled import Enrolled
from p2pfl.gossip.round.masking.session_secrets import Secrets
from p2pfl.gossip.round.session import AggregationRound
from p2pfl.gossip.round.stages.enroll import Enroll
from p2pfl.gossip.round.statement_store import MAX_SESSIONS
from p2pfl.simulation.lies.liar import Liar, each_message, each_own, resigned


def advertise_no_keys(liar: Liar, effects: list[Effect]) -> list[Effect]:
    """Advertise zeros in place of public keys."""

    def change(content: Content) -> Content:
        return replace(content, keys=bytes(len(content.keys))) if isinstance(content, Advert) else content

    return each_own(liar, effects, change)


def advertise_differently(liar: Liar, effects: list[Effect]) -> list[Effect]:
    """Send each member a different advert."""
    return _in_place_of_advert(liar, effects, lambda advert: [replace(advert, seconds=liar.draw.random())])


def advertise_twice(liar: Liar, effects: list[Effect]) -> list[Effect]:
    """Send some members a second advert, so that only these refuse sessions with the peer."""
    return _in_place_of_advert(liar, effects, lambda advert: [advert, replace(advert, seconds=advert.seconds + 1)])


def flood(liar: Liar, effects: list[Effect]) -> list[Effect]:
    """Send some members deals of invented sessions, so that they have no room for the real one."""

    def invented(advert: Advert) -> list[Content]:
        sessions = [bytes([number]) * 32 for number in range(MAX_SESSIONS)]
        empty_deals = [Deal(advert.round, session, of_seed=(), of_key=(), pairs=(), sealed=()) for session in sessions]
        return [*empty_deals, advert]

    return _in_place_of_advert(liar, effects, invented)


def _in_place_of_advert(liar: Liar, effects: list[Effect], say: Callable[[Advert], Iterable[Content]]) -> list[Effect]:
    """Replace the liar's advert to each of its victims by the statements that `say` makes of it, newly signed."""

    def change(effect: Send | SendBulk) -> list[Effect]:
        message = effect.message
        if isinstance(effect, Send) and isinstance(message, StatementMessage) and liar.is_against(effect.peer):
            content = message.statement.content
            if isinstance(content, Advert) and message.statement.signer == liar.place:
                return [Send(effect.peer, resigned(liar, message, each)) for each in say(content)]
        return [effect]

    return each_message(effects, change)


def reveal_nothing(liar: Liar, effects: list[Effect]) -> list[Effect]:
    """Withhold the secrets that remove the masks at the end of a sum, so that the others must use their shares."""
    return each_own(liar, effects, lambda said: None if isinstance(said, Reveal | ReturnedShares) else said)


class _ProposesFew(Enroll):
    """Proposes the smallest session that is allowed: itself and the members whose adverts came first."""

    def _chosen(self, adverted: list[int]) -> list[int]:
        """Return which of the others to propose, given in the order of their adverts."""
        terms = self.context.terms
        choices = (adverted[:count] for count in range(len(adverted)))
        return next((each for each in choices if terms.may_begin((terms.me, *each))), adverted)

    def _may_be_refused(self, enrollment: Enrollment) -> bool:
        """Join the own proposal at once. An honest leader that leaves members out first waits for others to agree."""
        del enrollment
        return False

    def propose(self, expected: frozenset[int], lagging: frozenset[int]) -> list[Effect]:
        """Propose as soon as enough adverts are here, even if it is another's turn to lead; then go on honestly."""
        context = self.context
        terms = self.context.terms
        adverts = context.statements.signed(Advert, self.attempt)
        others = [who for who in adverts if who != terms.me]
        members = tuple(sorted([terms.me, *self._chosen(others)]))
        has_proposed = terms.me in context.statements.of(Enrollment, self.attempt)
        can_propose = self.enrolled is None and terms.me in adverts and not has_proposed
        if not can_propose or not terms.may_begin(members):
            return super().propose(expected, lagging)
        digests = tuple(adverts[member].digest() for member in members)
        proposed = Enrollment(terms.round, self.attempt, members, digests, self.attendance.common_base(members))
        return [*context.publish(proposed), *super().propose(expected, lagging)]


class _Omits(_ProposesFew):
    """Proposes a session without the first quarter of the other members.

    It sends its advert last. So it can claim to lack any member's advert.
    """

    def advertise(self) -> list[Effect]:
        """Advertise only when the adverts of all expected members are here."""
        adverts = self.context.statements.signed(Advert, self.attempt)
        return super().advertise() if adverts and self.attendance.expected <= adverts.keys() else []

    def _chosen(self, adverted: list[int]) -> list[int]:
        group_size = len(adverted) + 1  # with the liar
        return sorted(adverted)[group_size // 4 :]


class _NeverReady(Enroll):
    """Sends its advert and its deal, but acts as if the others' deals never came, and so never gets ready."""

    def _take_deals(self, enrolled: Enrolled, secrets: Secrets | None) -> bytes | None:
        del enrolled, secrets
        return None


class _ReadyWithOthers(Enroll):
    """Says that it is ready, but with a false digest of the deals: all zeros."""

    def _take_deals(self, enrolled: Enrolled, secrets: Secrets | None) -> bytes | None:
        digest = super()._take_deals(enrolled, secrets)
        return None if digest is None else bytes(len(digest))


class NeverReady(AggregationRound):
    """A session for which the peer never gets ready."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._enroll = _NeverReady(self._context)


class ReadyWithOthers(AggregationRound):
    """A session for which the peer is ready with other deals than the rest."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._enroll = _ReadyWithOthers(self._context)


class OfFew(AggregationRound):
    """A session of as few members as the peer gets away with."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._enroll = _ProposesFew(self._context)


class Omitting(AggregationRound):
    """A session without the members that the peer has chosen, if it gets away with that."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._enroll = _Omits(self._context)


class _OnNoPolynomial(Secrets):
    """Deals shares that match their commitments, but lie on no common polynomial: they give no secret."""

    def _deal(self) -> Deal:
        # Each honest deal draws new polynomials. Give each member its shares from a different one of these deals.
        deals = [super(_OnNoPolynomial, self)._deal() for _ in self._members]
        return replace(
            deals[0],
            of_seed=tuple(deal.of_seed[place] for place, deal in enumerate(deals)),
            of_key=tuple(deal.of_key[place] for place, deal in enumerate(deals)),
            sealed=tuple(deal.sealed[place] for place, deal in enumerate(deals)),
        )


class _WrongForOne(Secrets):
    """Deals the next member shares that do not match their commitments."""

    def _deal(self) -> Deal:
        deal = super()._deal()
        other = super()._deal()  # with new polynomials, so that its shares do not fit the commitments of `deal`
        victim = (self._members.index(self._me) + 1) % len(self._members)
        sealed = [other.sealed[place] if place == victim else each for place, each in enumerate(deal.sealed)]
        return replace(deal, sealed=tuple(sealed))


class _DealsWrong(Enroll):
    """Joins a session after turning its honest `Secrets` into the lying subclass `kind`."""

    kind: type[Secrets] = Secrets

    def _join(self, enrolled: Enrolled) -> list[Effect]:
        if self.secrets is not None:
            self.secrets.__class__ = self.kind  # The subclass only overrides `_deal`, and has the same attributes.
        return super()._join(enrolled)


class WithoutPolynomial(AggregationRound):
    """A session in which the peer deals shares that lie on no polynomial."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._enroll = _DealsWrong(self._context)
        self._enroll.kind = _OnNoPolynomial


class WithOneWrongShare(AggregationRound):
    """A session in which the peer deals one member wrong shares."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._enroll = _DealsWrong(self._context)
        self._enroll.kind = _WrongForOne


class _Slanders(Enroll):
    """Complains about the right deal of another member, and then takes part as if nothing had happened."""

    def get_ready(self) -> list[Effect]:
        """Get ready honestly, and also send all members a false proof that another member's deal is wrong."""
        effects = super().get_ready()
        context = self.context
        enrolled = self.enrolled
        deals = {} if enrolled is None else context.statements.signed(Deal, enrolled.id)
        victim = next((who for who in deals if who != context.terms.me), None)
        if enrolled is None or victim is None or self.secrets is None:
            return effects
        complaint = self.secrets.complain(deals[victim].digest())
        # A complaint publishes the private keys, after which an honest peer refuses to use them. The liar goes on.
        self.secrets._are_keys_published = False
        adverts = context.statements.signed(Advert, self.attempt)
        signed = adverts[victim], adverts[context.terms.me], deals[victim], context.sign(complaint)
        message = Proof(context.terms.charter, context.terms.round, (context.enrollment_of(enrolled), *signed))
        others = [peer for place, peer in enumerate(context.terms.roster) if place != context.terms.me]
        return [*effects, *(Send(peer, message) for peer in others)]


class WithSlander(AggregationRound):
    """A session in which the peer complains about a right deal."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._enroll = _Slanders(self._context)


class OutOfTurn(AggregationRound):
    """Proposes out of turn, and to one member only, an enrollment that the rightful leader would not propose.

    It holds its advert back until it has all others, and then sends it to that member only. So the members disagree on
    which session to join.
    """

    _proposed_in = -1
    """The last attempt in which it has proposed; -1 before the first."""

    def answer_have(self, sender: int, have: Have, now: float) -> list[Effect]:
        """Answer no request for missing statements before proposing, because that would give the advert away."""
        return super().answer_have(sender, have, now) if self._proposed_in >= self.attempt else []

    def advance(self, now: float, expected: frozenset[int], lagging: frozenset[int] = frozenset()) -> list[Effect]:
        """Make the false proposal once in each attempt, and nothing else. Rounds after training are honest."""
        context = self._context
        enroll = self._enroll
        terms = self.terms
        if terms.after_training:
            return super().advance(now, expected, lagging)
        # Update the time and the attempt as `AggregationRound.advance` does, and sign the advert without sending it.
        context.deadlines.now = now
        enroll._go_to_later_attempt()
        effects: list[Effect] = [each for each in enroll.advertise() if not isinstance(each, Send)]
        adverts = context.statements.signed(Advert, self.attempt)
        has_all_adverts = adverts.keys() >= {terms.me, *expected}
        can_spare_one = len(adverts) >= 4  # A masked sum needs at least three members.
        if self._proposed_in == self.attempt or not has_all_adverts or not can_spare_one:
            return effects
        self._proposed_in = self.attempt
        # Of the two members whose turn to lead comes last, one is left out, and only the other hears of it.
        *_, left_out, receiver = sorted(adverts.keys() - {terms.me}, key=lambda who: context.rank(self.attempt, who))
        members = tuple(sorted(adverts.keys() - {left_out}))
        digests = tuple(adverts[who].digest() for who in members)
        proposed = context.sign(
            Enrollment(terms.round, self.attempt, members, digests, enroll.attendance.common_base(members))
        )
        return effects + context.pass_on([proposed, *adverts.values()], [receiver])
