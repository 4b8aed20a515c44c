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
    """The moments of a torch model. Each round begins with `apply`."""

    def __init__(self, weights: Weights) -> None:
        self._weights = weights
        self._shared = SharedMoments()
        self._keys: list[str] = []
        """Of the tensors that the peer has named for this round, in its order."""
        self._may_warn = getattr(weights, "is_first_rank", True)

    def apply(self, request: Train, keys: list[str]) -> None:
        """Apply the request's average, if it has one. The optimizers must have been restored."""
        self._keys = keys
        if not keys:
            return
        optimizers = self._optimizers()  # The first call begins to look out for those that are not in `keep`.
        if request.moments is not None:
            self._shared.receive(self._tensors(), optimizers, request.moments.numbers(), request.members)

    def own(self) -> RawTensor | None:
        """Return what this member adds to the sum; None if the peer has not asked for that."""
        if not self._keys:
            return None
        tensors, optimizers = self._tensors(), self._optimizers()
        has_zero = any(is_instance(each, "torch.distributed.optim", "ZeroRedundancyOptimizer") for each in optimizers)
        if self._may_warn and (has_zero or any(map(is_sharded, tensors.values()))):
            self._may_warn = False
            show(_SHARDED)
        sent = self._shared.send(tensors, optimizers)
        mark_idle(sent, tensors, optimizers)  # Weight decay changes them, which the peer would take for SGD's work.
        return RawTensor.of(sent)

    def state_dict(self) -> dict[str, Any]:
        """Return what has to be stored with the optimizers in `keep`."""
        steps = {_PREFIX + key: step for key, step in self._shared.taken_at.items()}
        return {**steps, _ADDED: dict(self._shared.added)} if self._weights.keep and self._keys else {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Take the entries that `state_dict` has returned."""
        if self._weights.keep:
            own = [key for key in state if key.startswith(_PREFIX)]
            self._shared.taken_at = {key.removeprefix(_PREFIX): state[key] for key in own}
            self._shared.added = dict(state.get(_ADDED, {}))

    def _tensors(self) -> dict[str, Tensor]:
        state = unwrapped(self._weights.model).state_dict(keep_vars=True)
        return {key: state[key] for key in self._keys}

    def _optimizers(self) -> list[Optimizer]:
        return optimizers_of(self._weights.model, self._weights.keep)[::-1]  # Those in `keep` come last, and count.
