"""Falling behind, and returning with an average that a group has provably released.

A peer goes to a later round only if more members are there than may collude, so liars move nobody. It takes over an
average only with its proof: enough members of one group signed who is in the sum, and the result of each chunk. It
never takes over another peer's current model, because that would contain steps of this one peer alone.
"""

import numpy as np

from p2pfl.core.errors import Malformed
from p2pfl.core.ids import Round, Seconds
from p2pfl.core.machine import Block, Bytes, Compute, Effect, Send, Vector, WorkKey
from p2pfl.core.wire import Chunk, Part, Want
from p2pfl.gossip.group.members import Members
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.group.presence import GroupStatus
from p2pfl.gossip.round.deadlines import LONGEST_SUM
from p2pfl.gossip.round.progress import NO_SESSION
from p2pfl.gossip.round.release import Released
from p2pfl.gossip.round.session import Session
from p2pfl.gossip.round.traffic import MIN_RATE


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
        if session.outcome is not None or (session.survivors is not None and session.is_member):
            return
        if not status.is_behind:
            self.leave_at = None
            return
        if self.leave_at is None:
            session.pull()
        # Members that are in this round together may be finishing it without one that died.
        until = now if status.is_forgotten else now + (LONGEST_SUM if status.is_together else 1) * stage
        self.leave_at = until if self.leave_at is None else min(self.leave_at, until)
        if now >= self.leave_at and not (session.spent and session.wakes_at is not None):
            session.give_up()


class CatchUp:
    """Asks other members for a released average, checks what they send, and says when to stop waiting.

    First a member sends the proof of the newest average that it holds. If that is new to this peer, it asks the member
    for the average itself.

    Attributes:
        is_final: whether the others have left with their last average, so that this peer leaves after catching up.
    """

    def __init__(self, plan: GroupPlan, members: Members) -> None:
        self._plan, self._members = plan, members
        self._asked: dict[int, Released | None] = {}
        """The members that were asked, and the average that each has proved to hold."""
        self._answered: set[int] = set()
        self._ask_again_at: float | None = None
        self._give_up_at = 0.0
        self.is_final = False

    @property
    def held(self) -> int:
        """How many members' answers are in memory."""
        return len(self._asked)

    @property
    def wakes_at(self) -> float:
        """When `go_on` has something to do, if no answer comes before."""
        return self._ask_again_at or self._give_up_at

    def is_asked(self, place: int) -> bool:
        """Return whether this member was asked for an average."""
        return place in self._asked

    def begin(self, wanted: Round, now: Seconds, stage: float, *, is_final: bool) -> list[Effect]:
        """Ask the members that are furthest.

        Args:
            wanted: the first round whose average would be new to this peer.
            now: the time.
            stage: how many seconds a stage of a round waits for an answer.
            is_final: see the class.
        """
        wait = stage + 4 * self._plan.parameters / MIN_RATE
        self._asked, self._ask_again_at, self._give_up_at = {}, now + wait, now + 2 * wait
        self.is_final, self._answered = is_final, set()
        return self._ask(wanted)

    def _ask(self, wanted: Round) -> list[Effect]:
        """Ask the members that are furthest; those that proved an average and did not send it come last."""
        order = {
            place: (self._asked.get(place) is not None, -known.claim, place)
            for place, known in self._members.items()
            if known.linked
        }
        asked = sorted(order, key=order.__getitem__)[: self._plan.colluders + 2]
        self._asked = dict.fromkeys(asked) | {place: each for place, each in self._asked.items() if each is not None}
        want = Want(self._plan.charter, wanted, NO_SESSION, Part.AVERAGE, 0)
        return [Send(self._plan.roster[place], want) for place in asked]

    def go_on(self, wanted: Round, now: Seconds) -> list[Effect]:
        """Ask once more, if it is time: those that did not answer, or others in their place."""
        if self._ask_again_at is None or now < self._ask_again_at:
            return []
        self._ask_again_at = None
        return self._ask(wanted)

    def is_over(self, wanted: Round, now: Seconds) -> bool:
        """Return whether the time is over, or this peer has taken over the newest average that was proved to it."""
        proven = max((released.round for released in self._asked.values() if released is not None), default=-1)
        # At the end no round makes up for an old average, which a liar could send before the others have answered.
        is_newest = not self.is_final or proven >= self._plan.rounds or len(self._answered) > self._plan.colluders
        return now >= self._give_up_at or (0 <= proven < wanted and is_newest)

    def end(self) -> None:
        """Forget whom this peer asked."""
        self._asked = {}

    def forget(self, place: int) -> None:
        """Expect nothing from this member any more."""
        self._asked.pop(place, None)

    def on_proven(self, place: int, released: Released, wanted: Round) -> list[Effect]:
        """Ask a member for the average that it has proved to hold.

        Not if it is old, or if another member was asked for the same one and still has time to send it. Neither if
        members took the median in its round: a single group's average may be a liar's.
        """
        self._answered.add(place)
        others = [each.round for each in self._asked.values() if each is not None]
        newer = 0 if self._ask_again_at is None else 1
        is_old = released.round < max([wanted, *(number + newer for number in others)])
        if is_old or self._plan.takes_median(released.round):
            return []
        self._asked[place] = released
        want = Want(self._plan.charter, released.round, released.session, Part.AVERAGE, 0)
        return [Send(self._plan.roster[place], want)]

    def refusal(self, place: int, chunk: Chunk) -> str | None:
        """Return why an offered average is refused; None to take it.

        Raises:
            Malformed: its length contradicts its proof.
        """
        released = self._asked.get(place)
        if released is None or released.session != chunk.session:
            return "this peer did not ask for an average"
        if chunk.length != released.format.length:
            raise Malformed("offered an average whose length contradicts its proof")
        return None

    def received(self, place: int, payload: Block) -> list[Effect]:
        """Have an average checked against its proof; `opened` takes the answer."""
        released = self._asked[place]
        if released is None:
            return []
        data: Bytes = np.frombuffer(payload, np.uint8)
        return [Compute(WorkKey("sync", peer=place), lambda: (released, released.open(data)), data.nbytes)]

    def opened(self, place: int, result: object) -> tuple[Released, Vector]:
        """Return an average and its proof from the answer to `received`.

        Raises:
            Malformed: the average contradicts its proof.
        """
        match result:
            case Released() as released, np.ndarray() as average:
                return released, average
        self.forget(place)
        raise Malformed("sent an average that contradicts its proof", self._plan.roster[place])
