"""Finds what is wrong with a script's update before the trainer gets it, so that a corrected script can replace it."""

import math
from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.arrays import extremes
from p2pfl.core.charter import Charter
from p2pfl.core.cut_off import CutOff
from p2pfl.core.terms.averaging import ROOM
from p2pfl.core.text import round_text
from p2pfl.core.vector_layout import moments_length
from p2pfl.crypto.loops import magnitude
from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.node.jobs.training.script.messages import Train, TrainAnswer

_ADVICE = (
    "lower the learning rate, or check the inputs for their scale and for missing values; then start the script again"
)
_LARGEST = float(np.finfo(np.float32).max)


class Summed:
    """The parameters that members share, with their `initial` tensors. Of a large initial value, the change is sent."""

    def __init__(self, names: list[str], initial: Mapping[str, RawTensor], clip: float) -> None:
        self.names = names
        self._initial = initial
        self._least_center = ROOM * clip
        self._largest_centers: dict[str, float] = {}

    def center(self, name: str) -> NDArray[np.float64]:
        """Return what is subtracted from a tensor before it is sent."""
        values = self._initial[name].numbers().astype(np.float64)
        return np.where(np.abs(values) > self._least_center, values, 0)

    def largest_center(self, name: str) -> float:
        """Return the largest absolute value in `center`."""
        if name not in self._largest_centers:
            largest = _magnitude(self._initial[name].numbers().reshape(-1))
            self._largest_centers[name] = largest if largest > self._least_center else 0.0
        return self._largest_centers[name]


def update_fault(
    request: Train, answer: TrainAnswer, charter: Charter, summed: Summed, *, is_alone: bool = False
) -> str | None:
    """Return why the peer refuses an update; None if it takes it. If the script `is_alone`, no member sees a stop."""
    fault = _fault(request, answer, charter, summed, is_alone=is_alone)
    return None if fault is None else f"the peer has refused the update of {round_text(request.round)}: {fault}"


def _magnitude(values: NDArray[Any]) -> float:
    return float(magnitude(values) if values.dtype == np.float32 else np.abs(extremes(values)).max())


def _fault(request: Train, answer: TrainAnswer, charter: Charter, summed: Summed, *, is_alone: bool) -> str | None:
    if answer.loss is not None and not math.isfinite(answer.loss):
        return f"training diverged, and the loss is {answer.loss}; {_advice_on_divergence(request, charter)}"
    length = sum(moments_length(request.tensors[name].shape) for name in request.moment_names)
    if answer.moments is not None and (answer.moments.dtype, answer.moments.shape) != ("float32", (length,)):
        return "its moments of Adam do not fit the model; use one release of p2pfl for the script and its peer"
    largest = {}
    for name, tensor in answer.tensors.items():
        if name in request.tensors and tensor.is_floating:
            largest[name] = _magnitude(tensor.numbers().reshape(-1))
            # An attention mask may have been infinite from the start.
            if not largest[name] <= _LARGEST and np.isfinite(request.tensors[name].numbers()).all():
                return f"training diverged, and {name} is not finite; {_advice_on_divergence(request, charter)}"
    # Under DP, the others would learn from a stop that a row has moved a weight. Such a result is refused at the end.
    # Only DP-SGD's first update may stop a script, since it has its noise already.
    hides_stop = charter.privacy is not None and not is_alone and (request.round > 0 or charter.budget is not None)
    if charter.averaging.masks == "off" or hides_stop:
        return None
    if (cut_off := _cut_off(request, answer, charter, summed, largest)) is None:
        return None
    return f"{cut_off}; if the model needs such a weight, cancel the job, and {cut_off.advice}; otherwise {_ADVICE}"


def _cut_off(
    request: Train, answer: TrainAnswer, charter: Charter, summed: Summed, largest: Mapping[str, float]
) -> CutOff | None:
    """Return a value that would be cut off, given the `largest` absolute value in each trained tensor."""
    clip = charter.averaging.clip
    names = [name for name in summed.names if math.isfinite(largest.get(name, math.inf))]
    if not (large := [name for name in names if largest[name] + summed.largest_center(name) > clip]):
        return None
    scale = _clipping_scale(request, answer, names, charter.training.clip_norm)
    for name in large:
        start = request.tensors[name].numbers().astype(np.float64)
        sent = start - summed.center(name) + scale * (answer.tensors[name].numbers() - start)
        if (reached := float(np.abs(sent).max())) > clip:
            return CutOff(name, reached, clip)
    return None


def _advice_on_divergence(request: Train, charter: Charter) -> str:
    traits = charter.training.traits
    if traits.starts_ahead and (charter.training.options or {}).get("beta") and request.round > 0:
        return (
            "the outer momentum may have caused that, so begin anew with --set training.options.beta=0; "
            f"otherwise {_ADVICE}"
        )
    # The first correction is sent in the second round, and so reaches a script in the third.
    if not traits.corrects_drift or traits.extrapolates or request.round < 2:
        return _ADVICE
    key = "training.options.inner" if traits.shares_a_part else "training.algorithm"
    return (
        "if the script clamps its weights, exact-diffusion may have moved them out of that range, so begin anew with "
        f"--set {key}=spectral-diffusion; otherwise {_ADVICE}"
    )


def _clipping_scale(request: Train, answer: TrainAnswer, names: list[str], clip_norm: float) -> float:
    """Return the factor by which `training.clip_norm` will scale the update."""
    if not clip_norm:
        return 1.0
    changes = (answer.tensors[name].numbers().astype(np.float64) - request.tensors[name].numbers() for name in names)
    return clip_norm / max(clip_norm, math.hypot(*map(np.linalg.norm, changes)))
