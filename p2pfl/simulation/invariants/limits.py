"""Invariants of the simulated network about limits: on payloads, on memory, and on how few members a sum may have.

Each is shown every *step* of an honest peer: one input of its state machine, with the effects that the machine returns.
A *session* is one attempt of a group to sum its members' vectors.
"""

import math

from p2pfl.core.machine import (
    AcceptBulk,
    BulkOffered,
    Disconnect,
    Emit,
    RefuseBulk,
)
from p2pfl.core.trace import RoundEnded
from p2pfl.simulation.invariants.check import Check, InvariantViolated, Step


class OffersAnswered(Check):
    """A peer answers each offer of a large payload exactly once: it accepts, refuses or disconnects.

    It accepts or refuses nothing in answer to any other input.
    """

    def step(self, step: Step) -> None:
        """See `Check`."""
        peer, input, effects = step
        offered = isinstance(input, BulkOffered)
        answers = 0
        for effect in effects:
            kind = type(effect)
            if kind is AcceptBulk or kind is RefuseBulk or (offered and kind is Disconnect):
                answers += 1
        expected = 1 if offered else 0
        if answers != expected:
            raise InvariantViolated(f"{peer.name} answers {type(input).__name__} with {answers} verdicts on a payload")


class Bounds(Check):
    """The memory that a peer uses is bounded.

    Args:
        timers: the most timers that a machine may have set.
        held: the most things that a machine may store; see `PeerView.held`.
        undelivered: the most messages that may be under way or queued on one link.
    """

    def __init__(self, timers: int = 100, held: int = 5000, undelivered: int = 300) -> None:
        self._timers = timers
        self._held = held
        self._undelivered = undelivered
        self._steps = 0

    def step(self, step: Step) -> None:
        """See `Check`."""
        peer = step.peer
        if peer.timer_count() > self._timers:
            raise InvariantViolated(f"{peer.name} has {peer.timer_count()} timers; {self._timers} are allowed")
        self._steps += 1
        # Counting takes time, so only each eighth step does it. What is too large is still so a few steps later.
        if self._steps % 8 != 0:
            return
        if (held := peer.held()) > self._held:
            raise InvariantViolated(f"{peer.name} holds {held} things; {self._held} are allowed")
        if (queued := peer.undelivered()) > self._undelivered:
            raise InvariantViolated(f"{peer.name} has {queued} messages under way on one link")


class LeastSizes(Check):
    """No session, and no sum, is so small that it shows what single members contributed.

    A sum also needs 3/4 of its session's members, as many as must vote for its survivors; see
    `p2pfl.gossip.round.rules.threshold`. A member is *late* if it adopted an average that its own update is not in.

    Args:
        least: the fewest members of a masked sum.
        has_median: whether members take the median over all groups. Then a member is also late if its own group had no
            sum, so the size of a late member's sum is not checked.
    """

    def __init__(self, least: int, *, has_median: bool = False) -> None:
        self._least = least
        self._checked_outcomes = ("full", "partial") if has_median else ("full", "partial", "late")
        """The outcomes of a round in which the peer has adopted its own group's sum, or some chunks of it."""

    def step(self, step: Step) -> None:
        """See `Check`."""
        for effect in step.effects:
            if not isinstance(effect, Emit) or not isinstance(effect.event, RoundEnded):
                continue
            record = effect.event
            if not record.evidence:  # That is the session's id, so no session has begun.
                continue
            who = f"{step.peer.name} in round {record.round}"
            members = len(record.enrolled)
            others_in_sum = len(record.heard)
            summed = others_in_sum if record.outcome == "late" else others_in_sum + 1
            if members < self._least:
                raise InvariantViolated(f"{who}: a session of {members} members; {self._least} are needed")
            needed = max(self._least, math.ceil(3 * members / 4))
            if record.outcome in self._checked_outcomes and summed < needed:
                raise InvariantViolated(f"{who}: a sum of {summed} of {members} members; {needed} are needed")
