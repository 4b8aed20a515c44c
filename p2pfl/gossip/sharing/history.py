"""The completed evaluations of a training, from which each member derives the best average and the early stop."""

import math
from dataclasses import dataclass, field

from p2pfl.core.machine import Vector
from p2pfl.core.trace import SharedEvaluated


@dataclass(frozen=True)
class Evaluation:
    """The metrics over all members of one average.

    Attributes:
        before: the round before which it was made. That names its sum.
        rounds: after how many rounds the average was made; fewer than `before` if rounds have failed since.
        digest: the average's hash.
        metrics: those that are single numbers.
        is_best: whether most members have found it better than all earlier ones.
        chain: the sum's hash chain.
        average: float32 [parameters], if `is_best`.
    """

    before: int
    rounds: int
    digest: bytes
    metrics: dict[str, float]
    is_best: bool
    chain: bytes = b""
    average: Vector | None = field(default=None, repr=False, compare=False)

    def event(self, *, ends_training: bool = False) -> SharedEvaluated:
        """Return its line of the trace."""
        return SharedEvaluated(self.rounds, self.metrics, self.is_best, ends_training)


@dataclass
class History:
    """What a member needs of the evaluations so far.

    Attributes:
        monitor, mode, patience: as in the charter's `[training]`.
        latest, best: completed evaluations; None before the first.
        without_gain: how many were completed after `best`.
        pending: one that this member has stored, without knowing whether all have. If any member has counted it, all
            have it, and this one hears so before the next evaluation.
    """

    monitor: str | None = None
    mode: str | None = None
    patience: int | None = None
    latest: Evaluation | None = None
    best: Evaluation | None = None
    without_gain: int = 0
    pending: Evaluation | None = None

    def add(self, evaluation: Evaluation) -> None:
        """Count an evaluation as completed."""
        self.latest = evaluation
        self.pending = None
        self.without_gain += 1
        if evaluation.is_best:
            self.best = evaluation
            self.without_gain = 0

    def is_gain(self, metrics: dict[str, float]) -> bool:
        """Return whether these metrics beat the best so far. A tie does not."""
        return self._score(metrics) > (-math.inf if self.best is None else self._score(self.best.metrics))

    def _score(self, metrics: dict[str, float]) -> float:
        value = metrics.get(self.monitor or "", math.nan)
        if not math.isfinite(value):
            return -math.inf
        return value if self.mode == "max" else -value

    @property
    def has_stopped(self) -> bool:
        """Whether training ends early."""
        return self.best is not None and self.patience is not None and self.without_gain >= self.patience
