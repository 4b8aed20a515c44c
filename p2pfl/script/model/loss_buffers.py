"""Keeps the buffers of a loss inside a torch model, such as class weights, at their site.

They describe the site's labels, and no prediction depends on them. The job's model has them all the same, so the peer
gets back the values that it has sent.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.script.model.leaves import is_instance, is_torch_model
from p2pfl.script.model.weights import Weights

_CHANGED = "loss buffers"


class LossBuffers:
    """Those of one script's model. `keys` are empty for other frameworks."""

    def __init__(self, weights: Weights) -> None:
        self._weights: Any = weights
        self.keys = _keys_in(self._weights) if is_torch_model(weights.model) else set()
        self._first: dict[str, int] = {}

    def begin(self) -> None:
        """Note their values before the first round."""
        self._first = self._first or self._weights.checksums(self.keys)

    def state_dict(self) -> dict[str, Any]:
        """Return those that training has changed, such as running counts, which must survive a restart."""
        if not self.keys:
            return {}
        changed = [key for key, now in sorted(self._weights.checksums(self.keys).items()) if now != self._first[key]]
        tensors = self._weights.tensors()
        return {_CHANGED: {key: tensors[key] for key in changed}} if changed else {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        for key, values in state.get(_CHANGED, {}).items():
            if key in self.keys:
                self._weights.tensors()[key].copy_(values)


def unchanged(raw: RawTensor) -> RawTensor:
    """Return a request's tensor for the answer, whose sending overwrites the request."""
    return replace(raw, data=raw.data.copy())


def _keys_in(weights: Any) -> set[str]:
    losses = filter(_is_loss, weights.model.modules())
    buffers = {id(each) for loss in losses for each in loss.buffers(recurse=False)}
    return {key for key, tensor in weights.tensors().items() if id(tensor) in buffers}


def _is_loss(module: Any) -> bool:
    if is_instance(module, "torch.nn.modules.loss", "_Loss"):
        return True
    name = getattr(module, "original_name", type(module).__name__)  # TorchScript has classes of its own.
    # A `ModelWithLoss` has trained parameters, and its buffers may be constants that all must share.
    is_named_so = "Loss" in name or "Criterion" in name
    return is_named_so and not any(each.requires_grad for each in module.parameters())
