"""Makes a trainer's own validation the default `evaluate` of its callback."""

import re
from collections.abc import Callable, Mapping
from numbers import Real
from typing import Any

from torch import Tensor

from p2pfl.script.model.weights import DefaultEvaluate, Evaluate
from p2pfl.script.sharing.metric_kinds import Additive, CountedExamples, Local
from p2pfl.script.warning import Mistake, warn

_STAGE = re.compile(r"^(val|valid|validation|eval)[_/ .-]|[_/](val|valid|validation)$", re.IGNORECASE)


def plain_metrics(logged: Mapping[str, Any]) -> dict[str, Any]:
    """Return the metrics, named without their stage: `val_loss` becomes `loss`, which early stopping needs."""
    metrics = {}
    for name, value in logged.items():
        is_number = isinstance(value, Real) or (isinstance(value, Tensor) and value.numel() == 1)
        is_ready = isinstance(value, Additive | Local | CountedExamples)
        if is_number or is_ready:
            short = _STAGE.sub("", name).lower()
            metrics[name if short in logged or short in metrics else short] = value if is_ready else float(value)
    return metrics


def default_evaluate(validate: Callable[[], Mapping[str, Any]]) -> Evaluate:
    """Return an `evaluate` for `p2pfl.join`. The script has not asked for it, so its failure ends no training."""

    def evaluate(_: Any) -> dict[str, Any]:
        try:
            return plain_metrics(validate())
        except Exception as error:  # noqa: BLE001 - the script's code
            warn(
                Mistake(
                    "evaluation-failed",
                    f"the trainer's validation has failed on the global model with {error!r}",
                    "give the callback evaluate=, a function of the model that returns its metrics, or evaluate=None",
                    caller="p2pfl",
                )
            )
            return {}

    return DefaultEvaluate(evaluate)
