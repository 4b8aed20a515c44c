"""Follows a training's trace, and gives a line for each round: this member's training loss and its metrics."""

from collections import deque
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from p2pfl.core.errors import Malformed
from p2pfl.core.text import counted
from p2pfl.core.trace import Evaluated, EvaluationCanceled, RoundEnded, SharedEvaluated
from p2pfl.node.disk.tracefile import TraceReader
from p2pfl.node.monitoring.shared_metrics import metrics_text

EARLIER_SHOWN = 20
"""How many rounds are shown that ended before the first call."""


class RoundLines:
    """Reads the trace of a training of so many `rounds`. A round's line waits for the evaluation of its average.

    Metrics over all members get lines of their own, in which the `means` are marked.
    """

    def __init__(self, trace: Path, rounds: int, means: Collection[str] = ()) -> None:
        self._means = means
        self._reader = TraceReader(trace)
        self._rounds = rounds
        self._pending: RoundEnded | None = None
        self._has_best = False
        self._limit: int | None = EARLIER_SHOWN

    def new(self, *, has_ended: bool = False) -> list[str]:
        """Return the lines since the last call. If the training `has_ended`, no evaluation is waited for."""
        lines = deque(self._read(), maxlen=self._limit)
        self._limit = None
        if has_ended:
            lines.extend(self._release({}))
        return list(lines)

    def _read(self) -> Iterator[str]:
        with suppress(Malformed, OSError):  # The next call goes on behind a line that a crash has torn.
            for entry in self._reader.read_new():
                match entry.event:
                    case RoundEnded() as ended if ended.round < self._rounds:
                        yield from self._release({})
                        self._pending = ended
                    case Evaluated(rounds, metrics) if self._pending is not None:
                        # Further rounds, without training, may come before the last evaluation.
                        if min(rounds, self._rounds) == self._pending.round + 1:
                            yield from self._release(metrics)
                    case SharedEvaluated(rounds, metrics, is_best, ends_training) if metrics:
                        figures = metrics_text(metrics, self._means)
                        best = "; the best so far" if is_best else ""
                        yield f"over all members after {counted(rounds, 'round')}: {figures}{best}"
                        self._has_best |= is_best
                        if self._has_best and not is_best and (ends_training or rounds == self._rounds):
                            yield from self._release({})  # The own metrics that follow are of an earlier model.
                        if ends_training and rounds < self._rounds:
                            yield "training stops early, because training.patience has run out"
                    case EvaluationCanceled() as canceled:
                        yield canceled.text()

    def _release(self, metrics: Mapping[str, float]) -> Iterator[str]:
        if (ended := self._pending) is None:
            return
        self._pending = None
        parts = [f"round {ended.round + 1} of {self._rounds}"]
        if not ended.has_average:
            parts.append("no average")
        if ended.loss is not None:
            parts.append(f"training loss {ended.loss:.4g}")
        if metrics:
            parts.append("held-out " + "  ".join(f"{name} {value:.4g}" for name, value in metrics.items()))
        yield "; ".join(parts)
