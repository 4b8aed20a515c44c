"""Decides from which members a peer that is behind downloads an average. `catch_up.py` sends the requests.

Several members may have an average, each of some round. The peer wants the newest, and usually asks one member only.
But that member may be slow or may stall on purpose, so there are three rules:

- If the member does not begin its transfer in time, the next one is asked.
- If the only transfer is slower than usual, a second one begins beside it. A third would only crowd this peer's link.
- If a transfer has missed its deadline, all others are asked at once. Otherwise each liar could stall in turn.

Members are named by their `place` in the roster.
"""

import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

from p2pfl.core.ids import Round, Seconds
from p2pfl.gossip.membership import NO_ROUND
from p2pfl.gossip.round.traffic import MIN_RATE, usual_seconds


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


class AverageRequests:
    """The members that were asked for their average, and their deadlines. Each has `answer_seconds` to answer."""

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
