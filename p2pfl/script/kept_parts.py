"""Stores p2pfl's own parts of a script's state with the objects in `keep`, and restores both after a restart."""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol, cast

from p2pfl.script.model.leaves import is_instance, is_torch_model
from p2pfl.script.model.weights import Parts, Weights
from p2pfl.script.stops import stop
from p2pfl.script.warning import Mistake

if TYPE_CHECKING:
    from p2pfl.script.torch_weights import TorchWeights


_UNCOUNTED_ROUND = Mistake(
    "accountant-lost",
    "Opacus's epsilon is too low, because a crash has lost the accountant's state after a round whose update was sent",
    "add the steps of that round to its history yourself",
)


class KeptPart(Protocol):
    """State that survives a restart. Released versions have stored all parts in one dict, so keys must be unique."""

    def state_dict(self) -> dict[str, Any]:
        """Return this part's entries."""

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Take this part's entries from those of all parts."""


class KeptParts:
    """All that one script keeps. All ranks call each method together."""

    def __init__(self, weights: Weights) -> None:
        self._weights = weights
        self._parts: list[KeptPart] = []

    def register(self, *parts: KeptPart) -> None:
        self._parts += parts

    def encoded(self) -> Parts:
        """Return `TrainAnswer.kept`."""
        return self._weights.kept_state(
            {key: value for part in self._parts for key, value in part.state_dict().items()}
        )

    def restore(self, kept: bytes) -> None:
        """Give all objects and parts the states that `encoded` returned."""
        stored = self._weights.restore(kept)
        if is_torch_model(self._weights.model) and (lost := cast("TorchWeights", self._weights).lost):
            stop(lost)
        for part in self._parts:
            part.load_state_dict(stored)


def stop_if_accounting(keep: Sequence[Any]) -> None:
    """Stop the script if Opacus's accountant or optimizer is among these objects, whose states lack a round."""
    kinds = (("opacus.accountants", "IAccountant"), ("opacus.optimizers", "DPOptimizer"))
    if any(is_instance(each, *kind) for each in keep for kind in kinds):
        stop(_UNCOUNTED_ROUND)
