"""The study "survival": a curve for each group, and the log-rank test. The methods are in `time_to_event/`."""

from collections.abc import Mapping
from typing import Annotated, Literal

import numpy as np
from pydantic import Field

from p2pfl.core.study import NoAnswer, StudyMember, Sums
from p2pfl.studies.answer import HIDDEN, Answer, Cell, Table, shown
from p2pfl.studies.disclosure import HIDDEN_COUNT, counts_shown, is_small_count
from p2pfl.studies.plots import Plot, Series
from p2pfl.studies.rows import Rows, verify_rows
from p2pfl.studies.study import Name, Needs, Positive, Study
from p2pfl.studies.time_to_event.curves import Curve, curve_of, median_time
from p2pfl.studies.time_to_event.life_tables import FollowUp, exact_tables, interval_tables
from p2pfl.studies.time_to_event.log_rank import log_rank_test

MAX_EVENTS = 1_000_000
"""The most events of a group with `every_event`. Each of 64 sums has a count for each event."""
FEW_POINTS = 10
"""A curve with fewer points gets a note that says why."""
MAX_POINTS_SHOWN = 30
"""A longer table of curves is only in its file."""


class Survival(Study):
    """Estimate how many rows are still without the event over time. With --by, also test whether the groups differ."""

    kind = "survival"
    reveals = "the events and the rows at risk in each interval of time. An interval ends at some row's own time"
    compares_groups = True

    time: Annotated[Name, Field(description="The column with the time until the event, or the last observation.")]
    event: Annotated[Name, Field(description="The column that says whether the event happened.")]
    positive: Positive = ""
    every_event: Annotated[bool, Field(description="The exact Kaplan-Meier curve. It shows each event's time.")] = False

    def needs(self) -> Needs:
        """Return the time, and the event as a binary outcome."""
        return Needs(complete=(self.time, self.event), outcomes=(self.event,))

    def subject(self) -> str:
        """Return the names of the event and the time."""
        return f"Survival until {self.event} over {self.time}"

    def detail(self) -> str:
        """Return what an exact curve shows of single rows."""
        return "the curves show the time of every single event" if self.every_event else ""

    def check(self, rows: Rows) -> None:
        """Check the times, and the coding of the event."""
        verify_rows(rows[self.time].numbers() < 0, f"the time {self.time!r} is negative", "correct them")
        rows[self.event].labels(self.positive)

    def compute(self, member: StudyMember, rows: Rows) -> Sums[Answer]:
        """Return the curves, each group's events and median, and with several groups their test."""
        groups, notes = yield from self._follow_ups(member, rows)
        own_counts = np.array([[len(group.time), group.has_event.sum()] for group in groups.values()], np.int64)
        counts = yield from counts_shown(member, own_counts)
        sizes = dict(zip(groups, counts[:, 0].tolist(), strict=True))
        events = dict(zip(groups, counts[:, 1].tolist(), strict=True))

        curves = yield from self._curves(member, groups, events)
        medians = {level: median_time(curve, has_steps=self.every_event) for level, curve in curves.items()}
        tables = [self._curves_table(curves), self._groups_table(sizes, events, medians)]
        if without_curve := [level for level in groups if level not in curves]:
            notes.append(f"Too few events for a curve: {self.by} = {', '.join(without_curve)}.")
        if not self.every_event:
            notes.append("The curves have a point for each interval with enough events; medians are interpolated.")
            if any(len(curve.times) < FEW_POINTS for curve in curves.values()):
                notes.append(
                    f"Points are few, because each needs {member.min_rows} events of others; see --every-event."
                )
        if None in medians.values():
            notes.append("A curve that ends above 0.5 has no median.")

        # The test sums each group's observed less expected events, which would give a hidden count away.
        tested = [group for level, group in groups.items() if events[level] != HIDDEN_COUNT]
        if len(tested) > 1:
            test = yield from log_rank_test(tested)
            tables.append(
                Table("test", "Do the groups differ?", ["test", "statistic", "df", "p"], [["log-rank", *test]])
            )
            notes.append("The test is stratified by member, so it differs from a test of the pooled rows.")
            if len(tested) < len(groups):
                notes.append("The test leaves out groups whose events are hidden.")
        notes.append(f"The event is {self.event} = {rows[self.event].event(self.positive)}.")
        return Answer(tables, notes, [self._plot(curves)])

    def _follow_up(self, rows: Rows) -> FollowUp:
        return FollowUp(rows[self.time].numbers(), rows[self.event].labels(self.positive) > 0)

    def _follow_ups(self, member: StudyMember, rows: Rows) -> Sums[tuple[dict[str, FollowUp], list[str]]]:
        """Return this member's rows of each group, and a note if groups are left out."""
        everybody = self._follow_up(rows)
        if not self.by:
            return {"all": everybody}, []
        # With few events in all, "0, hidden" would show their group.
        if (yield from is_small_count(member, everybody.has_event.sum())):
            raise self._too_few_events()
        groups, notes = yield from self.groups(member, rows)
        return {level: self._follow_up(group) for level, group in groups.items()}, notes

    def _curves(
        self, member: StudyMember, groups: Mapping[str, FollowUp], events: Mapping[str, int]
    ) -> Sums[dict[str, Curve]]:
        """Return the curve of each group that has enough pooled `events` for one."""
        if self.every_event and max(events.values()) > MAX_EVENTS:
            raise NoAnswer(f"--every-event takes at most {MAX_EVENTS:,} events; leave it out")
        # The first point needs two intervals, each of 2 min_rows events.
        least_events = 1 if self.every_event else 4 * member.min_rows
        levels = [level for level in groups if events[level] >= least_events]
        drawn = [groups[level] for level in levels]
        drawn_events = np.array([events[level] for level in levels], int)
        if self.every_event:
            tables = yield from exact_tables(drawn, drawn_events)
        else:
            tables = yield from interval_tables(member, drawn, drawn_events)
        curves = {level: curve_of(table) for level, table in zip(levels, tables, strict=True) if len(table.times)}
        if not curves:
            raise self._too_few_events()
        return curves

    def _too_few_events(self) -> NoAnswer:
        return NoAnswer(f"too few rows have an event in {self.event!r} for a curve; --every-event needs fewer")

    def _curves_table(self, curves: Mapping[str, Curve]) -> Table:
        head = [self.by or "group", "time", "events", "at risk", "survival", "error", "2.5 %", "97.5 %"]
        points = [[level, *point] for level, curve in curves.items() for point in zip(*curve, strict=True)]
        return Table("curves", "Curves", head, points, is_shown=len(points) <= MAX_POINTS_SHOWN)

    def _groups_table(
        self, sizes: Mapping[str, int], events: Mapping[str, int], medians: Mapping[str, float | None]
    ) -> Table:
        lines = []
        for level, size in sizes.items():
            median: Cell = medians.get(level)
            if level not in medians and events[level] != 0:  # It has events, but too few for a curve.
                median = HIDDEN
            lines.append([level, shown(size), shown(events[level]), median])
        return Table("groups", "Events", [self.by or "group", "rows", "events", "median time"], lines)

    def _plot(self, curves: Mapping[str, Curve]) -> Plot:
        series = [
            Series(level, x=[0, *curve.times], y=[1, *curve.survival], low=[1, *curve.low], high=[1, *curve.high])
            for level, curve in curves.items()
        ]
        title = "Survival with 95 % intervals"
        if self.by:
            title += f", by {self.by}"
        kind: Literal["steps", "lines"] = "steps" if self.every_event else "lines"
        return Plot("survival", title, kind, self.time, "share without the event", series)
