"""Replays members' held-out metrics through the held-out check, for `script_mistakes.py`."""

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from p2pfl.core.held_out_check import HeldOutCheck, check_result, replaces_best, untrained_wins
from p2pfl.core.metric_kinds import modes_of

Point = dict[str, float]
REPORTS = {
    "classes": ("accuracy loss", "accuracy", "loss", "accuracy auc f1 loss"),
    "rare class": ("accuracy auc", "accuracy loss", "loss", "accuracy auc average_precision f1 recall loss"),
    "regression": ("mae", "loss mae", "r2", "loss mae r2 rmse", "nll"),
}
"""What `evaluate=` may return beside `examples`. With only an accuracy, it returns no `examples` either."""
RATES = ("accuracy", "auc", "average_precision", "f1", "r2")
ERRORS = ("loss", "mae", "rmse")
RUINED_POINTS, RUINED_FACTOR, HUGE_GAIN = 0.15, 10, 1000
NEAR_POINTS, NEAR_SHARE = 0.05, 0.25


class History(NamedTuple):
    """One member's metrics of a job's global models, from the initial one on.

    Attributes:
        task: a key of `REPORTS`.
        group: the kind of job, by which the figures are counted.
        is_honest: whether no member of the job has made a mistake.
        earlier: the `curve` of the job that this one continues; empty for a new one.
    """

    task: str
    group: str
    is_honest: bool
    earlier: list[Point]
    curve: list[Point]


class Replay:
    """The check of one history, if the script reports these metrics. The best model is chosen as a peer does."""

    def __init__(self, history: History, report: str) -> None:
        names = report.split() if report == "accuracy" else [*report.split(), "examples"]
        earlier, curve = ([{name: each[name] for name in names} for each in part] for part in history[-2:])
        self.result = curve[-1]
        self.seen = [*earlier, *curve]
        self.modes = modes = modes_of(names)
        self.first = self.seen[0]
        self.start = curve[0] if earlier else {}
        self.best: Point = {}
        for number, point in enumerate(self.seen[1:-1], start=1):
            start = self.start if number > len(earlier) else None
            if replaces_best(point, self.best, modes, start) if self.best else self._beats_untrained(point):
                self.best = point
        self.check: HeldOutCheck | None = check_result(
            self.result,
            self.best,
            modes,
            untrained=None if earlier else self.first,
            start=self.start,
            origin=self.first,
            lowest={name: min(each[name] for each in self.seen) for name in names},
        )

    def _beats_untrained(self, point: Point) -> bool:
        return not untrained_wins(self.first, point, self.modes)

    @property
    def fails(self) -> bool:
        return self.check is not None and self.check.is_rejected

    @property
    def is_ruined(self) -> bool:
        """Whether a metric that can reject is far worse than for the best model, or for a continued job's start."""
        names = self.modes if self.check is None else self.check.metrics
        return any(self._is_far(name, other[name]) for other in (self.best, self.start) if other for name in names)

    def _is_far(self, name: str, other: float) -> bool:
        value = self.result[name]
        if name in RATES:
            return other >= -1 and not round(other - value, 6) <= RUINED_POINTS
        return name in ERRORS and not value < RUINED_FACTOR * other and self.first[name] < HUGE_GAIN * other

    @property
    def is_near_its_best(self) -> bool:
        """Whether each metric is near its own best value of all rounds."""
        for name, mode in self.modes.items():
            values = [each[name] for each in self.seen if math.isfinite(each[name])]
            best = (max if mode == "max" else min)(values, default=self.result[name])
            if abs(self.result[name] - best) > (NEAR_POINTS if name in RATES else NEAR_SHARE * abs(best)):
                return False
        return True


def outcomes(histories: Iterable[History]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Print a table of who fails. Return the figures and the targets."""
    rows: dict[tuple[str, str, str], list[tuple[History, Replay]]] = defaultdict(list)
    for history in histories:
        for report in REPORTS[history.task]:
            rows[history.task, report, history.group].append((history, Replay(history, report)))
    print(f"{'honest jobs: fail (near their best)':>112}   with a mistake: fail, ruined, ruined and pass")
    for (task, report, group), row in sorted(rows.items()):
        honest = [replay for history, replay in row if history.is_honest]
        others = [replay for history, replay in row if not history.is_honest]
        print(
            f"{task:11}{report:47}{group:32}{sum(each.fails for each in honest):6} of {len(honest):4} "
            f"({_false_failures(honest)})     {sum(each.fails for each in others):5} of {len(others):4}, "
            f"{sum(each.is_ruined for each in others):4}, {_misses(others)}"
        )
    replays = [replay for row in rows.values() for _, replay in row]
    honest = [replay for row in rows.values() for history, replay in row if history.is_honest]
    figures = {
        "checks": len(replays),
        "checks of a ruined result": sum(each.is_ruined for each in replays),
        "checks in honest jobs": len(honest),
        "of them near their best": sum(each.is_near_its_best for each in honest),
        "honest checks that fail": sum(each.fails for each in honest),
    }
    counts = {
        "ruined results that pass": _misses(replays),
        "honest members that fail near their best": _false_failures(honest),
        "results without a check": sum(each.check is None for each in replays),
    }
    return figures, {name: {"value": count, "target": 0, "met": not count} for name, count in counts.items()}


def _misses(replays: Sequence[Replay]) -> int:
    return sum(each.is_ruined and not each.fails for each in replays)


def _false_failures(replays: Sequence[Replay]) -> int:
    return sum(each.fails and each.is_near_its_best for each in replays)
