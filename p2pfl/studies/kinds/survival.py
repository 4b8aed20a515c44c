"""Survival curves, and the log-rank test with each member as a stratum."""

import math
from collections.abc import Sequence
from typing import Annotated, Any, Literal

import numpy as np
from pydantic import Field

from p2pfl.core.study import Array, NoAnswer, StudyMember, Sums
from p2pfl.crypto.small_cells import few
from p2pfl.studies.algebra import margin, special, times, whiten
from p2pfl.studies.answer import HIDDEN, Answer, Table, shown
from p2pfl.studies.plots import Plot, Series
from p2pfl.studies.pooled import add_up, at_ranks, counts_shown, merge_until_enough, quantile_cuts, sums_by
from p2pfl.studies.rows import Rows, verify_rows
from p2pfl.studies.study import Name, Needs, Positive, Study

MAX_POINTS, FEW_POINTS, MAX_EVENTS = 50, 10, 1_000_000
Sample = tuple[Array, Array]
"""Each row's time, and whether it ends with the event."""
LifeTable = tuple[Array, Array, Array]
"""Times, the events since the time before, and the rows at risk of them."""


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
        """See `Study`."""
        return Needs(complete=(self.time, self.event), outcomes=(self.event,))

    def subject(self) -> str:
        """See `Study`."""
        return f"Survival until {self.event} over {self.time}"

    def detail(self) -> str:
        """See `Study`."""
        return "the curves show the time of every single event" * self.every_event

    def check(self, rows: Rows) -> None:
        """See `Study`."""
        verify_rows(rows[self.time].numbers() < 0, f"the time {self.time!r} is negative", "correct them")
        rows[self.event].labels(self.positive)

    def compute(self, seat: StudyMember, rows: Rows) -> Sums[Answer]:
        """See `Study`."""
        # With few events in all, "0, hidden" would show their group.
        too_few = NoAnswer(f"too few rows have an event in {self.event!r} for a curve; --every-event needs fewer")
        if self.by and (yield from few(seat, np.array([rows[self.event].labels(self.positive).sum()], np.int64)))[0]:
            raise too_few
        groups, notes = (yield from self.groups(seat, rows)) if self.by else ({"all": rows}, [])
        samples = {
            k: (own[self.time].numbers(), own[self.event].labels(self.positive) > 0) for k, own in groups.items()
        }
        own = np.array([[len(event), event.sum()] for _, event in samples.values()], np.int64)
        sizes, counts = (yield from counts_shown(seat, own)).T
        events = dict(zip(samples, counts.tolist(), strict=True))
        if max(events.values()) > MAX_EVENTS and self.every_event:
            raise NoAnswer(f"--every-event takes at most {MAX_EVENTS:,} events; leave it out")
        drawn = [level for level in samples if events[level] >= (1 if self.every_event else 4 * seat.min_rows)]
        make = _every_event if self.every_event else _intervals
        tables = yield from make(seat, [samples[level] for level in drawn], np.array([events[k] for k in drawn], int))
        curves = {level: _curve(*table) for level, table in zip(drawn, tables, strict=True) if len(table[0])}
        if not curves:
            raise too_few
        if lacking := ", ".join(level for level in samples if level not in curves):
            notes.append(f"Too few events for a curve: {self.by} = {lacking}.")
        if not self.every_event:
            notes.append("The curves have a point for each interval with enough events; medians are interpolated.")
            if min(len(curve[0]) for curve in curves.values()) < FEW_POINTS:
                notes.append(f"Points are few, because each needs {seat.min_rows} events of others; see --every-event.")
        by = self.by or "group"
        medians = {level: _median(curve[0], curve[3], self.every_event) for level, curve in curves.items()}
        if None in medians.values():
            notes.append("A curve that ends above 0.5 has no median.")
        summary = [
            [level, shown(size), shown(events[level]), medians.get(level, HIDDEN if events[level] else None)]
            for level, size in zip(samples, sizes, strict=True)
        ]
        points = [[level, *line] for level, curve in curves.items() for line in zip(*curve, strict=True)]
        head = [by, "time", "events", "at risk", "survival", "error", "2.5 %", "97.5 %"]
        found = [
            Table("curves", "Curves", head, points, is_shown=len(points) <= 30),
            Table("groups", "Events", [by, "rows", "events", "median time"], summary),
        ]
        if len(tested := [sample for level, sample in samples.items() if events[level] >= 0]) > 1:
            line = yield from _log_rank(tested)
            found.append(Table("test", "Do the groups differ?", ["test", "statistic", "df", "p"], [line]))
            notes.append("The test is stratified by member, so it differs from a test of the pooled rows.")
            if len(tested) < len(samples):
                notes.append("The test leaves out groups whose events are hidden.")
        series = [Series(k, [0, *c[0]], [1, *c[3]], [1, *c[5]], [1, *c[6]]) for k, c in curves.items()]
        notes.append(f"The event is {self.event} = {rows[self.event].event(self.positive)}.")
        kind: Literal["steps", "lines"] = "steps" if self.every_event else "lines"
        title = "Survival with 95 % intervals" + f", by {self.by}" * bool(self.by)
        plot = Plot("survival", title, kind, self.time, "share without the event", series)
        return Answer(found, notes, [plot])


def _every_event(_: StudyMember, samples: Sequence[Sample], events: Array) -> Sums[list[LifeTable]]:
    found = yield from at_ranks([time[event] for time, event in samples], [np.arange(n) for n in events])
    distinct = [np.unique(each, return_counts=True) for each in found]
    own = [len(time) - np.sort(time).searchsorted(ends) for (time, _), (ends, _) in zip(samples, distinct, strict=True)]
    at_risk = yield from add_up("at risk", *own, kind=np.int64)
    return [(ends, died, rows) for (ends, died), rows in zip(distinct, at_risk, strict=True)]


def _intervals(seat: StudyMember, samples: Sequence[Sample], events: Array) -> Sums[list[LifeTable]]:
    """Return life tables of intervals with about equally many events, and never few.

    A row that is censored within an interval is at risk for the part of it that it saw.
    """
    ended = [time[event] for time, event in samples]
    cuts = yield from quantile_cuts(seat, ended, events, np.minimum(MAX_POINTS, events // (2 * seat.min_rows)))
    counts = [np.bincount(c.searchsorted(t, "right"), minlength=len(c) + 1) for c, t in zip(cuts, ended, strict=True)]
    groups = yield from merge_until_enough(seat, [each[:, None] for each in counts])
    ends, own = [cut[group[1:] > group[:-1]] for cut, group in zip(cuts, groups, strict=True)], []
    for (time, event), end, group, died in zip(samples, ends, groups, counts, strict=True):
        seen = [
            (time[event] >= begin).sum() + ((time[~event].clip(begin, until) - begin) / (until - begin)).sum()
            for begin, until in zip(np.r_[0, end], end, strict=False)
        ]
        own.append(np.rint(np.array([sums_by(group, died)[:-1], seen])))
    totals = yield from add_up("life table", *own, kind=np.int64)
    return [(end, died, at_risk) for end, (died, at_risk) in zip(ends, totals, strict=True)]


def _curve(ends: Array, died: Array, at_risk: Array) -> tuple[Array, ...]:
    """Add the share that survives, its error after Greenwood, and its interval on the scale log(-log)."""
    with np.errstate(all="ignore"):
        survival, spread = np.cumprod(1 - died / at_risk), np.sqrt(np.cumsum(died / at_risk / (at_risk - died)))
        power = np.exp(-margin() * spread / np.log(survival))
        return ends, died, at_risk, survival, survival * spread, survival**power, survival ** (1 / power)


def _median(ends: Array, survival: Array, has_steps: bool) -> float | None:
    if survival[-1] > 0.5:
        return None
    return float(
        ends[(survival <= 0.5).argmax()] if has_steps else np.interp(-0.5, -np.r_[1, survival], np.r_[0, ends])
    )


def _log_rank(samples: Sequence[Sample]) -> Sums[list[Any]]:
    """Return the test. Each member compares its own groups, so no time of an event leaves it."""
    distinct = np.unique(np.concatenate([time[event] for time, event in samples]))
    at_risk = np.array([len(time) - np.sort(time).searchsorted(distinct) for time, _ in samples], float)
    died = np.array([np.bincount(distinct.searchsorted(t[event]), minlength=len(distinct)) for t, event in samples])
    deaths, rows = died.sum(0), at_risk.sum(0)
    share, spread = at_risk / rows, deaths * (rows - deaths) / np.maximum(rows - 1, 1)
    variance = np.diag(share @ spread) - (share * spread) @ share.T
    excess, variance = yield from add_up("log-rank", died.sum(1) - share @ deaths, variance)
    root, used = whiten(variance * (np.diag(variance) > 1e-9), 1e-10)
    statistic, freedom = math.fsum(times(excess, root) ** 2), int(used.sum())
    return (
        ["log-rank", statistic, freedom, special().chdtrc(freedom, statistic)]
        if freedom
        else ["log-rank", None, 0, None]
    )
