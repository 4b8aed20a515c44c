"""What kind of figure a held-out metric is: whether it can judge a model, how it ranks, and how a drop is measured."""

import math
from collections.abc import Collection, Iterable, Mapping
from typing import Literal, NamedTuple

from p2pfl.core.metrics import Mode, may_have_classes, plain_name, usual_mode, words_of
from p2pfl.core.terms.shared import EXAMPLES

_OF_TRAINING_SET = frozenset(("train", "training", "trn"))
_ONE_SIDED = frozenset(("precision", "recall", "sensitivity", "specificity", "ece", "calibration", "class"))
"""An untrained model can be perfect by these, as when it calls every example positive."""
_BOTH_SIDES = frozenset(("average", "avg", "macro", "mean", "multi", "at"))
_MAY_RISE = frozenset(
    {"norm", "kl", "kld", "reg", "regularization", "penalty", "aux", "vq", "commitment", "consensus", "divergence"}
    | {"d", "g", "gan", "adv", "adversarial", "disc", "discriminator", "gen", "generator"}
)
"""Good training can raise these, such as the KL term of a VAE. So their names give no direction."""
_WITHOUT_THRESHOLD = frozenset(
    {"auc", "auroc", "rocauc", "auprc", "prauc", "aucpr", "aupr", "ap", "map", "averageprecision", "brier"}
    | {"cindex", "concordance", "concordanceindex", "ndcg", "mrr", "pearson", "pearsonr", "spearman", "spearmanr"}
    | {"correlation", "r2", "rsquared", "psnr", "ssim", "reward", "loglikelihood", "loglik"}
)
_RATES_OF_ERRORS = frozenset(("rate", "wer", "cer", "eer", "brier", "ece", "misclassification", "top", "top1", "top5"))
_LOSSES = ("loss", "entropy", "perplexity")
_LIKELIHOODS = frozenset(("nll", "likelihood", "loglikelihood", "loglik"))
_LONGEST_TRANSCRIPT = 10
"""An untrained model can insert words, for a word error rate above 1. One above this is in percent. A guess."""


class Scale(NamedTuple):
    """How a difference in a metric is measured.

    Attributes:
        kind: a `rate` and `r2` differ by points, an `error` by a ratio, and `decibels` stand for a squared error.
            A `signed` figure can be negative, and has no ratios.
        unit: of a rate, the value of 100 points. Of a signed figure, the least spread among examples: a
            log-likelihood varies by about 1, however near to 0 its mean is.
    """

    kind: Literal["rate", "r2", "error", "decibels", "signed"]
    unit: float = 0


def modes_of(
    names: Iterable[str], monitor: str | None = None, mode: Mode | None = None, better: Mapping[str, Mode] | None = None
) -> dict[str, Mode]:
    """Return the directions of the metrics that can judge a model, in an order that does not depend on that of `names`.

    The monitored one comes first, then scores without a threshold, other scores, errors and losses, each by name.

    Args:
        names: those of all metrics.
        monitor: the job's `training.monitor`.
        mode: its direction.
        better: the directions that a script or task has declared. They go before all others.
    """
    modes: dict[str, Mode] = {}
    for name in names:
        known = (better or {}).get(name) or (mode if name == monitor else _mode_by_name(name))
        if known and (name == monitor or can_judge(name)):
            modes[name] = known

    def rank(name: str) -> tuple[object, ...]:
        is_score = modes[name] == "max" or _is_rate_of_errors(name)
        return name != monitor, has_threshold(name), not is_score, is_loss(name), plain_name(name) != "loss", name

    return {name: modes[name] for name in sorted(modes, key=rank)}


def can_judge(name: str) -> bool:
    """Return False if a metric says nothing of a model's quality, whatever its direction is."""
    words = words_of(name)
    is_one_sided = bool(words & _ONE_SIDED) and not (words & _BOTH_SIDES or "@" in name or is_loss(name))
    return name != EXAMPLES and not is_one_sided and not is_of_training_set(name)


def is_of_training_set(name: str) -> bool:
    return bool(words_of(name) & _OF_TRAINING_SET)


def _mode_by_name(name: str) -> Mode | None:
    mode = usual_mode(name)
    words = words_of(name)
    is_doubtful = words & _MAY_RISE or plain_name(name) in ("entropy", "policyentropy", "distance")
    return None if mode == "min" and is_doubtful else mode


def has_threshold(name: str) -> bool:
    """Return False for a score that is known to need no decision threshold, as an AUC does."""
    words = words_of(name)
    stems = {plain_name(name), *words, *(word.rstrip("0123456789") for word in words)}
    return is_loss(name) or not (stems & _WITHOUT_THRESHOLD or {"average", "precision"} <= words)


def is_loss(name: str) -> bool:
    words = words_of(name)
    return bool(words & {"nll", "bce", "ce", "ppl"}) or any(part in word for word in words for part in _LOSSES)


def _is_rate_of_errors(name: str) -> bool:
    return bool(words_of(name) & _RATES_OF_ERRORS) and not is_loss(name)


def scales_of(
    name: str, mode: Mode, references: Collection[float], value: float, lowest: float = math.inf
) -> tuple[Scale, ...]:
    """Return the scale of a metric. An error between 0 and 1 may be a share of wrong answers, and so has two.

    Args:
        name: the metric's name.
        mode: its direction.
        references: its values for the models to compare with.
        value: that for the model that is judged. A ruined model may leave the usual range, which changes no scale.
        lowest: the least value that it has had for any model.
    """
    known = [each for each in references if math.isfinite(each)] or [value]
    if mode == "max":
        return (_scale_of_score(name, min(known), max(*known, value)),)
    return _scales_of_error(name, min(*known, value, lowest), max(known))


def _scale_of_score(name: str, least: float, most: float) -> Scale:
    words = words_of(name)
    if words & _LIKELIHOODS:
        return Scale("signed", 1)
    if "psnr" in words:
        return Scale("decibels")
    if ("r2" in words or plain_name(name) in ("r2", "rsquared")) and most <= 1:
        return Scale("r2")
    if usual_mode(name) != "max":
        return Scale("rate", 1) if least >= 0 and most <= 1 else Scale("signed")
    full = 1 if most <= 1 else 100
    return Scale("rate", full) if "reward" not in words and -full <= least <= most <= full else Scale("signed")


def _scales_of_error(name: str, least: float, most: float) -> tuple[Scale, ...]:
    words = words_of(name)
    if is_loss(name):
        return (Scale("signed", 1) if least <= 0 or words & _LIKELIHOODS else Scale("error"),)
    if _is_rate_of_errors(name) and least >= 0:
        has_insertions = bool(words & {"wer", "cer"}) and least <= 1 and most <= _LONGEST_TRANSCRIPT
        return (Scale("rate", 1 if most <= 1 or has_insertions else 100),)
    may_be_rate = least >= 0 and most <= 1 and may_have_classes(name)
    if least <= 0:
        return (Scale("rate", 1) if may_be_rate else Scale("signed"),)
    return (Scale("error"), Scale("rate", 1)) if may_be_rate else (Scale("error"),)
