"""Says by which metrics a training's result was checked, and what to do if by none. No torch.

All of it depends on this member's rows, and so never leaves the member.
"""

import json
import math
from collections.abc import Collection
from dataclasses import dataclass, replace
from pathlib import Path

from p2pfl.core.metric_kinds import can_judge, is_of_training_set, modes_of
from p2pfl.core.terms.shared import EXAMPLES
from p2pfl.core.text import printable
from p2pfl.node.disk.mistakes_file import Mistake
from p2pfl.node.disk.own_figures import OwnFigures, read_figures
from p2pfl.node.disk.script_notes import EvaluateTerms, LateMetrics, read_note
from p2pfl.node.jobs.training.own_result import check_of

UNCHECKED = "unchecked-result"
_NO_DIRECTION = Mistake(
    UNCHECKED,
    "evaluate= returns only {names}, and p2pfl does not know which values are better, so a ruined result would pass",
    'give p2pfl.join or the callback better={better}, or "min" if lower is better',
)
_NO_METRIC = Mistake(
    UNCHECKED,
    "evaluate= returns only {names}, by which no model can be judged, so a ruined result would pass",
    "let it also return a loss, or a score such as accuracy or auc, on held-out rows",
)
_NO_FIGURE = Mistake(
    UNCHECKED,
    "evaluate= has given no usable figure for the result, so a ruined one would pass",
    "check that this member has held-out rows of each class and that evaluate= returns its metrics, and train again",
)
MAX_SHOWN = 12


@dataclass(frozen=True)
class CheckScope:
    """What the held-out check of a result has covered.

    Attributes:
        checked_by: the metrics that could have rejected the result, the main one first.
        left_out: all others that were measured, if only for a model of reference.
        without_direction: those of `left_out` that a script's `better=` could add.
        why_not: why nothing was checked; else empty.
        is_beside_initial: whether the result was compared with no other model, as on a graph without global ones.
    """

    checked_by: tuple[str, ...] = ()
    left_out: tuple[str, ...] = ()
    without_direction: tuple[str, ...] = ()
    why_not: str = ""
    is_beside_initial: bool = False

    @property
    def line(self) -> str:
        """The line with which a trial and a job end."""
        if self.why_not:
            parts = [f"the result was not checked, because {self.why_not}"]
        else:
            parts = [f"the result was checked by {_listed(self.checked_by)}"]
        if others := [name for name in self.left_out if name not in self.without_direction]:
            parts.append(f"left out: {_listed(others)}")
        if self.without_direction:
            parts.append(f"left out until better= gives a direction: {_listed(self.without_direction)}")
        if self.is_beside_initial:
            parts.append("it was compared only with the initial model")
        return "; ".join(parts)

    def to_json(self) -> dict[str, object]:
        return {"checked_by": list(self.checked_by), "left_out": list(self.left_out), "line": self.line}


def scope_of(run: Path, *, is_evaluation: bool = False) -> CheckScope:
    """Return what was checked of the result that a finished training has left in `run`."""
    if is_evaluation:
        return CheckScope(why_not="the job has no rounds")
    figures = read_figures(run)
    check = check_of(figures)
    checked_by = () if check is None else check.metrics
    measured = {*figures.last, *figures.best, *figures.initial} if _is_evaluated(run, figures) else set()
    left_out = tuple(sorted(measured - {*checked_by, EXAMPLES}))
    is_open = read_note(run, EvaluateTerms) is not None and bool(figures.initial or figures.best)
    unknown = figures.last.keys() - figures.modes.keys()
    without_direction = tuple(name for name in left_out if is_open and name in unknown and can_judge(name))
    if not checked_by:
        return CheckScope(checked_by, left_out, without_direction, _why_not(run, figures))
    is_beside_initial = not figures.best or figures.best_rounds == 0
    return CheckScope(checked_by, left_out, without_direction, is_beside_initial=is_beside_initial)


def _why_not(run: Path, figures: OwnFigures) -> str:
    note = read_note(run, EvaluateTerms)
    if note is not None and note.source == "none":
        return "the script has no evaluate="
    if not _is_evaluated(run, figures):
        return "this member has not evaluated it"
    if not (figures.initial or figures.best) and _finite(figures):
        return "this member has evaluated no earlier model"
    if _names(figures) and not figures.modes:
        return "no metric can reject it"
    return "no metric has a usable figure"


def unchecked_fault(run: Path) -> Mistake | None:
    """Return why the result has no check, if the run's script expects one, and has evaluated the result."""
    note = read_note(run, EvaluateTerms)
    figures = read_figures(run)
    if note is None or note.source != "script" or not _is_evaluated(run, figures):
        return None
    modes = figures.modes or modes_of(figures.last, better=note.better)  # Its script may have missed all rounds.
    held_out = {name for name in modes if not is_of_training_set(name)}  # The job may monitor any.
    if _names(figures) and not held_out:
        mistake = nothing_can_reject(_names(figures))
        return replace(mistake, advice=f"{mistake.advice}; then train again")  # No best model was kept.
    return None if held_out & _finite(figures) else _NO_FIGURE


def needs_evaluation(run: Path) -> bool:
    """Return whether the check of a finished training only waits for a script to evaluate the result."""
    note = read_note(run, EvaluateTerms)
    figures = read_figures(run)
    return not figures.last and (bool(figures.modes) or (note is not None and note.source == "script"))


def nothing_can_reject(names: Collection[str], numbers: Collection[str] | None = None) -> Mistake:
    """Return the mistake of an `evaluate=` with these metrics. Only single `numbers` can get a direction."""
    candidates = sorted(filter(can_judge, names if numbers is None else numbers))
    listed = _listed(sorted(names))
    if not candidates:
        return _NO_METRIC.format(names=listed)
    return _NO_DIRECTION.format(names=listed, better=printable(json.dumps({candidates[0]: "max"}, ensure_ascii=False)))


def _is_evaluated(run: Path, figures: OwnFigures) -> bool:
    return bool(figures.last) or read_note(run, LateMetrics) is not None


def _names(figures: OwnFigures) -> set[str]:
    return figures.last.keys() - {EXAMPLES}


def _finite(figures: OwnFigures) -> set[str]:
    has_examples = figures.last.get(EXAMPLES) != 0
    return {name for name in _names(figures) if has_examples and math.isfinite(figures.last[name])}


def _listed(names: Collection[str]) -> str:
    shown = ", ".join(map(printable, list(names)[:MAX_SHOWN]))
    return shown if len(names) <= MAX_SHOWN else f"{shown} and {len(names) - MAX_SHOWN} more"
