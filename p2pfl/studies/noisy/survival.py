"""The study "survival" under differential privacy: a life table for each group, and the log-rank test.

Each sum over the members' rows goes through the `Gate`, which adds noise. `NoisySurvival.compute` has three steps:

1. The *survey* (`survey.py`) makes a cheap histogram of the times, from which the time is divided into intervals.
2. The rest of the privacy budget counts the rows by group, ending and interval. A row's *ending* says how its
   follow-up ended: `CENSORED`, `EVENT`, or `COMPETING` for a competing event.
3. All curves, errors and tests follow from these counts, without another sum; see `life_table.py`.

`gate.multiplier(gate.left)` is the standard deviation of the noise in a count that gets all the remaining budget.
"""

import math

import numpy as np

from p2pfl.mpc.study import Array, Sums
from p2pfl.studies.answer import Answer, Caution, Cell, Table
from p2pfl.studies.kinds.survival import Survival
from p2pfl.studies.levels import Schema
from p2pfl.studies.noisy.cells import groups_of, labels_of, no_rows, numbers_of
from p2pfl.studies.noisy.errors import STANDS_OUT, Estimate, count_note, quantile_of
from p2pfl.studies.noisy.gate import Gate
from p2pfl.studies.noisy.life_table import (
    ANY_EVENT,
    COMPETING_EVENT,
    THE_EVENT,
    LifeTable,
    life_table_cells,
    life_table_of,
    log_rank_test,
    whole_counts,
)
from p2pfl.studies.noisy.needs import at_least, too_noisy
from p2pfl.studies.noisy.study import NoisyStudy
from p2pfl.studies.noisy.survey import Cells, Histogram, Survey, noisy_counts, rounded, survey
from p2pfl.studies.rows import Column, Rows
from p2pfl.studies.time_to_event.curves import Curve
from p2pfl.studies.time_to_event.follow_up import CENSORED, COMPETING, EVENT
from p2pfl.studies.time_to_event.survival_tables import ESTIMATE_HEAD, MAX_POINTS_SHOWN, curves_table

SURVEY_SHARE = 0.1
LEAST_EVENTS = 4
"""The study needs this many times as many events as the standard deviation of the survey's noise."""
LEAST_GROUP = 8
"""The same for the rows of the largest group."""
MIN_INTERVALS, MAX_INTERVALS = 4, 50


class NoisySurvival(NoisyStudy[Survival]):
    """A survival curve for each group, and the log-rank test.

    `terms` has the user's options. `offered` names those that work with noise, and `reveals` what members learn.
    """

    reveals = "a histogram of the times, and the events and censored rows of each group in each interval, with noise"
    offered = ("time", "event", "positive", "by", "times", "competing")

    def why_not(self, term: str) -> str:
        """Return why an option is refused with noise, as a clause for the error."""
        reasons = {
            "every_event": ", because it shows the time of each event",
            "start": ", because rows that enter within an interval would bias the curve unseen",
        }
        return reasons.get(term) or super().why_not(term)

    def verify(self, columns: Schema) -> None:
        """Check the coding of the event."""
        self.terms.check(no_rows(columns))

    def is_usable(self, rows: Rows) -> Array:
        """Return which rows have a time that is not negative."""
        return numbers_of(rows[self.terms.time]) >= 0

    def compute(self, gate: Gate, rows: Rows) -> Sums[Answer]:
        """Return the curves, each group's events and median, and with several groups their test."""
        terms = self.terms
        time = numbers_of(rows[terms.time])
        endings = self._endings(rows[terms.event])
        groups = groups_of(rows, terms.by)
        ends, surveyed = yield from self._choose_intervals(gate, time, endings, groups)

        cells = life_table_cells(groups, endings, time, ends)
        (counts,), deviation = yield from noisy_counts(gate, "life", gate.left, [cells])
        levels = rows[terms.by].levels if terms.by else ("all",)
        counts = counts.reshape(groups.size, endings.size, -1)  # [groups, endings, intervals + 1]
        life_tables = {}  # of the groups that have enough rows for a curve
        for level, group_counts in zip(levels, counts, strict=True):
            life_table = life_table_of(group_counts, deviation, ends)
            if len(life_table.times):
                life_tables[level] = life_table
        if not life_tables:
            all_rows = max(surveyed.rows, surveyed.deviation)
            raise too_noisy(
                "too few rows are at risk in any interval", factor=4, all_rows=all_rows, epsilon=self.epsilon
            )

        answer = self._answer_of(life_tables, rows[terms.event])
        notes = [
            f"{count_note(deviation, 'the events of an interval')} So these can be negative.",
            count_note(deviation * math.sqrt(counts[0].size), "the size of a group"),
            *answer.notes,
        ]
        if small := [level for level in levels[:-1] if level not in life_tables]:  # The last level is all other values.
            notes.append(Caution(f"Too few rows for a curve: {terms.by} = {', '.join(small)}."))
        return Answer(answer.tables, notes, answer.plots)

    def _choose_intervals(self, gate: Gate, time: Array, endings: Cells, groups: Cells) -> Sums[tuple[Array, Survey]]:
        """Run the survey. Return the ascending ends of the intervals, and the survey's result.

        Raises:
            TooNoisy: there are too few events, or all groups are too small.
        """
        # This table has a single cell, which counts the times that are not whole numbers: 0 is that cell, NaN is none.
        fractional = Cells(np.where(time == np.floor(time), np.nan, 0), size=1)
        surveyed = yield from survey(gate, SURVEY_SHARE, {self.terms.time: time}, [endings, groups, fractional])
        rows_by_ending, group_sizes, (fractional_times,) = surveyed.counts
        noise = surveyed.deviation
        surveyed.verify(
            self.epsilon,
            at_least(LEAST_EVENTS * noise, "rows with the event", rows_by_ending[EVENT], noise),
            at_least(LEAST_GROUP * noise, "rows in any group", group_sizes.max(), noise),
        )

        # More intervals give a finer curve, but each adds its noise. So their number grows with the square root of a
        # group's rows divided by the noise in one count.
        filled_groups = (group_sizes > LEAST_EVENTS * noise).sum()
        rows_per_group = max(surveyed.rows, 0) / filled_groups
        noise_in_table = gate.multiplier(gate.left)
        intervals = int(np.clip(math.sqrt(rows_per_group / noise_in_table) / 1.5, MIN_INTERVALS, MAX_INTERVALS))
        ends = _interval_ends(surveyed.histograms[self.terms.time], intervals)
        are_times_whole = fractional_times < STANDS_OUT * noise
        if are_times_whole:  # Many rows then share a time. At an interval's end, they count as in Kaplan-Meier.
            ends = np.ceil(ends)
        requested_times = self.terms.times or ()
        return np.unique([*ends, *requested_times]), surveyed

    def _endings(self, column: Column) -> Cells:
        """Return each row's ending."""
        endings = np.where(labels_of(column, self.terms.positive) > 0, EVENT, CENSORED)
        for level in self.terms.competing or ():
            endings[column.values == column.levels.index(level)] = COMPETING
        return Cells(endings, 3 if self.terms.competing else 2)

    def _answer_of(self, life_tables: dict[str, LifeTable], event: Column) -> Answer:
        """Return the tables, notes and plots, given the life table of each group by its level."""
        terms = self.terms
        # For each group, the share of its rows that have had the event or a competing one by each time.
        with_any_event = {level: table.share_with(ANY_EVENT) for level, table in life_tables.items()}
        survival = {
            level: life_tables[level].curve(ANY_EVENT, Estimate(1 - shares.value, shares.error))
            for level, shares in with_any_event.items()
        }
        tables = [curves_table(terms.by, survival), self._groups_table(life_tables, with_any_event)]
        plots = [terms.plot("survival", "Survival", survival, beginning=1)]
        notes = []
        if terms.times:
            head = [terms.by or "group", "time", "at risk", "survival", *ESTIMATE_HEAD]
            lines = [[level, *line] for level, curve in survival.items() for line in self._at_times(curve)]
            tables.append(Table("times", "Survival at", head, lines))
        if terms.competing:
            incidences = self._incidences(life_tables, event)
            tables += self._incidence_tables(incidences)
            of_event = {level: incidences[level, event.event(terms.positive)] for level in life_tables}
            plots.append(terms.plot("incidence", "Cumulative incidence", of_event, beginning=0))
            notes.append("Survival and medians are until the event or a competing one. The test is about the event.")
        if len(life_tables) > 1:
            tables.append(log_rank_test(list(life_tables.values())))
            notes.append("The test pools the members, and ends with the shortest curve.")
        return Answer(tables, [*notes, f"The event is {terms.event} = {event.event(terms.positive)}."], plots)

    def _incidences(self, life_tables: dict[str, LifeTable], event: Column) -> dict[tuple[str, str], Curve]:
        """Return the cumulative incidence by group and *cause*: the name of the event, or of the competing ones."""
        event_name, competing_name = self.terms.causes(event)
        curves = {}
        for level, table in life_tables.items():
            curves[level, event_name] = table.curve(THE_EVENT, table.share_with(THE_EVENT))
            curves[level, competing_name] = table.curve(COMPETING_EVENT, table.share_with(COMPETING_EVENT))
        return curves

    def _groups_table(self, life_tables: dict[str, LifeTable], with_any_event: dict[str, Estimate]) -> Table:
        """Return each group's rows, events and median time. `with_any_event` is 1 minus its survival curve."""
        head = [self.terms.by or "group", "rows", "events", "median time", "median 2.5 %", "median 97.5 %"]
        if self.terms.competing:
            head.append("competing events")
        lines = []
        for level, group in life_tables.items():
            _censored, events, *competing = whole_counts(group.counts.sum(1))
            times, shares, errors = (each[: group.points] for each in (group.times, *with_any_event[level]))
            from_time_0 = Estimate(np.r_[0, shares], np.r_[0, errors])
            median = quantile_of(0.5, np.r_[0, times], from_time_0)  # with its interval
            lines.append([level, round(group.counts.sum()), events, *median, *competing])
        return Table("groups", "Events", head, lines)

    def _at_times(self, curve: Curve) -> list[list[Cell]]:
        """Return for each requested time: the time, the rows at risk, the estimate, its error and its interval."""
        columns = (curve.at_risk, curve.share, curve.error, curve.low, curve.high)
        cells_by_time = {time: cells for time, *cells in zip(curve.times, *columns, strict=True)}
        after_the_end = [None] * len(columns)  # A curve may end before a requested time.
        return [[time, *cells_by_time.get(time, after_the_end)] for time in sorted(set(self.terms.times or ()))]

    def _incidence_tables(self, curves: dict[tuple[str, str], Curve]) -> list[Table]:
        """Return the incidence over time and at the given times, from its curves by group and cause."""
        keys = [self.terms.by or "group", "cause", "time"]
        # A `Curve` is a tuple of columns, so `zip` gives a line for each of its times.
        points = [[*key, *point] for key, curve in curves.items() for point in zip(*curve, strict=True)]
        head = [*keys, "events", "at risk", "incidence", *ESTIMATE_HEAD]
        tables = [Table("incidence", "Cumulative incidence", head, points, is_shown=len(points) <= MAX_POINTS_SHOWN)]
        if self.terms.times:
            lines = [[*key, *line] for key, curve in curves.items() for line in self._at_times(curve)]
            levels: list[Cell] = [level for level, _ in curves]

            def by_group_and_time(line: list[Cell]) -> tuple[int, Cell]:
                level, _cause, time, *_ = line
                return levels.index(level), time

            lines.sort(key=by_group_and_time)  # as in the study without noise
            head = [*keys, "at risk", "incidence", *ESTIMATE_HEAD]
            tables.append(Table("incidence_times", "Cumulative incidence at", head, lines))
        return tables


def _interval_ends(histogram: Histogram, intervals: int) -> Array:
    """Return ends of intervals with about equally many rows, and further ends that divide the long intervals."""
    quantiles = histogram.cuts(intervals).clip(0)
    steps = intervals // 2
    step = float(quantiles[-1]) / steps
    evenly_spaced = [rounded(step * number, step / 2) for number in range(1, steps)]
    in_gaps = [time for time in evenly_spaced if np.abs(quantiles - time).min() > step / 2]
    return np.append(quantiles, in_gaps)
