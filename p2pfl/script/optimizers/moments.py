"""Lets a script's Adam optimizers share their second moments, if the peer asks for that."""

from collections.abc import Mapping
from typing import Any

from torch import Tensor
from torch.optim.optimizer import Optimizer

from p2pfl.learning.adam_moments import SharedMoments, mark_idle
from p2pfl.learning.loading.weights import unwrapped
from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.node.jobs.training.script.messages import Train
from p2pfl.script.model.leaves import is_instance
from p2pfl.script.model.shards import is_sharded
from p2pfl.script.model.weights import Weights
from p2pfl.script.optimizers.state import optimizers_of
from p2pfl.script.warning import show

_PREFIX = "moments of "
_ADDED = "added to moments"
_SHARDED = (
    "sharding (FSDP or ZeRO) ends the sharing of Adam's second moments for the sharded tensors, at all members and for "
    "the rest of the job; to share them in the next job, use DistributedDataParallel with a plain optimizer"
)


class ScriptMoments:
    """The moments of a torch model. `keys` are those of the tensors that the peer has named, in its order."""

    def __init__(self, weights: Weights) -> None:
        self._weights = weights
        self._shared = SharedMoments()
        self._may_warn = getattr(weights, "is_first_rank", True)

    def apply(self, request: Train, keys: list[str]) -> None:
        """Apply the request's average, if it has one. The optimizers must have been restored."""
        optimizers = self._optimizers()  # The first call begins to look out for those that are not in `keep`.
        if request.moments is not None:
            self._shared.receive(self._tensors(keys), optimizers, request.moments.numbers(), request.members)

    def own(self, keys: list[str]) -> RawTensor:
        """Return what this member adds to the sum."""
        tensors, optimizers = self._tensors(keys), self._optimizers()
        has_zero = any(is_instance(each, "torch.distributed.optim", "ZeroRedundancyOptimizer") for each in optimizers)
        if self._may_warn and (has_zero or any(map(is_sharded, tensors.values()))):
            self._may_warn = False
            show(_SHARDED)
        sent = self._shared.send(tensors, optimizers)
        mark_idle(sent, tensors, optimizers)  # Weight decay changes them, which the peer would take for SGD's work.
        return RawTensor.of(sent)

    def progress(self) -> dict[str, Any]:
        """Return what has to be stored with the optimizers in `keep`."""
        steps = {_PREFIX + key: step for key, step in self._shared.taken_at.items()}
        return {**steps, _ADDED: dict(self._shared.added)} if self._weights.keep else {}

    def restore(self, progress: Mapping[str, Any]) -> None:
        """Take the entries that `progress` has returned."""
        if self._weights.keep:
            own = [key for key in progress if key.startswith(_PREFIX)]
            self._shared.taken_at = {key.removeprefix(_PREFIX): progress[key] for key in own}
            self._shared.added = dict(progress.get(_ADDED, {}))

    def _tensors(self, keys: list[str]) -> dict[str, Tensor]:
        state = unwrapped(self._weights.model).state_dict(keep_vars=True)
        return {key: state[key] for key in keys}

    def _optimizers(self) -> list[Optimizer]:
        return optimizers_of(self._weights.model, self._weights.keep)[::-1]  # Those in `keep` come last, and count.
