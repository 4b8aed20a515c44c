"""What `p2pfl run --alone` ends with: whether the script fits the job, and its baseline beside the federated model."""

import json
import math
import os
import statistics
from dataclasses import dataclass, field
from pathlib import Path

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.metric_kinds import modes_of
from p2pfl.core.terms.shared import EXAMPLES
from p2pfl.core.text import counted, printable
from p2pfl.node.disk.local_baseline import LocalBaseline, write_baseline
from p2pfl.node.disk.store import write_atomic
from p2pfl.node.disk.trial_files import RESULT_FILE
from p2pfl.node.jobs.training.own_result import gain_text
from p2pfl.node.jobs.training.script.messages import Evaluated
from p2pfl.script.comparison import ALL_SITES, Comparison, Curve, local_only, monitor_doubts, table_of
from p2pfl.script.federated_metrics import best_round_in, best_round_notes, own_metrics_in, shared_metrics_in
from p2pfl.script.links.alone.plan import Plan
from p2pfl.script.own_results import has_own_lists
from p2pfl.script.units import Unit, metric_with_unit, other_unit_text


@dataclass
class Measured:
    """What a local run has shown. `seconds` is the time of each round with its evaluation, by number from 1."""

    curve: Curve = field(default_factory=dict)
    seconds: dict[int, float] = field(default_factory=dict)
    step_seconds: list[float] = field(default_factory=list)
    best_round: int | None = None
    warnings: set[str] = field(default_factory=set)

    def note_evaluation(self, rounds: int, answer: Evaluated, seconds: float) -> None:
        self.curve[rounds] = answer.metrics
        self.seconds[rounds] = self.seconds.get(rounds, 0.0) + seconds


def report(folder: Path, plan: Plan, measured: Measured) -> list[str]:
    """Write the figures into the folder, and return the lines for the user."""
    training = plan.terms.charter.training
    run = Path(plan.run)
    own = local_only(measured.curve, measured.best_round)
    shared = gain = None
    notes = []
    if training.rounds == 0:
        own = Comparison({"job's model": measured.curve})
    elif plan.rounds < training.rounds:
        notes.append(f"that was {plan.rounds} of {training.rounds} rounds; for the baseline, leave --rounds out")
    elif not own.metrics:
        notes.append("there is no baseline, because the script gives no metrics; give p2pfl.join evaluate=")
    elif (federated := own_metrics_in(run, training)) is None:
        notes.append("the job has no result here yet; once it has, this command prints that beside the baseline")
    else:
        own = own.beside(federated)
        if other_data := _other_data(own) or _other_unit(own, plan.terms.charter):
            notes.append(other_data)
        else:
            gain = own.gain(training)
            notes.extend(_keep(run, LocalBaseline(measured.curve, gain)))
        shared = shared_metrics_in(run, plan.terms.charter)
        if (best_round := best_round_in(run, training)) is not None:
            notes.extend(best_round_notes(training, best_round))
    parts = {plan.member: own} if shared is None else {plan.member: own, ALL_SITES: shared}
    warnings = [*sorted(measured.warnings), *_time_warnings(plan, measured)]
    warnings += monitor_doubts(measured.curve, training.monitor)
    timed = measured.step_seconds[1:] or measured.step_seconds  # The first round also warms up.
    step_seconds = statistics.median(timed) if timed else None
    values = {
        "format": 1,
        "metrics": own.to_json(),
        "verdict": None if gain is None else gain.to_json(),
        "shared": None if shared is None else shared.to_json()["federated"],
        "means": [] if shared is None else shared.means,
        "round_seconds": max(measured.seconds.values()),
        "step_seconds": step_seconds,
        "warnings": warnings,
    }
    write_atomic(folder / RESULT_FILE, json.dumps(values, indent=1, allow_nan=False).encode())
    return [
        "",
        *table_of(parts),
        "",
        *(f"warning: {warning}" for warning in warnings),
        *notes,
        _fit_line(plan),
        f"a round took up to {max(measured.seconds.values()):.1f} s, and the others wait {_awaited(plan):g} s",
        *([] if step_seconds is None else [f"step_seconds is {step_seconds:.3g} here, for p2pfl compare --sites"]),
        f"nothing was sent; the figures and federation.output are in {os.path.relpath(folder)}",
    ]


def _other_data(own: Comparison) -> str:
    """Return a warning if the baseline has another number of validation examples than the job had."""
    alone, job = (own.final(row).get(EXAMPLES) for row in ("local-only", "federated"))
    if alone is None or job is None or alone == job:
        return ""
    return (
        f"warning: this run has validated on {alone:.0f} examples, and the job on {job:.0f}, so they are not compared; "
        "give the script the data and the arguments that it had in the job"
    )


def _other_unit(own: Comparison, charter: Charter) -> str:
    """Return a warning if own totals have changed the initial model's error, as when they scale the target."""
    modes = modes_of(own.metrics, charter.training.monitor, charter.training.mode, own.better)
    if not charter.shared_statistics or not (metric := metric_with_unit(own.final("local-only"), modes)):
        return ""
    alone, job = (Unit(metric, own.series(row, metric).get(0, math.nan)) for row in ("local-only", "federated"))
    return "" if alone.equals(job) else f"warning: {other_unit_text(printable(metric))}"


def _keep(run: Path, baseline: LocalBaseline) -> list[str]:
    """Leave the baseline with the job, and return its verdict."""
    lines = [] if baseline.gain is None else [gain_text(baseline.gain)]
    try:
        write_baseline(run, baseline)
    except InvalidConfig as error:
        return [*lines, f"warning: the job cannot keep this comparison: {error}"]
    return lines


def _fit_line(plan: Plan) -> str:
    if has_own_lists():
        return "the baseline has this site's own classes and categories; to check it against the job's, add --rounds 1"
    charter = plan.terms.charter
    checked = {"tensor": plan.terms.shapes, "statistic": charter.shared_statistics, "metric": charter.shared_metrics}
    checked |= {"hashed tensor": plan.terms.base}
    return "as the job lists them: " + ", ".join(counted(len(names), what) for what, names in checked.items() if names)


def _awaited(plan: Plan) -> float:
    deadlines = plan.terms.charter.deadlines
    return deadlines.training or deadlines.round


def _time_warnings(plan: Plan, measured: Measured) -> list[str]:
    longest = max(measured.seconds.values())
    if longest <= _awaited(plan):
        return []
    return [
        "a round takes longer than the others wait, so faster members would go on without this one; have the job "
        f"proposed with --set deadlines.training={math.ceil(2 * longest)}, or with fewer local steps"
    ]
