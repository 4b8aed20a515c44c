"""Whether a metric of a simulated run is best when low or high. If nothing tells, higher counts as better."""

import logging
from collections.abc import Collection, Mapping
from typing import Any

from p2pfl.core.metrics import OWN, Mode, less_is_better, usual_mode
from p2pfl.lab.settings.tables.measuring import Stopping

logger = logging.getLogger(__name__)

BUILT_IN: Mapping[str, Mode] = {"modelled_bytes": "min", "modelled_seconds": "min", "ks": "max"}
"""The columns of p2pfl's own whose names do not tell."""


def mode_of(metric: str, summary: Mapping[str, Any]) -> Mode | None:
    """Return a metric's direction: as the user has said, or else the task, or else its name. None if none does."""
    name = _bare(metric)
    if name in summary.get("modes", ()):
        said: Mode = summary["modes"][name]
        return said
    if less_is_better(metric, summary.get("lower_is_better", ())):
        return "min"
    return BUILT_IN.get(name) or usual_mode(name)


def summary_with_mode(summary: Mapping[str, Any], metric: str, mode: Mode) -> dict[str, Any]:
    """Return a summary that gives a metric this direction, also on peers' own models and own data."""
    return {**summary, "modes": {**summary.get("modes", {}), _bare(metric): mode}}


def directions(stopping: Stopping, lower_is_better: Collection[str]) -> dict[str, Any]:
    """Return the entries of a summary that `mode_of` reads, given what a scenario and its task say."""
    of_task = {"lower_is_better": list(lower_is_better)}
    return summary_with_mode(of_task, stopping.metric, stopping.mode) if stopping.mode else of_task


def warn_of_assumed_stop(stopping: Stopping, lower_is_better: Collection[str]) -> None:
    """Warn if a run stops by a metric whose direction is not known."""
    if stopping.can_stop and mode_of(stopping.metric, directions(stopping, lower_is_better)) is None:
        logger.warning(
            "stopping assumes that higher values of %s are better, since its name does not tell; set stopping.mode to "
            "min or max", stopping.metric,
        )  # fmt: skip


def _bare(metric: str) -> str:
    return metric.removeprefix("peer_").removeprefix(OWN)
