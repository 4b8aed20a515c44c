"""What a trial says of DP-SGD: its terms, its cost beside runs without noise and without DP, and its bias."""

import math
from collections.abc import Sequence

import numpy as np

from p2pfl.core.charter import Charter
from p2pfl.core.text import counted, printable
from p2pfl.script.comparison import Comparison
from p2pfl.trial.copies import MeanOutputs, Record

WITHOUT_NOISE = "without noise"
"""That federation's row. It samples and clips alike, because the script's learning rate suits clipped gradients."""
WITHOUT_NOISE_FOLDER = "without-noise"
WITHOUT_DP = "without DP"
"""The row of a centralized baseline with neither clipping nor noise."""
UNSTABLE = "Without clipping, the script has failed or learned less, so its learning rate hides the whole cost of DP."
CLEAR_SHARE, CLEAR_DEVIATIONS = 0.2, 0.1
"""A clear bias exceeds this share of the right mean, and so many standard deviations of the target. Guesses."""


def privacy_notes(charter: Charter, result: Comparison, federated: Sequence[Record], plain: Record | None) -> list[str]:
    """Return the lines on DP-SGD; none without it. `plain` is the baseline without DP, if one was started."""
    budget = charter.example_budget
    if budget is None:
        return []
    steps = sorted({count for record in federated for count in record.drawn_steps if count} or {budget.steps})
    fewest = f"{steps[0]} to " if len(steps) > 1 else ""
    baselines = ", also in local-only and centralized" if "local-only" in result.curves else ""
    terms = [
        f"DP-SGD at epsilon {budget.epsilon:g} and delta {budget.delta:g}{baselines}.",
        f"A round has {fewest}{counted(steps[-1], 'step')}. Each samples {budget.rate:.1%} of a member's data, "
        f"or about {charter.training.batch_size} rows if that is less.",
    ]
    if changes := _changes(result, WITHOUT_NOISE):
        terms.append(f"The noise has changed {changes}, compared with clipping only.")
        terms.append("That varies between runs, and shrinks if members have more rows.")
    if plain is not None and _is_unstable(plain, _pooled(federated)):
        terms.append(UNSTABLE)
    elif changes := _changes(result, WITHOUT_DP):
        terms.append(f"DP and federation together have changed {changes}.")
    return terms


def bias_warnings(charter: Charter, federated: Sequence[Record], plain: Record | None) -> list[str]:
    """Warn if the federated model's mean output is clearly off.

    A loss that fits the targets' mean needs no baseline, which may have diverged.
    """
    means = _pooled(federated)
    if means is None or charter.privacy is None or charter.privacy.examples is None:
        return []
    targets = np.array(means.targets)
    if means.fits_mean:
        right, source = targets, "for the targets"
    elif plain is not None and plain.means is not None and not _is_unstable(plain, means):
        # The copies have sampled other rows, whose targets have another mean.
        right, source = targets + plain.means.outputs - plain.means.targets, WITHOUT_DP
    else:
        return []
    deviations = np.sqrt(np.maximum(means.squared_targets - targets**2, 0))
    excess = abs(means.outputs - right) - np.maximum(CLEAR_SHARE * abs(right), CLEAR_DEVIATIONS * deviations)
    worst = int(np.where(deviations > 0, excess, -np.inf).argmax())
    if not excess[worst] > 0:
        return []
    which = f" for output {worst}" if len(targets) > 1 else ""
    if len(targets) <= 2 and means.targets == means.squared_targets:  # Two classes are clipped without a bias.
        cause = "clipped gradients are short, so the training may be unfinished: raise the learning rate"
    else:
        cause = (
            "clipping shortens the gradients of rare classes and large targets most: scale numeric targets to about 1 "
            f"by a constant, or try --set privacy.examples.clip={4 * charter.privacy.examples.clip:g}"
        )
    predicted = f"the federated model's mean prediction{which} is {means.outputs[worst]:.3g}"
    return [f"{predicted}, against {right[worst]:.3g} {source}; {cause}"]


def _changes(result: Comparison, row: str) -> str:
    if row not in result.curves:
        return ""
    changes = {metric: result.last("federated", metric) - result.last(row, metric) for metric in result.metrics}
    return ", ".join(f"{printable(name)} by {change:+.3g}" for name, change in changes.items() if math.isfinite(change))


def _pooled(records: Sequence[Record]) -> MeanOutputs | None:
    means = [record.means for record in records if record.means is not None]
    if len(means) < len(records) or len({len(each.outputs) for each in means}) != 1:
        return None
    outputs, targets, squares, loss, share = (np.mean(column, 0).tolist() for column in zip(*means, strict=True))
    return MeanOutputs(outputs, targets, squares, loss, fits_mean=share == 1)


def _is_unstable(plain: Record, federated: MeanOutputs | None) -> bool:
    if "leave" not in plain.gates:
        return True
    return plain.means is not None and federated is not None and not plain.means.loss <= 2 * abs(federated.loss)
