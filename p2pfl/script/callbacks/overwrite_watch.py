"""Notices that a trainer has replaced the global model by a copy of its own, such as a moving average of the weights.

Any callback or hook may do that, so the watch compares samples of the weights, and knows no classes.
"""

from collections.abc import Mapping
from typing import Any

from torch import Size, Tensor, nn

from p2pfl.script.model.shards import sample_of, shard_of
from p2pfl.script.warning import Mistake, warn

_FAR = 0.25
"""Weights count as replaced if they are further from the global model than this share of the distance by which
averaging has moved them. Rounding, or a projection of the weights, should move them less. A guess."""

_Samples = dict[tuple[str, Size], Tensor]
"""By the key and the shard's shape: a checkpoint may have a whole tensor of which this rank has a part."""


class OverwriteWatch:
    """Samples a model before and after each averaging, and gives each warning once."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._keys: list[str] = []
        self._trained: _Samples = {}
        self._average: _Samples = {}
        self._given: set[Mistake] = set()

    def note_trained(self) -> None:
        """Sample the model that the member is about to send."""
        state = self._model.state_dict(keep_vars=True)
        self._keys = [key for key, value in state.items() if isinstance(value, Tensor) and value.requires_grad]
        self._trained = self._samples(state)

    def note_average(self) -> None:
        """Sample the global model that has just arrived."""
        self._average = self._samples(self._model.state_dict())

    def warn_if_replaced(
        self, warning: Mistake, state: Mapping[str, Any] | None = None, *, is_final: bool = False
    ) -> None:
        """Warn unless a `state_dict`, by default the model's, is still the global model.

        It may be pruned or clamped, unless it `is_final`: the job's result will undo that.
        """
        if warning in self._given:
            return
        now = self._samples(self._model.state_dict() if state is None else state)
        expected = self._average if is_final else _constrained_like(now, self._average)
        if 0 < _FAR * _distance(self._trained, self._average) < _distance(now, expected):
            self._given.add(warning)
            warn(warning)

    def _samples(self, state: Mapping[str, Any]) -> _Samples:
        return {(key, shard_of(state[key]).shape): sample_of(state[key]) for key in self._keys if key in state}


def _constrained_like(now: _Samples, average: _Samples) -> _Samples:
    """Return the average with the zeros and within the range of each present tensor."""
    return {
        key: average[key].clamp(*own.aminmax()) * (own != 0)
        for key, own in now.items()
        if key in average and own.numel()
    }


def _distance(one: _Samples, other: _Samples) -> float:
    return float(sum((one[key] - other[key]).square().sum() for key in one.keys() & other.keys()) ** 0.5)
