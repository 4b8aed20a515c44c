"""What runs need to reach a level of their metric: rounds, seconds or bytes."""

import math
from collections.abc import Sequence

from p2pfl.lab.results.ends import at_end, spread, standing
from p2pfl.lab.results.results import Results


def stopping_targets(runs: Sequence[Results]) -> dict[str, float]:
    """Return by metric the `stopping.target` of these runs, unless they have different ones for it."""
    pairs = {(terms.metric, terms.target) for run in runs if (terms := run.scenario.stopping).target is not None}
    metrics = [metric for metric, _ in pairs]
    return {metric: target for metric, target in pairs if metrics.count(metric) == 1}


def needed(run: Results, metric: str, level: float, column: str) -> float:
    """Return a column's value when the metric's median first reaches a level; nan if it never does, or diverges."""
    if math.isnan(level) or math.isnan(at_end(run, metric).median):
        return math.nan
    curve = spread(run, metric, column)
    has_reached = curve.median <= level if run.less_is_better(metric) else curve.median >= level
    return float(next(iter(curve.x[has_reached]), math.nan))


def standing_for(run: Results, metric: str, target: float | None, column: str) -> tuple[float, ...]:
    """Return a key that sorts runs as `standing` does, or with a target by how much of `column` they need for it.

    Runs that never reach the target come last, by their final values.
    """
    diverged, final = standing(run, metric)
    if target is None:
        return diverged, final
    amount = needed(run, metric, target, column)
    return (1, diverged, final) if math.isnan(amount) else (0, diverged, amount)
