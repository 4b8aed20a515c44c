"""Ranks trials by what they would need at real sites to reach a level of a metric."""

import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.metrics import usual_mode
from p2pfl.core.text import printable
from p2pfl.gossip.halving import obstacle_to_halving
from p2pfl.gossip.transfers import MIN_RATE
from p2pfl.lab.settings.sites import Site, read_sites
from p2pfl.lab.settings.tables.measuring import Cost
from p2pfl.lab.trials.replay import Replayed, replay
from p2pfl.lab.trials.stored import Curves, StoredTrial, open_trials
from p2pfl.simulation.network.spec import Overheads

MESSAGES_IN_TURN = 14
"""About how many messages of a sum follow each other, each of which a site's latency delays."""
ALIKE = 0.05
"""Times of sites or of trials that differ by less than this share count as equal."""
_ROUNDING = 2.0**-23
"""A metric may miss its target by this share: 9 of 10 is 0.89999998 in float32."""
_MANY_VALUES = 1_000_000


@dataclass(frozen=True)
class Target:
    """A level of a metric. `is_shared` says whether that is over all members' examples, or the mean of theirs."""

    metric: str
    level: float
    less_is_better: bool
    is_shared: bool

    def reached_after(self, trial: StoredTrial) -> int | None:
        """Return after how many rounds a trial's metric first has this level; None if it never does."""
        sign = -1 if self.less_is_better else 1
        least = sign * self.level - _ROUNDING * abs(self.level)
        reached = [rounds for rounds, value in self._curve(trial).items() if sign * value >= least]
        return min(*reached, trial.rounds) if reached else None

    def best_of(self, trial: StoredTrial) -> float:
        """Return the best value of a trial's metric."""
        return (min if self.less_is_better else max)(self._curve(trial).values())

    def _curve(self, trial: StoredTrial) -> dict[int, float]:
        return (trial.shared if self.is_shared else trial.means)[self.metric]


@dataclass(frozen=True)
class Estimate:
    """What a trial needs at the sites to reach the target; if it does not, what all its rounds take.

    Attributes:
        steps: the most that a member makes in an average round.
        bytes: what all members send together.
        training_share: the share of the time in which the slowest member trains and evaluates.
        pace_sites: the sites that the others wait for; none if most are alike.
        pace_cause: what makes the first of them slow: its steps, upload, download or latency.
        seconds_in_16_bits: None unless transfers take most of the time, and `averaging.bits = 16` would apply.
    """

    trial: str
    has_reached: bool
    rounds: int
    steps: float
    seconds: float
    bytes: float
    training_share: float
    pace_sites: list[str]
    pace_cause: str
    seconds_in_16_bits: float | None


@dataclass(frozen=True)
class TrialComparison:
    """The estimates, the best first. `target` is None if the trials have no metric, and so count with all rounds."""

    target: Target | None
    estimates: list[Estimate]
    notes: list[str]
    warnings: list[str]


def compare_trials(
    folders: Sequence[Path], table: Path, metric: str | None = None, *, x: str = "seconds", mode: str | None = None,
    target: float | None = None,
) -> TrialComparison:  # fmt: skip
    """Replay trials at the sites of a table.

    Args:
        folders: those of trials, or folders that hold some.
        table: a table of sites, with `step_seconds` for each.
        metric: by default the trials' `training.monitor`; else the first that is no loss, or the loss.
        x: what ranks the trials: round, seconds or bytes.
        mode: "min" or "max"; by default the metric's name tells.
        target: the metric's level; by default the best one that all trials reach.

    Raises:
        InvalidConfig: an argument, a folder or the table is wrong.
        RoundFailed: real peers would fail at these sites.
    """
    ranked_by = {"round": "rounds", "seconds": "seconds", "bytes": "bytes"}.get(x)
    if ranked_by is None:
        raise InvalidConfig(f"--x {x}: is unknown; give round, seconds or bytes")
    trials = open_trials(folders)
    notes: list[str] = []
    warnings: list[str] = []
    goal = _target(trials, metric, mode, target, notes)
    sites = read_sites(table)
    seatings = [_completed(trial.seated(sites, table), table, notes) for trial in trials]
    if len(set(map(_kind_of_step, trials))) > 1:
        warnings.append(
            "these trials differ in their model or in DP-SGD, but a site has one step_seconds; if their steps take "
            "other times, compare each trial with a table of its own, and the same --target"
        )
    estimates = []
    for trial, seated in zip(_with_common_evaluations(trials, seatings), seatings, strict=True):
        rounds = trial.rounds if goal is None else goal.reached_after(trial)
        if goal is not None and rounds is None:
            notes.append(f"The best value of {trial.folder} is {goal.best_of(trial):.6g}.")
        if absent := sorted({site.name for site in sites} - {site.name for site in seated}):
            warnings.append(
                f"{trial.folder}: has no peer for {printable(', '.join(absent))}, so its figures are those of the "
                "other sites; name all in the trial's --sites or graph"
            )
        replayed = replay(trial, seated, rounds or trial.rounds)
        estimates.append(_estimate(trial, seated, rounds, replayed, notes))
        warnings += [f"{trial.folder}: {doubt}" for doubt in _doubts(trial, seated, rounds or trial.rounds, replayed)]
    estimates.sort(key=lambda each: (not each.has_reached, getattr(each, ranked_by)))
    times = [each.seconds for each in estimates if each.has_reached]
    if x == "seconds" and len(times) > 1 and times[1] <= (1 + ALIKE) * times[0]:
        notes.append("The first two are too close for this model to tell which is faster.")
    return TrialComparison(goal, estimates, list(dict.fromkeys(notes)), warnings)


def _kind_of_step(trial: StoredTrial) -> tuple[int, bool]:
    return trial.charter.model.parameters, trial.charter.example_budget is not None


def _with_common_evaluations(trials: Sequence[StoredTrial], seatings: Sequence[Sequence[Site]]) -> list[StoredTrial]:
    """Give a site's evaluation one length in all trials with alike steps.

    Two trials of one script measure lengths that are 40 % apart, and that noise would decide their ranks.
    """
    measured: dict[tuple[object, str], list[float]] = {}
    for trial, sites in zip(trials, seatings, strict=True):
        for member, site in zip(trial.members, sites, strict=True):
            if member.evaluation_steps and any(member.steps):
                measured.setdefault((_kind_of_step(trial), site.name), []).append(member.evaluation_steps)
    evened = []
    for trial, sites in zip(trials, seatings, strict=True):
        members = dict(trial.workload.members)
        for name, member, site in zip(trial.charter.names(), trial.members, sites, strict=True):
            if member.evaluation_steps and any(member.steps):
                common = statistics.median(measured[_kind_of_step(trial), site.name])
                members[name] = replace(member, evaluation_steps=common)
        evened.append(replace(trial, workload=replace(trial.workload, members=members)))
    return evened


def _target(
    trials: Sequence[StoredTrial], metric: str | None, mode: str | None, level: float | None, notes: list[str]
) -> Target | None:
    if mode not in (None, "min", "max"):
        raise InvalidConfig(f"--mode {mode}: is unknown; give min or max")
    if level is not None and not math.isfinite(level):
        raise InvalidConfig(f"--target {level}: give a finite value of the metric, such as 0.9")
    means = [trial.means for trial in trials]
    # A graph shares metrics only in its last rounds.
    shared = [{} if trial.charter.averaging.is_graph else trial.shared for trial in trials]
    known = list(dict.fromkeys([*_in_all(means), *_in_all(shared)]))
    if not known and metric is None and level is None:
        return None
    if not known:
        raise InvalidConfig("these trials have no metric in common; give p2pfl.join evaluate=, and run them again")
    if metric is not None and metric not in known:
        raise InvalidConfig(f"--metric {metric}: not all trials have it; give one of {printable(', '.join(known))}")
    monitors = {trial.charter.training.monitor: trial.charter.training.mode for trial in trials}
    metric = metric or min(known, key=lambda name: (name not in monitors, usual_mode(name) is None, "loss" in name))
    mode = mode or monitors.get(metric) or usual_mode(metric)
    if mode is None:
        notes.append(f"Higher values of {printable(metric)} are assumed to be better; if not, add --mode min.")
    is_shared = metric in _in_all(shared)
    if level is None:
        curves = [each[metric].values() for each in (shared if is_shared else means)]
        level = max(map(min, curves)) if mode == "min" else min(map(max, curves))
        notes.append("The target is the best level that all these trials reach; --target sets another.")
    return Target(metric, level, mode == "min", is_shared)


def _in_all(curves: Sequence[Curves]) -> list[str]:
    return [metric for metric in curves[0] if all(each.get(metric) for each in curves)]


def _completed(sites: Sequence[Site], table: Path, notes: list[str]) -> list[Site]:
    """Return the sites with a scenario's defaults for what the table leaves out."""
    if lacking := [printable(site.name) for site in sites if site.step_seconds is None]:
        raise InvalidConfig(
            f"{table}: has no step_seconds for {', '.join(lacking)}; add the figure that p2pfl run SCRIPT --config "
            "FOLDER --alone prints at each site"
        )
    usual = Cost()
    bandwidth = (usual.bandwidth, f"{usual.bandwidth * 8e-6:g} Mbit/s")
    defaults = {
        "upload": bandwidth,
        "download": bandwidth,
        "latency": (usual.latency / 2, f"{usual.latency * 500:g} ms"),
    }
    completed = list(sites)
    for key, (value, text) in defaults.items():
        if places := [place for place, site in enumerate(sites) if getattr(site, key) is None]:
            notes.append(f"The table has no {key} for {len(places)} of {len(sites)} sites, so {text} is assumed.")
        default: dict[str, Any] = {key: value}
        for place in places:
            completed[place] = replace(completed[place], **default)
    return completed


def _estimate(
    trial: StoredTrial, sites: Sequence[Site], reached_after: int | None, replayed: Replayed, notes: list[str]
) -> Estimate:
    rounds = reached_after or trial.rounds
    averaging = trial.charter.averaging
    has_stars = averaging.is_graph and averaging.masks == "on"
    messages = MESSAGES_IN_TURN if has_stars or not averaging.is_graph else 1
    own = {
        "steps": replayed.training,
        "upload": replayed.sent / np.array([site.upload for site in sites]) / Overheads().goodput,
        "download": replayed.received / np.array([site.download for site in sites]) / Overheads().goodput,
        "latency": rounds * messages * np.array([site.latency for site in sites]),
    }
    # A star's members send and receive in turn.
    transfers = own["upload"] + own["download"] if has_stars else np.maximum(own["upload"], own["download"])
    totals = own["steps"] + transfers + own["latency"]
    slowest = [
        int(place) for place in np.argsort(-totals, kind="stable") if totals[place] >= (1 - ALIKE) * totals.max()
    ]
    if 2 * len(slowest) > len(sites):
        slowest = []
    cause = max(own, key=lambda part: own[part][slowest[0]] - own[part].min()) if slowest else ""
    is_bound_by_transfers = transfers.max() > replayed.seconds / 2
    return Estimate(
        trial=str(trial.folder),
        has_reached=reached_after is not None,
        rounds=rounds,
        steps=max(statistics.fmean(member.steps[:rounds] or [0]) for member in trial.members),
        seconds=replayed.seconds,
        bytes=float(replayed.sent.sum()),
        training_share=float(replayed.training.max() / replayed.seconds),
        pace_sites=[sites[place].name for place in slowest],
        pace_cause=cause,
        seconds_in_16_bits=_seconds_in_16_bits(trial, sites, rounds, notes) if is_bound_by_transfers else None,
    )


def _seconds_in_16_bits(trial: StoredTrial, sites: Sequence[Site], rounds: int, notes: list[str]) -> float | None:
    averaging = trial.charter.averaging
    if averaging.halved or averaging.masks == "off":
        return None
    charter = trial.charter.model_copy(update={"averaging": averaging.model_copy(update={"halved": True})})
    obstacle = obstacle_to_halving(charter) if trial.workload.halved_values else "without a large weight matrix"
    if obstacle:
        notes.append(f"Transfers take most of the time of {trial.folder}, but 16 bits do not work {obstacle}.")
        return None
    return replay(replace(trial, charter=charter), sites, rounds).seconds


def _doubts(trial: StoredTrial, sites: Sequence[Site], rounds: int, replayed: Replayed) -> list[str]:
    """Return why a real job would not have the trial's curve, or not this time."""
    charter = trial.charter
    doubts = []
    training = replayed.training / rounds
    awaited = charter.deadlines.training or charter.deadlines.round
    late = [site.name for site, seconds in zip(sites, training, strict=True) if seconds > training.min() + awaited]
    seated = dict(zip(charter.names(), sites, strict=True))
    if late := sorted({*late, *(seated[name].name for name in replayed.left_out)}):
        doubts.append(
            f"rounds would go on without {printable(', '.join(late))}, so the job would not learn as the trial did; "
            "make fewer local steps, or raise deadlines.training"
        )
    if thin := [site.name for site in sites if min(site.upload or math.inf, site.download or math.inf) < MIN_RATE]:
        doubts.append(
            f"{printable(', '.join(thin))} has less than {MIN_RATE * 8e-6:.2f} Mbit/s, below which peers give up "
            "transfers; check the table's units"
        )
    if charter.budget is not None and trial.workload.values >= _MANY_VALUES:
        doubts.append("the time lacks that for drawing the noise of member-level DP, so real rounds take longer")
    if charter.training.window:
        doubts.append("training.window would end rounds after other numbers of steps; run the trial without it")
    if not all(any(member.steps) for member in trial.members):
        doubts.append(
            "the script does not tell its steps, so step_seconds counts for a whole round, of any length; draw the "
            "batches from federation.batches"
        )
    return doubts
