"""Lies about whose updates are in the sum, for simulated peers that test the protocol. `liars.py` lists them by name.

Honest members agree on the *survivors*, whose updates are in the sum, in three steps:

1. Each member *acknowledges* whose uploads it has received.
2. A leader chooses whose acknowledgements count, the *live* members. It *proposes* the members that all of those name.
   Everybody checks that the proposal follows from the signed acknowledgements.
3. All *vote* on the proposal.

The functions here rewrite the messages of an honest machine. `each_own` applies a change to the liar's own statements,
toward the peers that it lies to, and signs them again. The classes replace the stage `Agree`, which makes these steps.
A member's *deputy* is the next member, who checks or replaces the sum of its chunk.
"""

from collections.abc import Mapping
from dataclasses import replace

from p2pfl.core.machine import Effect, Send, SendBulk, WorkKey
from p2pfl.core.statements import Acknowledged, Content, Proposal, Vote
from p2pfl.core.wire import Chunk, Part, StatementMessage, Want
from p2pfl.gossip.round.rules import threshold
from p2pfl.gossip.round.session import AggregationRound
from p2pfl.gossip.round.session_stages import SessionStages
from p2pfl.gossip.round.stages.agree import Agree
from p2pfl.gossip.round.survivors import acknowledged, shared
from p2pfl.simulation.lies.liar import Liar, each_message, each_own, resigned


def equivocate(liar: Liar, effects: list[Effect]) -> list[Effect]:
    """Send some peers a vote that lacks the first survivor."""

    def change(effect: Send | SendBulk) -> list[Effect]:
        message = effect.message
        if (
            isinstance(effect, SendBulk)
            or not isinstance(message, StatementMessage)
            or not liar.is_against(effect.peer)
        ):
            return [effect]
        content = message.statement.content
        if not isinstance(content, Vote) or len(content.survivors) < 2:
            return [effect]
        fewer = replace(content, survivors=content.survivors[1:])
        return [Send(effect.peer, resigned(liar, message, fewer))]

    return each_message(effects, change)


def name_fewer(liar: Liar, effects: list[Effect]) -> list[Effect]:
    """Acknowledge fewer uploads than are here."""

    def change(content: Content) -> Content:
        return replace(content, uploaders=content.uploaders[1:]) if isinstance(content, Acknowledged) else content

    return each_own(liar, effects, change)


def name_more(liar: Liar, effects: list[Effect]) -> list[Effect]:
    """Acknowledge uploads of all members."""

    def change(content: Content) -> Content:
        return replace(content, uploaders=liar.members) if isinstance(content, Acknowledged) else content

    return each_own(liar, effects, change)


def two_sets(liar: Liar, effects: list[Effect]) -> list[Effect]:
    """Toward some peers, leave the last member out of each acknowledgement, proposal and vote."""

    def fewer(places: tuple[int, ...]) -> tuple[int, ...]:
        return places[:-1] if len(places) > 1 else places

    def change(content: Content) -> Content:
        match content:
            case Acknowledged():
                return replace(content, uploaders=fewer(content.uploaders))
            case Proposal() | Vote():
                return replace(content, survivors=fewer(content.survivors))
        return content

    return each_own(liar, effects, change)


def propose_two(liar: Liar, effects: list[Effect]) -> list[Effect]:
    """Propose all members as survivors toward some peers, while the others get a proposal of fewer.

    Both proposals pass the check, because the one of all members does not count the liar's own acknowledgement.
    """

    def change(content: Content) -> Content:
        if not isinstance(content, Proposal):
            return content
        live = tuple(who for who in content.live if who != liar.place)
        return replace(content, live=live, survivors=liar.members)

    return each_own(liar, effects, change)


class _LyingAgree(Agree):
    """A stage that signs a false acknowledgement, and at once a proposal that follows from it."""

    def _acknowledge_and_propose(self, uploaders: set[int], others: Mapping[int, set[int]]) -> list[Effect]:
        """Acknowledge only `uploaders`, and propose survivors from that and the acknowledgements of these `others`.

        Callers first run the honest `acknowledge` for its side effects, such as deadlines, and drop its messages.
        `holdings.is_closed` is true once this peer has acknowledged.
        """
        context = self.context
        session = self.enrolled.id
        terms = context.terms
        context.statements.forget(Acknowledged, session, terms.me)  # the honest one, which was never sent
        counted = {**others, terms.me: uploaders}
        live = tuple(sorted(counted))
        survivors = shared(counted, self.enrolled.members, self.enrolled.aggregators)  # those that all of them name
        acknowledgement = context.publish(Acknowledged(terms.round, session, tuple(sorted(uploaders))))
        return [*acknowledgement, *context.publish(Proposal(terms.round, session, live, survivors))]


class _SelectsFew(_LyingAgree):
    """Acknowledges and proposes as few survivors as a sum may have, before any other leader can propose more."""

    def acknowledge(self) -> list[Effect]:
        """Lie as soon as enough others have acknowledged for a proposal. Until then, say nothing."""
        terms = self.context.terms
        acknowledgements = acknowledged(self.context.statements, self.enrolled.id)
        others_needed = threshold(len(self.enrolled.members)) - 1
        if self.holdings.is_closed or len(acknowledgements) < others_needed:
            return []
        super().acknowledge()  # only for its side effects
        self.holdings.is_closed = True  # even if an honest member would still wait for uploads
        others = sorted(acknowledgements.keys() - {terms.me})
        fewest = {terms.me, *others[: terms.min_survivors - 1]}
        counted = {who: acknowledgements[who] for who in others[:others_needed]}
        return self._acknowledge_and_propose(fewest, counted)


class _LeavesOutDeputy(_LyingAgree):
    """Acknowledges all uploads but that of its own deputy, and proposes the survivors at once."""

    def acknowledge(self) -> list[Effect]:
        """Lie once the others have acknowledged. Until then, say nothing."""
        members = self.enrolled.members
        acknowledgements = acknowledged(self.context.statements, self.enrolled.id)
        others_needed = len(members) - 2  # One of the others may be dead.
        if self.holdings.is_closed or len(acknowledgements) < others_needed:
            return []
        super().acknowledge()  # only for its side effects
        if not self.holdings.is_closed:  # An honest member would still wait for uploads.
            return []
        own_chunk = self.enrolled.own_chunks[0]
        _, deputy = self.enrolled.holders(own_chunk)
        return self._acknowledge_and_propose(set(members) - {deputy}, acknowledgements)


class Selecting(AggregationRound):
    """A session in which the peer tries to choose the survivors."""

    stage: type[Agree] = _SelectsFew

    def _open(self) -> SessionStages | None:
        """Once the session has begun, put the lying stage where `AggregationRound` would put an honest `Agree`."""
        stages = super()._open()
        began = self._enroll.began
        if stages is not None and began is not None and stages.agree is None:
            stages.agree = self.stage(self._context, stages.holdings, began)
        return stages


class WithoutDeputy(Selecting):
    """A session in which the peer tries to keep its deputy out of the sum, so that nobody else has its upload."""

    stage = _LeavesOutDeputy


class Shunning(WithoutDeputy):
    """A session in which the peer also withholds its upload from its deputy, so each seems to lack the other's."""

    def computed(self, key: WorkKey, result: object) -> list[Effect]:
        """See `AggregationRound.computed`."""
        return each_message(super().computed(key, result), self._unless_for_deputy)

    def answer_want(self, sender: int, want: Want, now: float) -> list[Effect]:
        """See `AggregationRound.answer_want`."""
        return each_message(super().answer_want(sender, want, now), self._unless_for_deputy)

    def _unless_for_deputy(self, effect: Send | SendBulk) -> list[Effect]:
        message = effect.message
        if not isinstance(message, Chunk) or message.part is not Part.UPLOAD:
            return [effect]
        # Member i sums chunk i, and is the deputy of member i - 1. Member 0 is the deputy of the last one.
        members = self.enrolled
        is_summed_by_own_deputy = members[message.chunk - 1] == self.terms.me
        return [] if is_summed_by_own_deputy else [effect]
