"""Which of two values of a metric is better, as far as its name tells."""

import re
from collections.abc import Collection, Mapping
from typing import Literal

Mode = Literal["min", "max"]
OWN = "own_"
"""In simulations, the prefix of a metric of peers' own models on their own test data."""

_IN_CHARTERS: Mapping[Mode, str] = {
    "min": "loss|error|err|mse|rmse|mae|mape|nll|logloss|bce|perplexity|ppl|wer|cer|brier|ece",
    "max": "accuracy|acc|auc|auroc|auprc|ap|map|f1|dice|iou|miou|jaccard|precision|recall|sensitivity|specificity|r2|"
    "mcc|kappa|bleu|rouge|psnr|ssim",
}
"""Never change these words: a signed charter without `monitor_mode` takes its direction from them, in each release."""
_USUAL: Mapping[Mode, str] = {
    "min": rf"{_IN_CHARTERS['min']}|\w*(loss(es)?|errors?|entropy|perplexity|distances?|residuals?)\d*|"
    r"(err|mse|mae)\d+|ce|rmsle|smape|divergence|hausdorff|hd95|consensus|backdoor",
    "max": rf"{_IN_CHARTERS['max']}|\w*(accuracy|precision|recall|bleu|rouge)\w*|(acc|auc|map|ap|m?iou|dice)\d+|reward",
}
_ABOUT_A_METRIC = frozenset(("std", "stdev", "stderr", "sd", "sem", "ci", "threshold", "scale", "weight"))
"""With such a word, as in `dice_std`, a name does not mean the metric itself."""
_OF_A_METRIC = re.compile(r".(var|variance|spread|disparity|reduction|decrease|improvement)$", re.IGNORECASE)
"""Nor does one that ends so, as `accuracy_variance` and `error_reduction` do. `variance_loss` is a loss."""
_NORM = re.compile(r"norm[\W_]*(sq|sqr|squared|2|mean|avg|max)?$|grad\w*norm|norm\w*grad", re.IGNORECASE)
"""In `acc_norm` and `norm_score`, the word means normalized."""
_WHOLE_NAMES: Mapping[Mode, str] = {
    "min": "misclassification(rate)?|eer|crps|nrmse|msle|rmspe|wape|mase|medae|fid",
    "max": r"top(\d+|k)|cindex|concordance(index)?|(ndcg|mrr|hitrate|hits)(at)?(\d*|k)|dsc|rocauc|prauc|aucpr|aupr|"
    r"(pearson|spearman|kendall)(s?r|rho|tau|corr|corrcoef|correlation)?|correlation|f1|f2|fbeta|fmeasure|r2|"
    "rsquared|matthews(corrcoef|correlation)?|exactmatch|loglik(elihood)?|meteor|chrf|bacc|qwk",
}
"""These count only as a whole `plain_name`: `top1_confidence` has no direction."""
_AROUND_A_NAME = re.compile("val|valid|validation|eval|test|dev|train|mean|avg|macro|micro|weighted|binary")
_WITHOUT_CLASSES = frozenset(
    {"r2", "rsquared", "mse", "rmse", "nrmse", "msle", "rmsle", "mae", "medae", "mape", "smape", "rmspe", "wape"}
    | {"mase", "crps", "psnr", "ssim", "reward", "pearson", "pearsonr", "spearman", "spearmanr", "correlation"}
    | {"squared", "absolute", "abs", "relative", "reconstruction", "l1", "l2"}
)


def words_of(name: str) -> set[str]:
    """Return the words of a name such as `val/BinaryAUROC`, in lower case."""
    spaced = re.sub(r"(?<=[a-z0-9])(?=[A-Z])", " ", name)
    return set(re.findall(r"[a-z0-9]+", f"{name} {spaced}".lower()))


def plain_name(name: str) -> str:
    """Return a name without its stage, its separators and a final `score`: `val/C-Index` gives `cindex`."""
    words = re.findall(r"[a-z0-9]+", re.sub(r"(?<=[a-z0-9])(?=[A-Z])", " ", name).lower())
    return "".join(word for word in words if not _AROUND_A_NAME.fullmatch(word)).removesuffix("score")


def usual_mode(name: str, *, in_charter: bool = False) -> Mode | None:
    """Return whether a metric such as `val_loss` or `BinaryAUROC` is best when low or high; None if that is unknown.

    With `in_charter`, only those words count that members on all releases know.
    """
    words = words_of(name)
    if words & {"neg", "negative", "minus", "gap", "drop"} or name.startswith(("-", "1-")):
        return None
    if not in_charter and (words & _ABOUT_A_METRIC or _OF_A_METRIC.search(name)):
        return None
    if "loss" in words:  # as in dice_loss
        return "min"
    known = _IN_CHARTERS if in_charter else _USUAL
    modes = [mode for mode, pattern in known.items() if any(re.fullmatch(pattern, word) for word in words)]
    if not modes and not in_charter:
        if _NORM.search(name):
            return "min"
        modes = [mode for mode, pattern in _WHOLE_NAMES.items() if re.fullmatch(pattern, plain_name(name))]
    return modes[0] if len(modes) == 1 else None


def may_have_classes(metric: str) -> bool:
    """Return False if a metric's name shows that the model predicts amounts, or learns by reinforcement."""
    return not {*words_of(metric), plain_name(metric)} & _WITHOUT_CLASSES


def less_is_better(metric: str, declared: Collection[str] = ()) -> bool:
    """Return whether lower values of a metric are known to be better.

    Args:
        metric: its name. A prefix `peer_` or `own_` stands for the same metric of peers' own models.
        declared: the names for which a task says so, `Task.lower_is_better`.
    """
    name = metric.removeprefix("peer_")
    return name in declared or name.removeprefix(OWN) in declared or usual_mode(name) == "min"
