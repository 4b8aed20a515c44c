"""Falling behind, and returning with an average that a group has provably released.

A peer goes to a later round only if more members are there than may collude, so liars move nobody. It takes over an
average only with its proof: enough members of one group signed who is in the sum, and the result of each chunk. It
never takes over another peer's current model, because that would contain steps of this one peer alone.
"""

import math

import numpy as np

from p2pfl.core.errors import Malformed
from p2pfl.core.ids import Round, Seconds
from p2pfl.core.machine import Block, Bytes, Compute, Effect, Send, Vector, WorkKey
from p2pfl.core.wire import Chunk, Part, Want
from p2pfl.gossip.group.members import Members
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.group.presence import GroupStatus
from p2pfl.gossip.membership import NO_ROUND
from p2pfl.gossip.round.deadlines import LONGEST_SUM
from p2pfl.gossip.round.release import Released
from p2pfl.gossip.round.session import NO_SESSION, Session
from p2pfl.gossip.round.traffic import MIN_RATE, usual_seconds


class FallingBehind:
    """Decides when a peer leaves a round that the others have finished.

    Attributes:
        leave_at: when it will; None while the others are in the same round.
    """

    def __init__(self) -> None:
        self.leave_at: float | None = None

    def consider(self, session: Session, status: GroupStatus, now: Seconds, stage: float) -> None:
        """Give up the session if the others are in later rounds; first give them time to tell how the round ended.

        Args:
            session: of the round that this peer is in.
            status: where the others are.
            now: the time.
            stage: how many seconds a stage of a round waits for an answer.
        """
        # A certified sum gets all its time, unless the others are rounds ahead: restarted members never finish it.
        is_certified = session.survivors is not None and session.is_member
        gets_all_its_time = is_certified and not self._is_abandoned(session, status)
        if session.outcome is not None or gets_all_its_time:
            if is_certified:
                self.leave_at = None
            return
        if not status.is_behind:
            self.leave_at = None
            return
        if self.leave_at is None:
            session.pull()
        until: float = now + stage
        if status.is_forgotten and not is_certified:  # Nobody answers questions about this round any more.
            until = now
        elif status.is_together:  # The members in this round may be finishing it without one that died.
            until = now + LONGEST_SUM * stage
        self.leave_at = until if self.leave_at is None else min(self.leave_at, until)
        # The wait for votes can last longer than the others stay with the last average.
        awaits_votes = session.spent and session.wakes_at is not None and not status.is_overtaken
        if now >= self.leave_at and (is_certified or not awaits_votes):
            session.give_up()

    @staticmethod
    def _is_abandoned(session: Session, status: GroupStatus) -> bool:
        """Return whether the others are rounds ahead, and nothing of this session is coming in."""
        return (status.is_forgotten or status.is_overtaken) and not session.is_receiving


class CatchUp:
    """Asks other members for a released average, checks what they send, and says when to stop waiting.

    First members send the proof of the newest average that they hold. If that is new to this peer, it asks one of them
    after the other for the average itself. Each has a stage to offer it, and only then the time for a transfer. If
    that takes longer than usual, a second one begins beside it. If no average comes, all this is tried once more.

    Attributes:
        wakes_at: when `go_on` has something to do, if no answer comes before.
        is_final: whether the others have left with their last average, so that this peer leaves after catching up.
        collected_in: the last round in which members combined the groups' averages, as far as they have proved one.
    """

    def __init__(self, plan: GroupPlan, members: Members) -> None:
        self._plan = plan
        self._members = members
        self._asked: dict[int, Released | None] = {}
        """The members that were asked, and the average that each has proved to hold."""
        self._answered: set[int] = set()
        """The members that have sent a valid proof, of whichever round."""
        self._due: dict[int, float] = {}
        """The members that were asked for the average itself, and until when each has time."""
        self._offered: dict[int, float] = {}
        """Those whose transfer has begun, and from when on it takes longer than usual."""
        self._may_ask_again = False
        """Whether the second and last request for proofs is still to come."""
        self._stage = 0.0
        self._proofs_due = 0.0
        """Until when the members that were asked have time to send a proof."""
        self._give_up_at = 0.0
        """When catching up ends in any case."""
        self.is_final = False
        self.wakes_at = 0.0
        self.collected_in = NO_ROUND

    @property
    def held(self) -> int:
        """How many members' answers are in memory."""
        return len(self._asked)

    def is_asked(self, place: int) -> bool:
        """Return whether this member was asked for an average."""
        return place in self._asked

    def begin(self, wanted: Round, now: Seconds, stage: float, *, is_final: bool) -> list[Effect]:
        """Ask the members that are furthest.

        Args:
            wanted: the first round whose average would be new to this peer.
            now: the time.
            stage: how many seconds a stage of a round waits for an answer.
            is_final: whether the others have left with their last average.
        """
        turns = self._plan.colluders + 3
        transfer = 4 * self._plan.parameters / MIN_RATE
        self._stage = stage
        self._give_up_at = now + turns * stage + 2 * transfer
        self.is_final = is_final
        self._answered = set()
        self._due = {}
        self._may_ask_again = True
        return self._ask(wanted, now)

    def _ask(self, wanted: Round, now: Seconds) -> list[Effect]:
        """Ask the members that are furthest; those that proved an average and did not send it come last."""
        first = self._plan.me if self._plan.combines else 0  # so that many peers do not all ask the same ones
        # Sorted by: has had its turn; the round that it says to be in, latest first; its place, from `first` on.
        order = {
            place: (place in self._due, -self._members[place].claim, place < first, place)
            for place in self._members.linked()
        }
        asked = sorted(order, key=order.__getitem__)[: self._plan.colluders + 2]
        self._asked = dict.fromkeys(asked)
        self._due = {}
        self._offered = {}
        self._proofs_due = self.wakes_at = now + self._stage
        want = Want(self._plan.charter, wanted, NO_SESSION, Part.AVERAGE, 0)
        return [Send(self._plan.roster[place], want) for place in asked]

    def go_on(self, wanted: Round, now: Seconds) -> list[Effect]:
        """Ask the next member for the average that it has proved; if none is left, ask for proofs once more."""
        if self._may_ask_again and self._is_in_vain(wanted, now):
            self._may_ask_again = False
            return self._ask(wanted, now)
        effects: list[Effect] = []
        for place, released in self._next(wanted, now):
            self._due[place] = now + self._stage
            want = Want(self._plan.charter, released.round, released.session, Part.AVERAGE, 0)
            effects.append(Send(self._plan.roster[place], want))
        times = (self._proofs_due, self._give_up_at, *self._due.values(), *self._offered.values())
        self.wakes_at = min((at for at in times if at > now), default=now)
        return effects

    def _proved(self, wanted: Round) -> dict[int, Released]:
        """Return the members that have proved an average which is still new to this peer."""
        return {place: each for place, each in self._asked.items() if each is not None and each.round >= wanted}

    def _slow(self, now: Seconds) -> set[int]:
        """Return the members whose transfer takes longer than usual."""
        return {place for place, at in self._offered.items() if now >= at}

    def _next(self, wanted: Round, now: Seconds) -> list[tuple[int, Released]]:
        """Return whom to ask for its average: not for an old one, or for one that another member has time to send."""
        proved = self._proved(wanted)
        # After a transfer has failed, all are asked at once. Otherwise each liar could take the time for one.
        has_failed = any(now >= self._due[place] for place in self._offered)
        # Transfers share this peer's link, so until then a slow one gets only one other beside it.
        counted_on = set(proved)
        if has_failed or len(self._offered) == 1:
            counted_on -= self._slow(now)
        newest_coming = max(
            (proved[place].round for place in counted_on if now < self._due.get(place, now)), default=-1
        )
        unasked = [(place, each) for place, each in proved.items() if place not in self._due]
        with_newer = [(place, each) for place, each in unasked if each.round > newest_coming]
        return with_newer if has_failed else sorted(with_newer, key=lambda each: -each[1].round)[:1]

    def _is_in_vain(self, wanted: Round, now: Seconds) -> bool:
        """Return whether all who were asked have had their time."""
        return now >= max([self._proofs_due, *(self._due.get(place, math.inf) for place in self._proved(wanted))])

    def is_over(self, wanted: Round, now: Seconds) -> bool:
        """Return whether the time is over, or this peer has taken over the newest average that was proved to it."""
        if not self._may_ask_again and self._is_in_vain(wanted, now):
            return True
        # A liar could prove a newer average than the one that has come, and stall that.
        slow = set() if self.is_final else self._slow(now) & self._proved(wanted).keys()
        # The round of the newest average that a member has proved, other than the slow ones; -1 if none has.
        proven = max((each.round for place, each in self._asked.items() if each and place not in slow), default=-1)
        # At the end no round makes up for an old average, which a liar could send before the others have answered.
        is_newest = not self.is_final or proven >= self._plan.rounds or len(self._answered) > self._plan.colluders
        has_taken_it = 0 <= proven < wanted  # `wanted` has moved past it
        return now >= self._give_up_at or (has_taken_it and is_newest)

    def end(self) -> None:
        """Forget whom this peer asked."""
        self._asked = {}

    def forget(self, place: int) -> None:
        """Expect nothing from this member any more."""
        self._asked.pop(place, None)
        if place in self._due:
            self._due[place] = -math.inf

    def on_proven(self, place: int, released: Released, wanted: Round) -> None:
        """Note the average that a member has proved to hold, unless it is old or the member has had its turn.

        If members combined the groups' averages in its round, it is not asked for: a single one may be a liar's.
        """
        self._answered.add(place)
        if self._plan.collects(released.round):
            self.collected_in = max(self.collected_in, released.round)
        elif released.round >= wanted and place not in self._due:
            self._asked[place] = released

    def refusal(self, place: int, chunk: Chunk) -> str | None:
        """Return why an offered average is refused; None to take it.

        Raises:
            Malformed: its length contradicts its proof.
        """
        released = self._asked.get(place)
        # Model injection: an average that was not proved and asked for.
        if released is None or place not in self._due or released.session != chunk.session:
            return "this peer did not ask for an average"
        # Memory exhaustion: the proof fixes the length.
        if chunk.length != released.format.length:
            raise Malformed("offered an average whose length contradicts its proof")
        return None

    def accepted(self, place: int, chunk: Chunk, now: Seconds) -> None:
        """Give an average that begins to come in the time that it takes; a second offer gains nothing."""
        if place not in self._offered:
            self._offered[place] = now + self._stage + usual_seconds(chunk.length)
            self._due[place] = now + self._stage + chunk.length / MIN_RATE

    def received(self, place: int, payload: Block) -> list[Effect]:
        """Have an average checked against its proof; `opened` takes the answer."""
        released = self._asked[place]
        if released is None:
            return []
        data: Bytes = np.frombuffer(payload, np.uint8)
        return [Compute(WorkKey("sync", peer=place), lambda: (released, released.open(data), data), data.nbytes)]

    def opened(self, place: int, result: object) -> tuple[Released, Vector, Bytes]:
        """Return a proof, its average, and the bytes that it came in, from the answer to `received`.

        Raises:
            Malformed: the average contradicts its proof.
        """
        match result:
            case Released() as released, np.ndarray() as average, np.ndarray() as data:
                return released, average, data
        self.forget(place)
        raise Malformed("sent an average that contradicts its proof", self._plan.roster[place])
