"""The tables in the answer of the study "survival" (`kinds/survival.py`). Nothing here involves other members.

The groups are the *levels*, or values, of the column `by`; without one, there is a single group. `estimates` has only
the groups with enough events for a curve. `causes` names the event and the competing ones, and is None without these.
A figure that could point to single people appears as `HIDDEN`.
"""

from collections.abc import Mapping
from typing import NamedTuple

from p2pfl.mpc.study import Array
from p2pfl.studies.answer import HIDDEN, Cell, Table, shown
from p2pfl.studies.time_to_event.curves import Curve
from p2pfl.studies.time_to_event.estimates import CELLS_AT_A_TIME, Estimate

MAX_POINTS_SHOWN = 30
"""A longer table of curves is only in its file."""
ESTIMATE_HEAD = ("error", "2.5 %", "97.5 %")
MEDIAN_HEAD = ("median time", "median 2.5 %", "median 97.5 %")


class Counts(NamedTuple):
    """A group's pooled rows, events and competing events. Each may be `HIDDEN_COUNT`."""

    rows: int
    events: int
    competing: int

    @property
    def all_events(self) -> int:
        """The events of both kinds, if neither is hidden."""
        return self.events + self.competing


def curves_table(by: str, curves: Mapping[str, Curve]) -> Table:
    """Return the table of each group's curve."""
    head = [by or "group", "time", "events", "at risk", "survival", *ESTIMATE_HEAD]
    points = [[level, *point] for level, curve in curves.items() for point in zip(*curve, strict=True)]
    return Table("curves", "Curves", head, points, is_shown=len(points) <= MAX_POINTS_SHOWN)


def incidence_table(by: str, causes: tuple[str, str], estimates: Mapping[str, Estimate]) -> Table:
    """Return the table of each group's cumulative incidence of each cause."""
    head = [by or "group", "cause", "time", "events", "at risk", "incidence", *ESTIMATE_HEAD]
    points = [
        [level, cause, *point]
        for level, estimate in estimates.items()
        for cause, curve in zip(causes, estimate.incidences, strict=True)
        for point in zip(*curve, strict=True)
    ]
    return Table("incidence", "Cumulative incidence", head, points, is_shown=len(points) <= MAX_POINTS_SHOWN)


def tables_at_times(
    by: str, causes: tuple[str, str] | None, times: Array, levels: list[str], estimates: Mapping[str, Estimate]
) -> list[Table]:
    """Return the survival at the given times, and with competing events the incidence."""
    hidden: list[Cell] = [HIDDEN] * CELLS_AT_A_TIME
    survival = []
    incidence = []
    for level in levels:
        for index, time in enumerate(times):
            if level in estimates:
                of_survival, *of_causes = estimates[level].cells_at(index, time)
            else:  # The group has no curve.
                of_survival, of_causes = hidden, [hidden, hidden]
            survival.append([level, time, *of_survival])
            if causes:
                for cause, cells in zip(causes, of_causes, strict=True):
                    incidence.append([level, cause, time, *cells])
    group = by or "group"
    tables = [Table("times", "Survival at", [group, "time", "at risk", "survival", *ESTIMATE_HEAD], survival)]
    if causes:
        head = [group, "cause", "time", "at risk", "incidence", *ESTIMATE_HEAD]
        tables.append(Table("incidence_times", "Cumulative incidence at", head, incidence))
    return tables


def groups_table(
    by: str, causes: tuple[str, str] | None, counts: Mapping[str, Counts], estimates: Mapping[str, Estimate]
) -> Table:
    """Return the table of each group's rows, events and median time."""
    head = [by or "group", "rows", "events", *MEDIAN_HEAD]
    if causes:
        head.append("competing events")
    lines = []
    for level, (size, events, competing) in counts.items():
        medians: list[Cell] = [None] * len(MEDIAN_HEAD)
        if level in estimates:
            medians = estimates[level].medians
        elif events or competing:  # It has events, but too few for a curve.
            medians = [HIDDEN] * len(MEDIAN_HEAD)
        line = [level, shown(size), shown(events), *medians]
        if causes:
            line.append(shown(competing))
        lines.append(line)
    return Table("groups", "Events", head, lines)
