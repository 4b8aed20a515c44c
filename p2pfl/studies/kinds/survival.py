"""The study "survival": a survival curve for each group of rows, and the log-rank test of whether they differ.

The fields of `Survival` are the study's options. Each member runs `compute` on its own rows. Every `yield from` in it
computes masked sums over all members, so all get the same answer without seeing each other's rows. The groups are the
*levels*, or values, of the column `by`. A count of only a few rows could point to single people. It is replaced by
`HIDDEN_COUNT`, and appears as `HIDDEN` in the answer's tables.

This file puts the answer together. The statistical methods and the tables are in `time_to_event/`.
"""

from collections.abc import Mapping
from typing import Annotated

import numpy as np
from pydantic import BeforeValidator, Field

from p2pfl.core.errors import InvalidConfig
from p2pfl.mpc.study import Array, NoAnswer, StudyMember, Sums
from p2pfl.studies.answer import HIDDEN, Answer, Caution, Table
from p2pfl.studies.column_names import Levels, Name, Needs, Positive
from p2pfl.studies.disclosure import HIDDEN_COUNT, counts_shown, is_small_count
from p2pfl.studies.fitting.terms import pooled_weights, verify_own_weights
from p2pfl.studies.plots import Plot, Series
from p2pfl.studies.rows import Column, Rows, first_few
from p2pfl.studies.study import Study
from p2pfl.studies.time_to_event.curves import Curve
from p2pfl.studies.time_to_event.estimates import Estimate, exact_estimates, interval_estimates
from p2pfl.studies.time_to_event.follow_up import CENSORED, COMPETING, EVENT, FollowUp, starts_of, verify_times
from p2pfl.studies.time_to_event.log_rank import log_rank_test
from p2pfl.studies.time_to_event.survival_tables import (
    Counts,
    curves_table,
    groups_table,
    incidence_table,
    tables_at_times,
)

MAX_EVENTS = 1_000_000
"""The most events of a group with `every_event`. Finding their times takes 64 sums with a count for each event."""
MAX_TIMES = 20
"""The most `times`. Each takes two tests for small cells."""
FEW_POINTS = 10
"""A curve with fewer points gets a note that says why."""


def _pooled_counts(member: StudyMember, groups: Mapping[str, FollowUp]) -> Sums[dict[str, Counts]]:
    """Return the counts of each group over all members, by its level."""
    own_counts = [
        [len(group.time), (group.status == EVENT).sum(), (group.status == COMPETING).sum()] for group in groups.values()
    ]
    pooled = yield from counts_shown(member, np.array(own_counts, np.int64))
    return {level: Counts(*counts) for level, counts in zip(groups, pooled.tolist(), strict=True)}


def _items(given: object) -> object:
    """Return a text from a form, such as "180, 365", as a list."""
    if not isinstance(given, str):
        return given
    return [item.strip() for item in given.replace("\N{FULLWIDTH COMMA}", ",").split(",")]


Time = Annotated[float, Field(ge=0, allow_inf_nan=False, strict=False)]
Times = Annotated[tuple[Time, ...], Field(min_length=1, max_length=MAX_TIMES, strict=False), BeforeValidator(_items)]


class Survival(Study):
    """Estimate how many rows are still without the event over time. With --by, also test whether the groups differ."""

    kind = "survival"
    reveals = "the events and the rows at risk in each interval of time. An interval ends at some row's own time"
    compares_groups = True

    time: Annotated[Name, Field(description="The column with the time until the event, or the last observation.")]
    event: Annotated[Name, Field(description="The column that says whether the event happened.")]
    positive: Positive = ""
    every_event: Annotated[bool, Field(description="The exact Kaplan-Meier curve. It shows each event's time.")] = False
    times: Annotated[Times | None, Field(description="Also give the estimates at these times.")] = None
    start: Annotated[Name | None, Field(description="The column with the time after which a row is at risk.")] = None
    competing: Annotated[
        Levels | None, Field(description="The values of --event that are competing events. Gives cumulative incidence.")
    ] = None
    weights: Annotated[Name | None, Field(description="The column with each row's weight. Errors are robust.")] = None

    def needs(self) -> Needs:
        """Return the times, the weights, and the event as an outcome."""
        columns = (self.time, self.event, self.start, self.weights)
        return Needs(complete=tuple(name for name in columns if name), outcomes=(self.event,))

    def subject(self) -> str:
        """Return the names of the event and the time, and what else decides the curves."""
        parts = [f"Survival until {self.event} over {self.time}"]
        if self.start:
            parts.append(f"from {self.start}")
        if self.competing:
            parts.append(f"with {' or '.join(self.competing)} competing")
        if self.weights:
            parts.append(f"weighted by {self.weights}")
        if self.times:
            parts.append(f"at {self._times_text()}")
        return ", ".join(parts)

    def detail(self) -> str:
        """Return what an exact curve shows of single rows."""
        if self.every_event and self.weights:
            return "the curves show the time of every single event, and the weights of single rows"
        return "the curves show the time of every single event" if self.every_event else ""

    def expressions(self) -> tuple[str, ...]:
        """Return the options that could single out rows, which a policy must list to approve the study by itself."""
        terms = {"times": self._times_text(), "start": self.start, "weights": self.weights}
        return (*super().expressions(), *(f"{key}({value})" for key, value in terms.items() if value))

    def check(self, rows: Rows) -> None:
        """Check the times, the weights, and the coding of the event."""
        verify_times(rows, self.start, self.time)
        self._statuses(rows[self.event])
        if self.weights:
            verify_own_weights(rows[self.weights])

    def compute(self, member: StudyMember, rows: Rows) -> Sums[Answer]:
        """Return the curves, each group's events and median, and with several groups their test."""
        groups, notes = yield from self._follow_ups(member, rows)
        counts = yield from _pooled_counts(member, groups)
        estimates = yield from self._estimates(member, groups, counts)

        survival = {level: estimate.survival for level, estimate in estimates.items()}
        causes = self.causes(rows[self.event]) if self.competing else None
        tables = [curves_table(self.by, survival), groups_table(self.by, causes, counts, estimates)]
        plots = [self.plot("survival", "Survival", survival, beginning=1)]
        if causes:
            tables.append(incidence_table(self.by, causes, estimates))
            incidence = {level: estimate.incidences[0] for level, estimate in estimates.items()}  # that of the event
            plots.append(self.plot("incidence", "Cumulative incidence", incidence, beginning=0))
        if self.times:
            tables += tables_at_times(self.by, causes, self._given_times(), list(groups), estimates)
        notes += self._notes_on_curves(member, list(groups), estimates)

        test_tables, test_notes = yield from self._test(member, groups, counts)
        notes += [*test_notes, f"The event is {self.event} = {rows[self.event].event(self.positive)}."]
        return Answer([*tables, *test_tables], notes, plots)

    def _given_times(self) -> Array:
        return np.unique(np.array(self.times or (), float))

    def _times_text(self) -> str:
        return ",".join(f"{time:.15g}" for time in self._given_times())

    def _statuses(self, column: Column) -> Array:
        """Return how each row ends: `EVENT`, `COMPETING` or `CENSORED`. Refuses a wrong value of --competing."""
        has_event = column.labels(self.positive) > 0  # `positive` names the value that means the event.
        statuses = np.where(has_event, EVENT, CENSORED)
        for level in self.competing or ():
            if level not in column.listed_levels or level == column.event(self.positive):
                others = [each for each in column.listed_levels if each != column.event(self.positive)]
                raise InvalidConfig(
                    f"--competing cannot be {level!r}; choose among {first_few(others, 5)}", settings=("competing",)
                )
            statuses[column.values == column.levels.index(level)] = COMPETING
        return statuses

    def _follow_up(self, member: StudyMember, rows: Rows) -> Sums[FollowUp]:
        """Return when each of these rows enters and ends, how it ends, and its weight."""
        follow_up = FollowUp(
            starts_of(rows, self.start), rows[self.time].numbers(), self._statuses(rows[self.event]), column=self.time
        )
        if self.weights:
            weights = yield from pooled_weights(member, rows[self.weights])
            follow_up = follow_up._replace(weights=rows[self.weights].numbers(), mean_weight=weights.mean)
        return follow_up

    def _follow_ups(self, member: StudyMember, rows: Rows) -> Sums[tuple[dict[str, FollowUp], list[str]]]:
        """Return this member's rows of each group, and a note if groups are left out."""
        if not self.by:
            return {"all": (yield from self._follow_up(member, rows))}, []
        # If there are few events in all, the counts by group would show where they are: a group with none shows 0.
        statuses = self._statuses(rows[self.event])
        for status in (EVENT, COMPETING):
            if (yield from is_small_count(member, int((statuses == status).sum()))):
                raise self._too_few_events()
        groups, notes = yield from self.groups(member, rows)
        follow_ups = {}
        for level, group in groups.items():
            follow_ups[level] = yield from self._follow_up(member, group)
        return follow_ups, notes

    def _estimates(
        self, member: StudyMember, groups: Mapping[str, FollowUp], counts: Mapping[str, Counts]
    ) -> Sums[dict[str, Estimate]]:
        """Return the estimates of each group that has enough events."""
        without_hidden_count = [level for level in groups if HIDDEN_COUNT not in counts[level]]
        levels = [level for level in without_hidden_count if counts[level].all_events]
        if not levels:
            raise self._too_few_events()
        follow_ups = [groups[level] for level in levels]
        sizes = np.array([[counts[level].rows, counts[level].all_events] for level in levels])
        if self.every_event and max(counts[level].all_events for level in levels) > MAX_EVENTS:
            raise NoAnswer(f"--every-event takes at most {MAX_EVENTS:,} events; leave it out")
        method = exact_estimates if self.every_event else interval_estimates
        estimates = yield from method(
            member, follow_ups, sizes, self._given_times(), has_competing=bool(self.competing)
        )
        if not estimates:
            raise NoAnswer(f"too few rows have an event in {self.event!r} for a curve; --every-event needs fewer")
        return {levels[position]: estimate for position, estimate in estimates.items()}

    def _too_few_events(self) -> NoAnswer:
        advice = "take more rows, or agree on a lower --min-rows"
        return NoAnswer(f"too few rows have an event in {self.event!r} for a curve; {advice}")

    def _test(
        self, member: StudyMember, groups: Mapping[str, FollowUp], counts: Mapping[str, Counts]
    ) -> Sums[tuple[list[Table], list[str]]]:
        """Return the table of the log-rank test, if groups can be compared, and notes on it."""
        if len(groups) < 2:
            return [], []
        if self.weights:
            return [], ["The log-rank test takes no weights; a Cox model with --weights compares the groups."]
        # The test sums each group's observed less expected events, which would give a hidden count away.
        tested = [group for level, group in groups.items() if counts[level].events != HIDDEN_COUNT]
        if len(tested) < 2:
            return [], ["The test is hidden: it would give a hidden cell away."]
        head = ["test", "statistic", "df", "p"]
        title = "Do the groups differ?"
        try:
            test = yield from log_rank_test(member, tested, self.colluders, open_sums=self.open_sums)
        except NoAnswer as refusal:  # The curves do not depend on the test.
            hidden = Table("test", title, head, [["log-rank", HIDDEN, HIDDEN, HIDDEN]])
            return [hidden], [f"The test is hidden: {refusal}."]
        notes = ["The test is stratified by member, so it differs from a test of the pooled rows."]
        if self.competing:
            notes.append("The test compares the hazards of the event, with competing events as censored.")
        if len(tested) < len(groups):
            notes.append(Caution("The test leaves out groups whose events are hidden."))
        return [Table("test", title, head, [["log-rank", *test]])], notes

    def _notes_on_curves(self, member: StudyMember, levels: list[str], estimates: Mapping[str, Estimate]) -> list[str]:
        notes: list[str] = []
        if without_curve := [level for level in levels if level not in estimates]:
            notes.append(Caution(f"Too few events for a curve: {self.by} = {', '.join(without_curve)}."))
        if not self.every_event:
            if not all(each.is_complete for each in estimates.values()):
                notes.append("A curve ends before its last events if they are few, or lie among mostly censored rows.")
            if self.start:
                notes.append("If most rows enter within one interval, a curve can be off by more than its error.")
            if any(len(each.survival.times) < FEW_POINTS for each in estimates.values()):
                notes.append(
                    f"Points are few, because each needs {member.min_rows} events of others; see --every-event."
                )
        if any(each.median is None for each in estimates.values()):
            notes.append("A curve that ends above 0.5 has no median.")
        if any(HIDDEN in each.medians for each in estimates.values()):
            notes.append("A hidden median or limit lies among few events or points, if anywhere; --every-event tells.")
        if any(not each.is_time_shown.all() for each in estimates.values()):
            notes.append(
                "A time is hidden if some member's others have few events after it, or since the one before; "
                "--every-event shows it."
            )
        if self.competing:
            notes.append("Survival and medians are until the event or a competing one, whichever comes first.")
        return notes

    def causes(self, column: Column) -> tuple[str, str]:
        """Return names for the event and the competing ones."""
        return column.event(self.positive), " or ".join(self.competing or ())

    def plot(self, name: str, title: str, curves: Mapping[str, Curve], beginning: float) -> Plot:
        """Return the plot of each group's curve. Each starts at `beginning`: 1 for survival, 0 for incidence."""
        series = []
        for level, curve in curves.items():
            low, high = [beginning, *curve.low], [beginning, *curve.high]
            series.append(Series(level, [0, *curve.times], [beginning, *curve.share], low, high))
        title += " with 95 % intervals"
        if self.by:
            title += f", by {self.by}"
        label = "share without the event" if beginning else "share with the event"
        return Plot(name, title, "steps" if self.every_event else "lines", self.time, label, series)
