"""Fetches a released average for a peer that is behind.

The peer asks a few members for the proof of their newest average, downloads one, and checks it against its proof. If
none comes, it asks once more, and then gives up. It never takes over another peer's current model, which would contain
steps of that one peer alone.

Throughout, `wanted` is the first round whose average would be new to this peer. Adopting an average raises it.

It asks c + 2 members for a proof, where c may collude. A transfer below 512 KiB/s gets a second beside it, so the link
must carry about 128 KiB/s. A liar that offers nothing costs a stage, and one that stalls its transfer the time of one
vector at 512 KiB/s. It costs the time at 64 KiB/s if a second liar stalls too, or if it alone proves the newest average
after the others have left.
"""

import math
from collections.abc import Collection, Iterable, Mapping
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
from p2pfl.gossip.round.traffic import usual_seconds
from p2pfl.gossip.transfers import MIN_RATE, Transfers


class CatchUp:
    """Asks other members for a released average, checks what they send, and says when to stop waiting.

    Attributes:
        wakes_at: when `go_on` has something to do, if no answer comes before.
        is_final: whether the others have left with their last average, so that this peer leaves after catching up.
        collected_in: the latest proved round in which members took the median or mean of all groups' averages.
            `group_median.py` fetches the outcome of such a round; this class only reports the round.
    """

    def __init__(self, plan: GroupPlan, members: Members, transfers: Transfers | None = None) -> None:
        self._plan = plan
        self._members = members
        self._transfers = transfers or Transfers(plan.deadlines)
        self._cut_off: dict[int, float] = {}
        """The members that have lost their link since anybody was last asked, and until when they may dial again."""
        self._among = frozenset[int]()
        self._asks_all = False
        self._broken: set[int] = set()
        """The members that have lost their link since catching up began."""
        self._queued_until = 0.0
        """Until when an average is awaited that may be queued behind other payloads."""
        self._proofs: dict[int, Released | None] = {}
        """By member that was asked for a proof: its proof of an average that was new to this peer, or None."""
        self._answered: set[int] = set()
        """The members that have sent a valid proof, of whichever round."""
        self._requests = _AverageRequests(answer_seconds=0.0)
        """The members that were asked for the average itself."""
        self._may_ask_again = False
        """Whether the second and last request for proofs is still to come."""
        self._step_timeout = 0.0
        """The seconds that a member has for an answer."""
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
        return len(self._proofs)

    def is_asked(self, place: int) -> bool:
        """Return whether this member was asked for a proof."""
        return place in self._proofs

    def has_source(self, wanted: Round) -> bool:
        """Return whether a member has proved an average that would be new to this peer."""
        return bool(self._new_proofs(wanted))

    def begin(
        self,
        wanted: Round,
        now: Seconds,
        step_timeout: float,
        *,
        is_final: bool,
        among: Collection[int] = (),
        asks_all: bool = False,
    ) -> list[Effect]:
        """Begin to catch up: ask some members for the proof of their newest average.

        Args:
            wanted: the first round whose average would be new to this peer.
            now: the time.
            step_timeout: the seconds that a member has for an answer.
            is_final: whether the others have left with their last average.
            among: the members that may be asked; by default, those that can have such an average.
            asks_all: whether to ask each of them for a proof, because a single one may have the average.
        """
        self._asks_all = asks_all
        self._among = frozenset(among or (self._plan.neighbors if self._plan.is_group(wanted) else self._plan.adjacent))
        # The time limit allows a stage for the proofs, a stage for each member that is asked, and two transfers.
        stages = 1 + self._members_to_ask
        transfer = 4 * self._plan.parameters / MIN_RATE  # seconds for a model of float32 on the slowest link
        self._step_timeout = step_timeout
        self._give_up_at = now + stages * step_timeout + 2 * transfer + self._transfers.longest_outage
        self._queued_until = now + transfer / 2  # Stalling: a liar that sends junk must leave time to ask another.
        self.is_final = is_final
        self._answered = set()
        self._broken = set()
        self._requests = _AverageRequests(self._step_timeout)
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

        asked = sorted(self._among.intersection(self._members.linked()), key=rank)
        if not self._asks_all:
            asked = asked[: self._members_to_ask]
        self._proofs = dict.fromkeys(asked)
        if asked:
            self._cut_off = {}
        self._requests = _AverageRequests(self._step_timeout)
        self._proofs_due = now + self._step_timeout
        self.wakes_at = self._proofs_due
        # Without a session, the request asks for a proof only.
        want = Want(self._plan.charter, wanted, NO_SESSION, Part.AVERAGE, 0)
        return [Send(self._plan.roster[place], want) for place in asked]

    def go_on(self, wanted: Round, now: Seconds) -> list[Effect]:
        """Ask the next member for the average that it has proved; if none is left, ask for proofs once more."""
        self._await_queued(now)
        if self._may_ask_again and self._has_everybody_had_time(wanted, now):
            self._may_ask_again = False
            return self._ask_for_proofs(wanted, now)
        proofs = self._new_proofs(wanted)
        rounds = {place: proof.round for place, proof in proofs.items()}
        effects: list[Effect] = []
        for place in self._requests.next_to_ask(rounds, now):
            self._requests.add(place, now)
            want = Want(self._plan.charter, proofs[place].round, proofs[place].session, Part.AVERAGE, 0)
            effects.append(Send(self._plan.roster[place], want))
        times = [self._proofs_due, self._give_up_at, *self._requests.wake_times()]
        self.wakes_at = min((at for at in times if at > now), default=now)
        return effects

    def _await_queued(self, now: Seconds) -> None:
        """Give members more time to begin whose lane is still taken. To ask others would bring further copies."""
        for place in self._proofs:
            if now < self._queued_until and self._transfers.is_sending(self._plan.roster[place], self._step_timeout):
                self._requests.renew(place, now)

    def _new_proofs(self, wanted: Round) -> dict[int, Released]:
        """Return, by member, the proofs of averages that are still new to this peer."""
        return {place: proof for place, proof in self._proofs.items() if proof is not None and proof.round >= wanted}

    def _has_everybody_had_time(self, wanted: Round, now: Seconds) -> bool:
        """Return whether the time for proofs is over, and each member with a new average has missed its deadline."""
        if any(now < until and not self._members[place].linked for place, until in self._cut_off.items()):
            return False
        return now >= self._proofs_due and self._requests.have_expired(self._new_proofs(wanted), now)

    def is_over(self, wanted: Round, now: Seconds) -> bool:
        """Return whether this peer gives up, or has adopted the average that it was looking for."""
        self._await_queued(now)
        have_both_tries_failed = not self._may_ask_again and self._has_everybody_had_time(wanted, now)
        if have_both_tries_failed or now >= self._give_up_at:
            return True
        return self._has_final_average(wanted) if self.is_final else self._has_recent_average(wanted, now)

    def _has_recent_average(self, wanted: Round, now: Seconds) -> bool:
        """Return whether this peer has adopted the newest proved average, apart from those of slow senders."""
        # A liar could prove a newer average than the one that has come, and then stall its transfer.
        stalling = self._requests.slow(now).intersection(self._new_proofs(wanted))
        return _is_adopted(self._newest_proved(without=stalling), wanted)

    def _has_final_average(self, wanted: Round) -> bool:
        """Return whether this peer has adopted the newest proved average, and can trust that there is no later one."""
        newest = self._newest_proved(without=set())
        # A liar could quickly send a true but old average, and no later round would correct that. So the average must
        # be from after the training, or an honest member must have proved its newest one too.
        is_from_after_training = newest >= self._plan.closing_round
        has_honest_answer = len(self._answered) > self._plan.colluders
        return _is_adopted(newest, wanted) and (is_from_after_training or has_honest_answer)

    def _newest_proved(self, without: set[int]) -> Round:
        """Return the round of the newest average that a member outside `without` has proved; else `NO_ROUND`."""
        rounds = [proof.round for place, proof in self._proofs.items() if proof and place not in without]
        return max(rounds, default=NO_ROUND)

    def end(self) -> None:
        """Forget whom this peer asked."""
        self._proofs = {}

    def link_down(self, place: int, now: Seconds) -> None:
        """Forget a member whose link has closed. If it may dial again, that does not use up a try."""
        # Flapping: a member with nothing to give must not keep this peer out of its rounds.
        is_nobody_left = self._among.isdisjoint(self._members.linked())
        is_worth_waiting = place not in self._broken or self._proofs.get(place) or is_nobody_left
        self._broken.add(place)
        if self._plan.deadlines.reconnect and is_worth_waiting:  # It stays for this peer even after its goodbye.
            self._cut_off[place] = now + self._plan.deadlines.reconnect
            self._may_ask_again = True
        self.forget(place)

    def forget(self, place: int) -> None:
        """Expect nothing from this member any more."""
        self._proofs.pop(place, None)
        self._requests.expire(place)

    def on_proven(self, place: int, released: Released, wanted: Round) -> None:
        """Note the average that a member has proved, unless it is old or this member was asked for one already.

        In some rounds members take the median or mean of all groups' averages. One group's average of such a round is
        never requested, because it may be a liar's.
        """
        self._answered.add(place)
        # After a stalled transfer all sources are asked at once, so they must stay few.
        needs_source = len(self._new_proofs(released.round)) < self._members_to_ask
        if self._plan.collects(released.round):
            self.collected_in = max(self.collected_in, released.round)
        elif released.round >= wanted and place not in self._requests and needs_source:
            self._proofs[place] = released

    def refusal(self, place: int, chunk: Chunk) -> str | None:
        """Return why an offered average is refused; None to take it.

        Raises:
            Malformed: its length contradicts its proof.
        """
        released = self._proofs.get(place)
        # A member must not be able to inject a model that was not proved and asked for.
        if released is None or place not in self._requests or released.session != chunk.session:
            return "this peer did not ask for an average"
        # The proof fixes the length, so a member cannot exhaust this peer's memory.
        if chunk.length != released.format.length:
            raise Malformed("offered an average whose length contradicts its proof")
        return None

    def accepted(self, place: int, chunk: Chunk, now: Seconds) -> None:
        """Note that a member's transfer begins."""
        self._requests.begin_transfer(place, chunk.length, now)

    def received(self, place: int, payload: Block) -> list[Effect]:
        """Return the computation that checks an average against its proof. `opened` takes the computation's result."""
        released = self._proofs[place]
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


def _is_adopted(round: Round, wanted: Round) -> bool:
    """Return whether this peer has the average of a round that was proved to it: adopting raises `wanted` above it."""
    return NO_ROUND < round < wanted


@dataclass
class _Request:
    """A request to one member for its average.

    Attributes:
        deadline: until when the member may begin the transfer; once that has begun, until when it may last.
        slow_from: from when on the transfer takes longer than usual; infinite until it has begun.
    """

    deadline: float
    slow_from: float = math.inf

    @property
    def has_transfer_begun(self) -> bool:
        return self.slow_from < math.inf


class _AverageRequests:
    """The members that were asked for their average, and their deadlines. Each has `answer_seconds` to answer.

    Usually only one is asked, for the newest average. But it may be slow, or stall on purpose:

    - If it does not begin its transfer in time, the next one is asked.
    - If the only transfer is slower than usual, a second begins beside it. A third would only crowd this peer's link.
    - If a transfer has missed its deadline, all others are asked at once. Otherwise each liar could stall in turn.
    """

    def __init__(self, answer_seconds: float) -> None:
        self._answer_seconds = answer_seconds
        self._requests: dict[int, _Request] = {}

    def __contains__(self, place: int) -> bool:
        return place in self._requests

    def next_to_ask(self, rounds: Mapping[int, Round], now: Seconds) -> list[int]:
        """Return the members to ask now. `rounds` has, by member, the round of the average that it can send."""
        transfers = [request for request in self._requests.values() if request.has_transfer_begun]
        if any(now >= transfer.deadline for transfer in transfers):  # One has stalled, so all others are asked at once.
            return self._candidates(rounds, now, not_awaited=self.slow(now))
        # A slow transfer counts as lost if it is the only one, so that a second begins. With two, both are awaited.
        not_awaited = self.slow(now) if len(transfers) == 1 else set()
        candidates = self._candidates(rounds, now, not_awaited=not_awaited)
        return [max(candidates, key=lambda place: rounds[place])] if candidates else []

    def _candidates(self, rounds: Mapping[int, Round], now: Seconds, not_awaited: Collection[int]) -> list[int]:
        """Return the members that were not asked yet, and have a newer average than any that this peer waits for.

        It waits for each member that was asked and is within its deadline, except for those in `not_awaited`.
        """
        in_time = [place for place in rounds if place in self and now < self._requests[place].deadline]
        newest_awaited = max((rounds[place] for place in in_time if place not in not_awaited), default=NO_ROUND)
        return [place for place, round in rounds.items() if place not in self and round > newest_awaited]

    def add(self, place: int, now: Seconds) -> None:
        """Note that a member is asked."""
        self._requests[place] = _Request(deadline=now + self._answer_seconds)

    def renew(self, place: int, now: Seconds) -> None:
        """Let the time for an answer begin anew, if the member was asked and its transfer has not begun."""
        if place in self and not self._requests[place].has_transfer_begun:
            self.add(place, now)

    def begin_transfer(self, place: int, length: int, now: Seconds) -> None:
        """Grant a member the time to send `length` bytes. Beginning a second time gains it no more."""
        if place in self and self._requests[place].has_transfer_begun:
            return
        self._requests[place] = _Request(
            deadline=now + self._answer_seconds + length / MIN_RATE,
            slow_from=now + self._answer_seconds + usual_seconds(length),
        )

    def expire(self, place: int) -> None:
        """Wait for this member no longer."""
        if place in self:
            self._requests[place].deadline = -math.inf

    def have_expired(self, places: Iterable[int], now: Seconds) -> bool:
        """Return whether each of these members was asked, and has missed its deadline."""
        return all(place in self and now >= self._requests[place].deadline for place in places)

    def slow(self, now: Seconds) -> set[int]:
        """Return the members whose transfer takes longer than usual."""
        return {place for place, request in self._requests.items() if now >= request.slow_from}

    def wake_times(self) -> list[float]:
        """Return the times at which a request expires or a transfer becomes slow."""
        requests = self._requests.values()
        deadlines = [request.deadline for request in requests]
        return deadlines + [request.slow_from for request in requests if request.has_transfer_begun]
