"""How a peer that is behind fetches an average that a group has provably released. `syncing.py` drives it.

A peer takes over an average only with its *proof*: enough members of one group signed who is in the sum, and the result
of each chunk. It never takes over another peer's current model, which would contain steps of that one peer alone.

1. `begin` asks a few members for the proof of their newest average. `on_proven` takes the answers.
2. If a proved average is new to this peer, `go_on` requests the average itself from one of those members. The member
   has a *stage*, the usual wait for an answer, to offer it. `refusal` checks the offer, and `accepted` grants the time
   for the transfer. `received` and `opened` check the average against its proof.
3. If that member does not deliver, the next one is asked. If a transfer is slow, a second one begins beside it.
4. If no average comes, the peer asks for proofs once more, and then gives up (`is_over`).

Members are named by their `place` in the roster, and up to `plan.colluders` of them may lie. Throughout, `wanted` is
the first round whose average would be new to this peer. The caller raises it when the peer adopts an average.
"""

import math
from dataclasses import dataclass

import numpy as np

from p2pfl.core.errors import Malformed
from p2pfl.core.ids import Round, Seconds
from p2pfl.core.machine import Block, Bytes, Compute, Effect, Send, Vector, WorkKey
from p2pfl.core.wire import Chunk, Part, Want
from p2pfl.gossip.group.members import Members
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.membership import NO_ROUND
from p2pfl.gossip.round.enrolled import NO_SESSION
from p2pfl.gossip.round.release import Released
from p2pfl.gossip.round.traffic import MIN_RATE, usual_seconds


@dataclass
class _Request:
    """A request to one member for the average that it has proved.

    Attributes:
        deadline: until when the member may offer the average; once the transfer has begun, until when that may last.
        slow_from: from when on the transfer takes longer than usual; infinite until it has begun.
    """

    deadline: float
    slow_from: float = math.inf

    @property
    def has_transfer_begun(self) -> bool:
        return self.slow_from < math.inf


class CatchUp:
    """Asks other members for a released average, checks what they send, and says when to stop waiting.

    Attributes:
        wakes_at: when `go_on` has something to do, if no answer comes before.
        is_final: whether the others have left with their last average, so that this peer leaves after catching up.
        collected_in: the latest proved round in which members took the median or mean of all groups' averages.
            `group_median.py` fetches the outcome of such a round; this class only reports the round.
    """

    def __init__(self, plan: GroupPlan, members: Members) -> None:
        self._plan = plan
        self._members = members
        self._asked: dict[int, Released | None] = {}
        """The members that were asked for a proof, each with the new average that it has proved; None until then."""
        self._answered: set[int] = set()
        """The members that have sent a valid proof, of whichever round."""
        self._requests: dict[int, _Request] = {}
        """The members that were asked for the average itself."""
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
        """Return whether this member was asked for a proof."""
        return place in self._asked

    def begin(self, wanted: Round, now: Seconds, stage: float, *, is_final: bool) -> list[Effect]:
        """Begin to catch up: ask some members for the proof of their newest average.

        Args:
            wanted: the first round whose average would be new to this peer.
            now: the time.
            stage: how many seconds a stage of a round waits for an answer.
            is_final: whether the others have left with their last average.
        """
        # The time limit allows a stage for the proofs, a stage for each member that is asked, and two transfers.
        stages = 1 + self._members_to_ask
        transfer = 4 * self._plan.parameters / MIN_RATE  # seconds for a model of float32 on the slowest link
        self._stage = stage
        self._give_up_at = now + stages * stage + 2 * transfer
        self.is_final = is_final
        self._answered = set()
        self._requests = {}
        self._may_ask_again = True
        return self._ask_for_proofs(wanted, now)

    @property
    def _members_to_ask(self) -> int:
        """How many members are asked for a proof: enough that two of them are honest."""
        return self._plan.colluders + 2

    def _ask_for_proofs(self, wanted: Round, now: Seconds) -> list[Effect]:
        """Ask the members that are in the latest rounds. Those that were asked for an average in vain come last."""
        # In a large federation (`combines`), each peer breaks ties from its own place on, which spreads the load.
        first = self._plan.me if self._plan.combines else 0

        def rank(place: int) -> tuple[bool, int, int]:
            has_had_its_turn = place in self._requests
            reported_round = self._members[place].claim
            places_after_first = (place - first) % len(self._plan.roster)
            return has_had_its_turn, -reported_round, places_after_first

        asked = sorted(self._members.linked(), key=rank)[: self._members_to_ask]
        self._asked = dict.fromkeys(asked)
        self._requests = {}
        self._proofs_due = now + self._stage
        self.wakes_at = self._proofs_due
        # Without a session, the request asks for a proof only.
        want = Want(self._plan.charter, wanted, NO_SESSION, Part.AVERAGE, 0)
        return [Send(self._plan.roster[place], want) for place in asked]

    def go_on(self, wanted: Round, now: Seconds) -> list[Effect]:
        """Ask the next member for the average that it has proved; if none is left, ask for proofs once more."""
        if self._may_ask_again and self._has_everybody_had_time(wanted, now):
            self._may_ask_again = False
            return self._ask_for_proofs(wanted, now)
        effects: list[Effect] = []
        for place, released in self._next_senders(wanted, now):
            self._requests[place] = _Request(deadline=now + self._stage)
            want = Want(self._plan.charter, released.round, released.session, Part.AVERAGE, 0)
            effects.append(Send(self._plan.roster[place], want))
        self.wakes_at = self._next_deadline(now)
        return effects

    def _next_deadline(self, now: Seconds) -> float:
        """Return the next time at which a wait ends or a transfer becomes slow; `now` if there is none."""
        times = [self._proofs_due, self._give_up_at]
        for request in self._requests.values():
            times.append(request.deadline)
            if request.has_transfer_begun:
                times.append(request.slow_from)
        return min((at for at in times if at > now), default=now)

    def _with_new_average(self, wanted: Round) -> dict[int, Released]:
        """Return the members that have proved an average which is still new to this peer."""
        return {place: each for place, each in self._asked.items() if each is not None and each.round >= wanted}

    def _slow(self, now: Seconds) -> set[int]:
        """Return the members whose transfer takes longer than usual."""
        return {place for place, request in self._requests.items() if now >= request.slow_from}

    def _next_senders(self, wanted: Round, now: Seconds) -> list[tuple[int, Released]]:
        """Return the members to ask for their average now. Usually that is the one with the newest, or nobody."""
        proved = self._with_new_average(wanted)
        transfers = [request for request in self._requests.values() if request.has_transfer_begun]
        has_transfer_failed = any(now >= transfer.deadline for transfer in transfers)

        # While a member still has time to deliver, nobody else is asked for the same average or an older one.
        awaited = {place for place in proved if place in self._requests and now < self._requests[place].deadline}
        # A slow sender loses that right. But transfers share this peer's link, so until one has failed, two are enough.
        if has_transfer_failed or len(transfers) == 1:
            awaited -= self._slow(now)
        newest_awaited = max((proved[place].round for place in awaited), default=NO_ROUND)

        candidates = [place for place in proved if place not in self._requests and proved[place].round > newest_awaited]
        # After a transfer has failed, all are asked at once. Otherwise each liar in turn could stall a transfer.
        if candidates and not has_transfer_failed:
            candidates = [max(candidates, key=lambda place: proved[place].round)]
        return [(place, proved[place]) for place in candidates]

    def _has_everybody_had_time(self, wanted: Round, now: Seconds) -> bool:
        """Return whether the time for proofs is over, and each member with a new average has missed its deadline."""
        requests = [self._requests.get(place) for place in self._with_new_average(wanted)]
        return now >= self._proofs_due and all(each is not None and now >= each.deadline for each in requests)

    def is_over(self, wanted: Round, now: Seconds) -> bool:
        """Return whether the time is over, or this peer has taken over the newest average that was proved to it."""
        if not self._may_ask_again and self._has_everybody_had_time(wanted, now):
            return True
        if now >= self._give_up_at:
            return True
        newest = self._newest_proved(wanted, now)
        has_adopted_newest = NO_ROUND < newest < wanted  # Adopting it has raised `wanted` above its round.
        if not has_adopted_newest:
            return False
        if not self.is_final:
            return True
        # No later round will correct the final model. A liar could quickly send a true but old average, so an average
        # from before the end of training is enough only once an honest member has answered, too.
        is_from_after_training = newest >= self._plan.rounds
        return is_from_after_training or len(self._answered) > self._plan.colluders

    def _newest_proved(self, wanted: Round, now: Seconds) -> Round:
        """Return the round of the newest average that a member has proved; `NO_ROUND` if none has."""
        # A liar could prove a newer average than the one that has come, and stall its transfer. So new averages of slow
        # senders are ignored, except for the final model, which is worth the wait.
        stalling = set() if self.is_final else self._slow(now) & self._with_new_average(wanted).keys()
        rounds = [released.round for place, released in self._asked.items() if released and place not in stalling]
        return max(rounds, default=NO_ROUND)

    def end(self) -> None:
        """Forget whom this peer asked."""
        self._asked = {}

    def forget(self, place: int) -> None:
        """Expect nothing from this member any more."""
        self._asked.pop(place, None)
        if place in self._requests:
            self._requests[place].deadline = -math.inf  # Its time is over.

    def on_proven(self, place: int, released: Released, wanted: Round) -> None:
        """Note the average that a member has proved, unless it is old or this member was asked for one already.

        In some rounds members take the median or mean of all groups' averages. One group's average of such a round is
        never requested, because it may be a liar's.
        """
        self._answered.add(place)
        if self._plan.collects(released.round):
            self.collected_in = max(self.collected_in, released.round)
        elif released.round >= wanted and place not in self._requests:
            self._asked[place] = released

    def refusal(self, place: int, chunk: Chunk) -> str | None:
        """Return why an offered average is refused; None to take it.

        Raises:
            Malformed: its length contradicts its proof.
        """
        released = self._asked.get(place)
        # A member must not be able to inject a model that was not proved and asked for.
        if released is None or place not in self._requests or released.session != chunk.session:
            return "this peer did not ask for an average"
        # The proof fixes the length, so a member cannot exhaust this peer's memory.
        if chunk.length != released.format.length:
            raise Malformed("offered an average whose length contradicts its proof")
        return None

    def accepted(self, place: int, chunk: Chunk, now: Seconds) -> None:
        """Note that a member's transfer begins, and grant it the time for that. A second offer gains no more time."""
        if place in self._requests and self._requests[place].has_transfer_begun:
            return
        self._requests[place] = _Request(
            deadline=now + self._stage + chunk.length / MIN_RATE,
            slow_from=now + self._stage + usual_seconds(chunk.length),
        )

    def received(self, place: int, payload: Block) -> list[Effect]:
        """Return the computation that checks an average against its proof. `opened` takes the computation's result."""
        released = self._asked[place]
        if released is None:
            return []
        data: Bytes = np.frombuffer(payload, np.uint8)
        return [Compute(WorkKey("sync", peer=place), lambda: (released, released.open(data), data), data.nbytes)]

    def opened(self, place: int, result: object) -> tuple[Released, Vector, Bytes]:
        """Return a proof, its average, and the bytes that it came in, from the computation of `received`.

        Raises:
            Malformed: the average contradicts its proof.
        """
        match result:
            case Released() as released, np.ndarray() as average, np.ndarray() as data:
                return released, average, data
        # `Released.open` gave no average.
        self.forget(place)
        raise Malformed("sent an average that contradicts its proof", self._plan.roster[place])
