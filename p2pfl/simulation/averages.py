"""The invariant that nobody adopts an average that nobody computed.

The simulator shows each step of each peer to this check, which raises `InvariantViolated` at a wrong average.

A peer's *base* is the last average that it adopted, and a checkpoint writes it to disk. A *session* is one attempt of a
group to sum its members' vectors, which are cut into chunks. `results.py` checks the *result* of each chunk against the
uploads. This file checks each new base against those results.
"""

import math
from collections.abc import Callable

import numpy as np

from p2pfl.core.ids import Round
from p2pfl.core.machine import Persist, Vector
from p2pfl.core.upload_log import Checkpoint
from p2pfl.simulation.fixed_point import FixedPoint
from p2pfl.simulation.invariants import Check, InvariantViolated, PeerView, Step
from p2pfl.simulation.results import Results
from p2pfl.simulation.sessions import SessionFacts, Sessions


class AveragesComputed(Check):
    """Nobody adopts an average that nobody computed.

    `Results` checks that each chunk of a session has one result, and that it is the average of the uploads of members
    that somebody voted for. This class checks that each chunk of a new base is such a result, all from one session, or
    is kept from an earlier average.

    Args:
        initial: the common initial model, float32 [parameters].
        bounds: (parameters, members, chunk) -> the first index of the chunk, and the index after its last one.
        words: how whole models are rounded to integers for a masked sum. These sums must be exact.
        rounds: the number of rounds whose averages are checked. Later rounds may average with neighbors in a graph,
            which needs no sessions.
        changes: like `words`, for sums of the changes since the last average.
        radius: for each round, the bound on an average's distance from the initial model. Peers move an average that
            is farther away back to that distance.
        medians_from: the first round whose results are the medians of the uploads.
    """

    watches_liars = True

    def __init__(
        self,
        initial: Vector,
        bounds: Callable[[int, int, int], tuple[int, int]],
        words: FixedPoint = FixedPoint(1.0),  # noqa: B008 - frozen
        rounds: float = math.inf,
        changes: FixedPoint = FixedPoint(1.0, 16),  # noqa: B008 - frozen
        radius: Callable[[Round], float] = lambda _: math.inf,
        medians_from: float = math.inf,
    ) -> None:
        self._radius = radius
        self._rounds = rounds
        self._bounds = bounds
        self._initial = initial
        self._sessions = Sessions(len(initial), bounds, words, changes)
        self._results = Results(self._sessions, medians_from)
        self._bases: dict[int, Vector] = {}
        """By a peer's index, the base in its last checkpoint."""
        self._released = {initial.tobytes()}
        """The bytes of the bases that have passed this check, and that any peer may therefore adopt."""

    def step(self, step: Step) -> None:
        """See `Check`."""
        self._results.see_input(step.peer, step.input)
        for effect in step.effects:
            self._results.see_effect(step.peer, effect)
            if isinstance(effect, Persist) and isinstance(effect.record, Checkpoint) and not step.peer.lying:
                self._checkpoint(step.peer, effect.record)

    def disk_lost(self, peer: PeerView) -> None:
        """See `Check`."""
        self._bases.pop(peer.place, None)

    def _checkpoint(self, peer: PeerView, checkpoint: Checkpoint) -> None:
        """Check the base that a peer writes to disk. It is right in four cases, which are tried in this order.

        1. It is unchanged, or has passed this check before.
        2. It is an average that was moved back to within `radius`.
        3. It consists of the results of one session. This is the ordinary case.
        4. It consists of such results and, for the chunks that were lost, of an earlier base.
        """
        if checkpoint.round > self._rounds:
            return
        before = self._bases.get(peer.place, self._initial)
        base = checkpoint.base
        self._bases[peer.place] = base
        if base is before or base.tobytes() in self._released or base.tobytes() == before.tobytes():
            return
        sessions = self._sessions.by_id.values()
        is_moved = self._is_moved_back(base, before, Round(checkpoint.round - 1))
        if is_moved or any(self._is_made_of(base, facts, filler=None) for facts in sessions):
            self._released.add(base.tobytes())
            return
        # Where results were lost, the base keeps the values of the previous base. That is the one in the last
        # checkpoint, or a complete average that the peer has fetched from others since.
        fillers = [before, *(np.frombuffer(average, np.float32) for average in sorted(self._complete_averages()))]
        if not any(self._is_made_of(base, facts, filler=filler) for filler in fillers for facts in sessions):
            raise InvariantViolated(f"{peer.name} adopts a base in round {checkpoint.round - 1} that nobody computed")

    def _is_moved_back(self, base: Vector, before: Vector, round: Round) -> bool:
        """Return whether a base can be an average that was moved towards the last base and the initial model.

        This is a loose test, because the peer may have moved several averages, and lost chunks of them. It asks that
        each value lies within the range of all averages, the last base (`before`) and the initial model, and that some
        average is farther from the last base than `base` is. `p2pfl.simulation.distance` checks the distance itself.
        """
        if math.isinf(self._radius(round)):
            return False
        low = np.minimum(before, self._initial)
        high = np.maximum(before, self._initial)
        is_an_average_farther = False
        for facts in self._sessions.by_id.values():
            average = before.copy()
            for chunk, result in facts.results.items():
                first, end = self._bounds(len(base), facts.chunks, chunk)
                average[first:end] = result.values
            low = np.minimum(low, average)
            high = np.maximum(high, average)
            if not is_an_average_farther:
                is_an_average_farther = bool(np.linalg.norm(average - before) > np.linalg.norm(base - before))
        return is_an_average_farther and bool(np.allclose(base, np.clip(base, low, high), rtol=1e-4))

    def _complete_sessions(self, round: int) -> list[SessionFacts]:
        """Return the sessions of a round of which every result is known; for the subclass in `medians.py`."""
        return [facts for facts in self._sessions.by_id.values() if facts.round == round and facts.is_complete]

    def _complete_averages(self) -> set[bytes]:
        """Return the averages of all sessions of which every result is known, and the initial model."""
        whole = {self._initial.tobytes()}
        for facts in self._sessions.by_id.values():
            if facts.is_complete:
                whole.add(facts.average().tobytes())
        return whole

    def _is_made_of(self, base: Vector, facts: SessionFacts, *, filler: Vector | None) -> bool:
        """Return whether each chunk of `base` is a result of the session or, if given, the same chunk of `filler`."""
        for chunk in range(facts.chunks):
            part = slice(*self._bounds(len(base), facts.chunks, chunk))
            result = facts.results.get(chunk)
            is_computed = result is not None and base[part].tobytes() == result.values.tobytes()
            is_kept = filler is not None and base[part].tobytes() == filler[part].tobytes()
            if not (is_computed or is_kept):
                return False
        return facts.chunks > 0
