"""Turns the copies' records into a trial's result: mean curves, a `clip_norm`, and doubts about the comparison."""

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from p2pfl.core.algorithm_traits import Traits
from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.gain import Gain
from p2pfl.core.terms import TrainingTerms
from p2pfl.node.disk.mistakes_file import Mistake
from p2pfl.script.comparison import Comparison, Curve, local_only, monitor_doubts
from p2pfl.script.federated_metrics import own_metrics_in
from p2pfl.trial.copies import Record
from p2pfl.trial.gossip import Gossip
from p2pfl.trial.remedies import Advice
from p2pfl.trial.workload import Workload

CLIP_MARGIN = 2
"""The suggested `clip_norm` over the largest update of the trial. A guess."""
_EXTRAPOLATED = 2
"""Room for `spectral-diffusion`, which lengthens an update before it is clipped: by 1.5 to 1.7 in two small models."""
_FAIR_SHARE = 0.9
"""With this share of all peers' steps, centralized still counts as a fair baseline. A guess."""
NO_METRICS = (
    "no comparison: the script gives no metrics; give p2pfl.join or the callback evaluate=, a function of the model "
    'that returns a dict such as {"accuracy": 0.9}'
)
NOT_COMPARABLE = "the rows are not comparable"
SCRAMBLED = Mistake(
    "sequence-scrambled",
    "each peer got single values, drawn at random from a one-dimensional array of {count}, so their order is lost",
    "for text or a time series, pass shuffle=False to cut consecutive blocks; for independent examples, shuffle=True",
    caller="p2pfl.partition",
)
_TIMING = re.compile(r"time|second")
"""Such as `eval_runtime` of Hugging Face's trainer, which differs on equal data."""


@dataclass(frozen=True)
class Result(Comparison):
    """What a trial has measured.

    Attributes:
        curves: by mode, the mean over its copies. Without a comparison there is only `federated`.
        largest_update: the largest L2 norm of a peer's update in a round, before any clipping.
        notes: sentences for the user, by the label under which they are printed.
        is_clipping_safe: whether `clip_norm` goes into the job. Otherwise it might clip honest real members.
        clip_margin: `clip_norm` over `largest_update`.
        gossip: None if the peers averaged in groups.
        sites: with `--sites`, each site's own metrics.
        shared: in the row `federated`, the metrics over the examples of all peers; None if they share none.
        best_round: after how many rounds the global model was best by `training.monitor`.
        mistakes: the records behind those `warnings` that are about the script.
        fault: see `first_fault`.
        advice: on a large gap to the baseline.
        gains: with `--sites`, what each site gains over training alone, if that can be judged.
        own_statistics: the same with its own statistics of batch norm, for the sites that should keep these.
    """

    largest_update: float
    notes: Mapping[str, Sequence[str]]
    warnings: Sequence[str]
    is_clipping_safe: bool = True
    clip_margin: float = CLIP_MARGIN
    gossip: Gossip | None = None
    sites: Mapping[str, Comparison] = field(default_factory=dict)
    shared: Comparison | None = None
    best_round: int | None = None
    mistakes: Sequence[Mistake] = ()
    fault: Mistake | None = None
    advice: Sequence[Advice] = ()
    gains: Mapping[str, Gain] = field(default_factory=dict)
    own_statistics: Mapping[str, Gain] = field(default_factory=dict)
    workload: Workload | None = None

    @property
    def clip_norm(self) -> float | None:
        """A bound that would have clipped no update; None if the model has not changed."""
        return float(f"{self.clip_margin * self.largest_update:.2g}") or None

    def gain_lines(self) -> list[str]:
        """Return a line for each site, and how to get sharper ones."""
        lines = [f"{site} {gain.text()}" for site, gain in self.gains.items()]
        if any(gain.examples is None and gain.outcome == "unclear" for gain in self.gains.values()):
            lines.append('To tell smaller differences from chance, let evaluate= also return "examples".')
        return lines

    @property
    def objection(self) -> str:
        """Why this trial should not become a job; empty if it may."""
        if self.fault is not None:
            return self.fault.problem
        losing = [site for site, gain in self.gains.items() if gain.outcome == "loses"]
        return f"training alone is clearly better at {', '.join(losing)}" if losing else ""


def mean_curve(records: Sequence[Record]) -> Curve:
    """Return for each round the mean over the copies that have evaluated it."""
    evaluated = {rounds for record in records for rounds in record.curve}
    return {rounds: mean_of([record.curve.get(rounds, {}) for record in records]) for rounds in sorted(evaluated)}


def mean_of(points: Sequence[Mapping[str, float]]) -> dict[str, float]:
    """Return the means of the metrics that all points have. Empty points do not count."""
    points = [point for point in points if point]
    names = [name for name in next(iter(points), ()) if all(name in point for point in points)]
    return {name: sum(point[name] for point in points) / len(points) for name in names}


def finishers(federated: Sequence[Record]) -> list[int]:
    """Return the peers whose last models are the trial's result. The first one's is saved.

    These are the peers that agree on their model, and have evaluated it. Without any, one peer stands for itself.
    """
    everyone = range(len(federated))
    evaluated = [index for index in everyone if federated[index].last_metrics] or list(everyone)
    agreeing = [index for index in evaluated if (end := federated[index].finished) is not None and end.agreed]
    return agreeing or evaluated[:1]


def federated_curve(federated: Sequence[Record], rounds: int) -> Curve:
    """Return the mean curve of a training of so many rounds. It ends with the last model, whoever was late."""
    last = [federated[index] for index in finishers(federated)]
    end = min(last[0].finished.round, rounds) if last[0].finished else rounds  # Early stopping ends it sooner.
    curve = {each: metrics for each, metrics in mean_curve(federated).items() if each < end}
    return curve | {end: mean_of([record.last_metrics for record in last])}


def kept_metrics(records: Sequence[Record]) -> dict[str, float]:
    """Return the mean metrics of the models with which baselines have ended."""
    return mean_of([record.curve[record.best_round or max(record.curve)] for record in records])


def site_rows(local: Record | None, run: Path, training: TrainingTerms) -> Comparison:
    """Return a site's baseline, if it has one, beside the metrics in its peer's run folder."""
    federated = own_metrics_in(run, training) or Comparison({"federated": {training.rounds: {}}})
    return federated if local is None else local_only(local.curve, local.best_round).beside(federated)


def length_notes(lengths: Mapping[str, str], *, by_site: bool) -> list[str]:
    """Return how long the peers' rounds were. Sites differ in size, so equal steps make unequal epochs."""
    known = {name: length for name, length in lengths.items() if length}
    notes = [f"At {name}, {length}." for name, length in known.items()]
    if not by_site:
        del notes[1:]
    if notes:
        notes.append("To change that, add --set training.local_steps=N.")
    return notes


def clip_margin(traits: Traits) -> float:
    """Return the suggested `clip_norm` over the largest update that the script itself has made."""
    return CLIP_MARGIN * (_EXTRAPOLATED if traits.extrapolates and not traits.starts_ahead else 1)


def is_clipping_safe(charter: Charter, federated: Sequence[Record], curve: Curve) -> bool:
    """Return whether a job can take the trial's bound, because honest real members will stay below it.

    Updates from whole epochs or from DP-SGD depend on a member's number of rows. A model that had little to learn
    made only small updates.
    """
    if charter.training.clip_norm or charter.is_private_script or not charter.training.traits.can_clip:
        return False
    if {steps for record in federated for steps in record.drawn_steps} != {charter.training.local_steps}:
        return False
    first = curve.get(0, {}).get("loss")
    last = curve[max(curve)].get("loss")
    if first is None or last is None:
        return False
    return 0 <= last <= first / 2 < math.inf and first > 0


def mistakes_of(record: Record) -> list[Mistake]:
    """Return the mistakes of a copy that has ended. Only then is it known that an array has remained alone."""
    scrambled = [SCRAMBLED.format(count=count) for count, is_sequence in record.is_sequence.items() if is_sequence]
    return [*scrambled[:1], *(each for each in record.mistakes if each.outcome != "stopped")]


def first_fault(records: Mapping[str, Record]) -> Mistake | None:
    """Return why a peer's script would fail at the end of a real job, with the names of all where it would."""
    stops = ((name, each) for name, record in records.items() for each in record.mistakes if each.outcome == "stopped")
    faults = dict(stops)
    if not faults:
        return None
    first, fault = next(iter(faults.items()))
    where = f"the script would fail at {', '.join(faults)}" + (f"; at {first}" if len(faults) > 1 else "")
    return replace(fault, problem=f"{where}: {fault.problem}")


def each_once(of_peers: Mapping[str, Sequence[str]]) -> list[str]:
    """Return the peers' lines without repetitions. One that not all peers have begins with their names."""
    names: dict[str, list[str]] = {}
    for name, lines in of_peers.items():
        for line in dict.fromkeys(lines):
            names.setdefault(line, []).append(name)
    return [line if len(who) == len(of_peers) else f"{', '.join(who)}: {line}" for line, who in names.items()]


def why_no_comparison(centralized: Record) -> list[str]:
    """Return what the script lacks for baselines, after its first round."""
    reasons = []
    if not centralized.splits and centralized.partition_id_by == "script":
        reasons.append(
            "no comparison: node_config gives all peers the same partition-id, and so the same data; leave out "
            "partition-id and num-partitions, which the trial then sets for each peer"
        )
    elif not centralized.splits and centralized.partition_id_by is None:
        reasons.append(
            "no comparison: the script never calls p2pfl.partition, so all peers train on the same data, whatever "
            "--alpha is; train on p2pfl.partition(dataset)"
        )
    if not any(centralized.curve.values()):
        reasons.append(NO_METRICS)
    return reasons


def site_doubts(local: Mapping[str, Record], monitor: str | None) -> list[str]:
    """Return why the sites' baselines, which are given by name, allow no comparison."""
    return each_once(
        {
            site: monitor_doubts(record.curve, monitor) if any(record.curve.values()) else [NO_METRICS]
            for site, record in local.items()
        }
    )


def doubts(centralized: Record, local: Sequence[Record], *, is_private: bool = False) -> list[str]:
    """Return the reasons why the baselines may not be comparable. Under DP-SGD, centralized has larger batches."""
    reasons = []
    # With its own statistics, each baseline scales even the same test data in its own way.
    initial = {} if centralized.statistics else centralized.curve[0]
    splitter = "p2pfl.partition" if centralized.splits else "the app takes its partition"
    for name, value in initial.items():
        values = [record.curve[0].get(name, value) for record in local]
        others = [each for each in values if not math.isclose(each, value, rel_tol=1e-4, abs_tol=1e-7)]
        if others and math.isfinite(value) and not _TIMING.search(name):
            reasons.append(
                f"{NOT_COMPARABLE}: the same initial model has {name} {value:.5g} in one copy and "
                f"{others[0]:.5g} in another, so they evaluate on different data; split off the test data before "
                f"{splitter}, with a fixed seed"
            )
            break
    if not is_private and (steps := missing_steps(centralized, local)):
        reasons.append(
            f"centralized made only {steps} that the peers made together, so with equal batches it saw fewer examples; "
            "for a fair baseline, train by epochs, or let only federation.batches limit the steps"
        )
    whole = {split.examples for split in centralized.splits}
    if any(split.examples not in whole for record in local for split in record.splits):
        reasons.append(
            f"{NOT_COMPARABLE}: p2pfl.partition got a peer's part again, so the peers together had fewer "
            "examples than centralized; call it once, on all training data"
        )
    return reasons


def missing_steps(centralized: Record, local: Sequence[Record]) -> str:
    """Return a text such as `32 of 90 steps` if centralized has made clearly fewer than all peers; else nothing."""
    together = sum(record.steps for record in local)
    rows = sum(record.steps * (record.batch_rows or math.inf) for record in local)
    if centralized.steps * (centralized.batch_rows or 0) >= _FAIR_SHARE * rows:  # as when a batch has all rows
        return ""
    partial_batches = (len(local) - 1) * centralized.rounds  # Each peer's epoch may end with one.
    is_like_one_peer = any(centralized.steps <= record.steps for record in local)
    if centralized.steps and (is_like_one_peer or centralized.steps + partial_batches < _FAIR_SHARE * together):
        return f"{centralized.steps} of {together} steps"
    return ""


def weighting_notes(federated: Sequence[Record]) -> list[str]:
    """Say so if a trial with `--weighted` had nothing to weight. Partitions differ by one example at most."""
    counts = [record.examples or 0 for record in federated]
    if max(counts) - min(counts) > 1:
        return []
    return [
        f"--weighted made no difference here, because each peer has about {max(counts)} examples.",
        "A larger member may do better alone than local-only shows. To see that, use --sites.",
    ]


def start_warnings(first: Record, federated: Record, name: str = "centralized") -> list[str]:
    """Warn if the initial weights, which are those of the first copy, `name`, may depend on its data."""
    one, other = first.start, federated.start
    alike = [key for key, shape in one.shapes.items() if other.shapes.get(key) == shape]  # Others are personal.
    differing = [key for key in alike if one.checksums[key] != other.checksums[key]]
    # A split or a personal table has drawn by the size of its data. If no matrix differs, it came after the layers.
    untrained = set(one.untrained).intersection(other.untrained, differing)
    if one.generator != other.generator and any(len(one.shapes[key]) > 1 for key in untrained):
        differing = [key for key in differing if key not in untrained]
    if not differing:
        return []
    return [
        f"the model's {differing[0]} differs between copies before p2pfl.join, and all began with the {name} "
        "copy's. If it comes from the data, the peers had a head start, and propose --like shows it to all members; "
        "before join, do not train, fit statistics or load an earlier run's checkpoint, and seed the initialization"
    ]


def verify_same_data(first: Record, other: Record) -> None:
    """Raise `InvalidConfig` if two copies have partitioned different datasets, so that their parts would overlap."""
    if first.splits and other.splits and first.splits[0] != other.splits[0]:
        raise InvalidConfig(
            "p2pfl.partition got other examples, or another order, in two copies of the script, so their parts would "
            "overlap; give a fixed seed to whatever splits or shuffles the data before it"
        )
