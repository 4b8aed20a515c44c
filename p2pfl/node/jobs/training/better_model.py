"""Finds the model that a member should use in place of a result that its held-out data rejects. No torch."""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from p2pfl.core.charter import Charter
from p2pfl.core.held_out_check import HeldOutCheck, Metrics, check_result, is_as_good
from p2pfl.core.terms.shared import EXAMPLES
from p2pfl.core.text import printable
from p2pfl.node.disk.model_comparison import PERSONALIZED, read_comparison
from p2pfl.node.disk.own_figures import OwnFigures, read_figures
from p2pfl.node.disk.run_files import FINETUNED_FILE, own_best_file
from p2pfl.node.disk.start_file import metadata_in

Which = Literal["best", "personalized", "replaced"]
"""A personalized model is `replaced` if `--finetuned` now names a fine-tuned network."""
AFTER_CUT_OFF = "cut_off"
"""A key in the metadata of a best model that has followed a weight's cut at `averaging.clip`. It has the error."""
NO_BETTER_ROUND = "no round has improved on the untrained model"
_ADVICE: dict[Which, str] = {
    "best": "p2pfl export --best writes the best model, which has {metric} {value:.4g}",
    "personalized": "--finetuned takes your personalized model, which has {metric} {value:.4g}",
    "replaced": "after p2pfl finetune, --finetuned takes your personalized model, which has {metric} {value:.4g}",
}
_METRIC_OF_SCORE = {"R²": "r2", "AUC": "auc", "accuracy": "accuracy"}
"""For a `Comparison.metric`, the task's name."""


@dataclass(frozen=True)
class BetterModel:
    """The model that did best on a member's held-out rows, with its `value` of a `metric` there."""

    which: Which
    metric: str
    value: float

    @property
    def advice(self) -> str:
        return _ADVICE[self.which].format(metric=printable(self.metric), value=self.value)


def better_model(run: Path, charter: Charter, metric: str) -> BetterModel | None:
    """Return None if the member has only untrained or rejected models. `metric` is the one that rejects the result."""
    figures = read_figures(run)
    has_best = has_trained_best(run / own_best_file(charter.training.monitor), charter)
    best = figures.best if has_best else {}
    own = personalized_metrics(run)
    if (check := check_other(figures, own)) and not check.is_rejected and is_as_good(own, best, figures.modes):
        which: Which = "replaced" if (run / FINETUNED_FILE).exists() else "personalized"
        return BetterModel(which, check.gain.metric, check.gain.after)
    name = next((name for name in (metric, *figures.modes) if name in best), None)
    return None if name is None else BetterModel("best", name, best[name])


def personalized_metrics(run: Path) -> Metrics:
    """Return the held-out figures of a table's personalized model; nothing if it has none."""
    comparison = read_comparison(run)
    if comparison is None or (score := comparison.scores[PERSONALIZED]) is None:
        return {}
    return {_METRIC_OF_SCORE[comparison.metric]: score, EXAMPLES: comparison.rows}


def check_other(figures: OwnFigures, metrics: Metrics) -> HeldOutCheck | None:
    """Check another model of the member beside the models with which the result was compared."""
    return check_result(
        metrics,
        figures.best,
        figures.modes,
        untrained=figures.untrained,
        start=figures.start,
        origin=figures.origin,
        lowest=figures.lowest,
    )


def has_trained_best(path: Path, charter: Charter) -> bool:
    """Return whether this file of a run folder has a best model, and that is neither untrained nor cut off."""
    about = metadata_in(path)
    return bool(about) and AFTER_CUT_OFF not in about and not is_untrained(about, read_figures(path.parent), charter)


def is_untrained(about: Mapping[str, str], figures: OwnFigures, charter: Charter) -> bool:
    """Return whether a stored best model, of which this is the metadata, has had no training in any job."""
    if figures.continues or charter.continues is not None or about["charter"] != charter.hash().hex():
        return bool(figures.origin) and json.loads(about.get("metrics", "{}")) == figures.origin
    # A table's first rounds only average the statistics of its columns.
    return int(about["rounds"]) <= charter.task.all_member_rounds
