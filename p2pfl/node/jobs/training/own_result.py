"""Says how a job's model serves this member: against its best global model, the other members, and training alone.

Each comparison has a small file, because the trace loses its beginning. They never leave the member.
"""

import json
import math
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig, P2pflError
from p2pfl.core.gain import Gain, gain_of
from p2pfl.core.held_out_check import MUCH, HeldOutCheck, check_result, has_improved
from p2pfl.core.metric_kinds import modes_of
from p2pfl.core.metrics import Mode, usual_mode
from p2pfl.core.terms import TrainingTerms
from p2pfl.core.terms.shared import EXAMPLES
from p2pfl.core.text import printable
from p2pfl.core.trace import Evaluated
from p2pfl.node.disk.local_baseline import read_baseline
from p2pfl.node.disk.own_figures import OwnFigures, read_figures
from p2pfl.node.disk.run_files import BATCH_NORM_FOLDER, MODEL_FILE
from p2pfl.node.disk.script_notes import EvaluateTerms, read_note
from p2pfl.node.disk.shared_values import Values, final_evaluation
from p2pfl.node.disk.start_file import metadata_in
from p2pfl.node.disk.store import KEY_MODE, write_atomic

OVERCONFIDENT = 0.25
"""So much of the last loss is above the lowest one if a model gets a note on calibration. A guess."""
BEHIND_FILE = "behind.json"
FAR_SHARE = 0.5
SLIVER = 0.1
"""A member is far behind with twice the others' loss, unless the gap is this share of its initial loss. Guesses."""
_AFTER_FAR_AVERAGES = (
    "averages moved much farther than its own updates; compare the members' learning rates and preprocessing"
)
_AFTER_NO_GAIN = (
    "check the learning rate, or train longer; if the others' losses fell, check that this member's labels belong to "
    "its inputs"
)
_WHICH_STATISTICS = (
    "the comparison with training alone is for the statistics of batch norm that the script has evaluated, which are "
    "this member's own only if it has taken them"
)


class Remark(NamedTuple):
    """A line to show with the result."""

    text: str
    is_warning: bool


def modes_in(run: Path, training: TrainingTerms, names: Iterable[str]) -> dict[str, Mode]:
    """Return `modes_of` some metrics, with the directions that the run's script has given."""
    return modes_of(names, training.monitor, training.mode, declared_in(run))


def declared_in(run: Path) -> dict[str, Mode]:
    note = read_note(run, EvaluateTerms)
    return {} if note is None else note.better


def check_of(figures: OwnFigures) -> HeldOutCheck | None:
    """Return the check of the model with which a run has ended; None if that was not evaluated."""
    return check_result(
        figures.last,
        figures.best,
        figures.modes,
        untrained=figures.untrained,
        start=figures.start,
        origin=figures.origin,
        lowest=figures.lowest,
        is_clear=figures.is_clear,
        has_false_bias=figures.has_false_bias,
    )


def decline_text(check: HeldOutCheck, figures: OwnFigures) -> str:
    """Return the figures of a result, and of the better model that it was compared with."""
    gain = check.gain
    if check.beside != "best" or figures.best_rounds == 0:
        better = "the initial model"
    elif figures.best_rounds is None:
        better = "the best model of the earlier jobs"
    else:
        better = f"the model after round {figures.best_rounds}"
    metric = printable(gain.metric)
    return (
        f"the result has {metric} {gain.after:.4g} on this member's held-out data, and {better} had {gain.before:.4g}"
    )


def remark_on_result(run: Path, *, had_far_averages: bool) -> Remark | None:
    """Return what to say of a result that is not rejected; None if it has improved, or that is unknown.

    A ruined classifier guesses, and so does no worse than an untrained one. `had_far_averages`, whether averages went
    far beyond this member's own updates, tells it from one that has only learned little.
    """
    figures = read_figures(run)
    check = check_of(figures)
    if check is not None and check.is_rejected:
        return None
    untrained, last = figures.untrained, figures.last
    main = gain_of(untrained, last, figures.modes)
    if main is not None and not has_improved(untrained, last, figures.modes):
        change = f"this member's held-out {printable(main.metric)} went from {main.before:.4g} to {main.after:.4g}"
        advice = _AFTER_FAR_AVERAGES if had_far_averages else _AFTER_NO_GAIN
        return Remark(f"the model is little or no better than the initial one; {change}; {advice}", had_far_averages)
    if check is None:
        return None
    if check.gain.outcome == "loses" and check.beside == "best":
        return Remark(f"{decline_text(check, figures)}; p2pfl export --best writes that model", is_warning=False)
    loss = gain_of({"loss": figures.lowest_loss or math.nan}, last, {"loss": "min"})
    if "loss" not in check.metrics and loss is not None and loss.size < -OVERCONFIDENT:
        return Remark(
            f"this member's held-out loss rose from {loss.before:.4g} to {loss.after:.4g} while its "
            f"{printable(check.gain.metric)} held; the model is overconfident, so calibrate its probabilities",
            is_warning=False,
        )
    return None


def main_figure(run: Path, metrics: Mapping[str, float | None]) -> str:
    """Return the main one of a final model's metrics, as in `dice 0.7912`; empty if there is none."""
    names = (*read_figures(run).modes, *modes_of(metrics), *filter(usual_mode, metrics))
    name = next((name for name in names if metrics.get(name) is not None), None)
    return "" if name is None else f"{printable(name)} {metrics[name]:.4g}"


def note_standing(
    run: Path, charter: Charter, own: Evaluated, *, sent: Values, totals: Values, results: Mapping[str, float]
) -> None:
    """Keep a warning if this member is far behind in a shared evaluation, in case that model is the final one.

    Args:
        run: the run folder.
        charter: the job's.
        own: this member's metrics.
        sent: its part of the `totals`. So the others' mean follows; for any other metric, that of all stands in.
        totals: the sums over all members.
        results: the metrics over all members.
    """
    count = float(totals[EXAMPLES] - sent[EXAMPLES]) if EXAMPLES in totals and EXAMPLES in sent else 0
    means = [name for name, metric in charter.shared_metrics.items() if metric.is_mean and count > 0]
    others = {**results, **{name: float(totals[name] - sent[name]) / count for name in means}}
    mine = {name: float(sent[name] / sent[EXAMPLES]) for name in means} | own.metrics
    if count > 0:
        mine[EXAMPLES] = float(sent[EXAMPLES])
        others[EXAMPLES] = count
    gain = gain_of(others, mine, modes_in(run, charter.training, results))
    if gain is None or gain.outcome != "loses" or gain.size > -(MUCH.points if gain.full else FAR_SHARE):
        return
    # Near zero, twice the others' error is nothing beside what all have learned.
    initial = read_figures(run).initial.get(gain.metric) or 0
    if not gain.full and abs(gain.after - gain.before) < SLIVER * abs(initial):
        return
    whose = "at the others" if gain.metric in means else "over all members"
    text = (
        f"this member is far behind; its {printable(gain.metric)} is {gain.after:.4g}, against {gain.before:.4g} "
        f"{whose}; unless its cases are harder, compare its preprocessing and labels with theirs"
    )
    kept = _read(run / BEHIND_FILE) if charter.training.monitor else {}
    _write(run / BEHIND_FILE, kept | {str(own.rounds): text})


def comparisons(run: Path, rounds: int | None = None) -> list[Remark]:
    """Return how the final model does beside training alone, and beside the other members.

    With `rounds`, the result is empty unless the final model is the average after so many.
    """
    baseline = read_baseline(run)
    behind = _read(run / BEHIND_FILE)
    if baseline is None and not behind:
        return []
    final = None
    with suppress(P2pflError):  # The result itself says that its file is damaged.
        final = evaluation.rounds if (evaluation := final_evaluation(run)) else None
    if rounds not in (None, final) and str(rounds) != metadata_in(run / MODEL_FILE).get("best_rounds"):
        return []
    remarks = []
    if baseline is not None and baseline.gain is not None:
        remarks.append(Remark(gain_text(baseline.gain), is_warning=baseline.gain.outcome == "loses"))
        if (run / BATCH_NORM_FOLDER).exists():
            remarks.append(Remark(_WHICH_STATISTICS, is_warning=False))
    if str(final) in behind:
        remarks.append(Remark(behind[str(final)], is_warning=True))
    return remarks


def lacks_baseline(run: Path) -> bool:
    """Return whether `p2pfl run --alone` would give a comparison that the job does not have yet."""
    return bool(read_figures(run).modes) and read_baseline(run) is None


def gain_text(gain: Gain) -> str:
    """Return the line on what the job's model gains over training alone."""
    return f"with the job's model, this member {gain.text()}"


def _read(path: Path) -> dict[str, Any]:
    try:
        return dict(json.loads(path.read_bytes()))
    except OSError, ValueError, TypeError:
        return {}


def _write(path: Path, values: Mapping[str, Any]) -> None:
    with suppress(InvalidConfig):  # A remark is not worth ending the run.
        write_atomic(path, json.dumps(values).encode(), KEY_MODE)
