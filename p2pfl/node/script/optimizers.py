"""Stores and restores what the `state_dict` of a torch optimizer lacks, or refuses to give."""

import warnings
from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from p2pfl.core.errors import InvalidConfig
from p2pfl.node.script.arrays.leaves import is_instance

Groups = Sequence[Sequence[tuple[str | None, bool]]]
"""For each tensor of each parameter group: its key in the model, if it has one, and whether it requires a gradient."""


def groups_of(kept: Any, model_state: Mapping[str, Tensor]) -> Groups:
    """Return which tensors an optimizer trains; nothing for any other object."""
    if not isinstance(kept, Optimizer):
        return []
    keys = {id(tensor): key for key, tensor in model_state.items()}
    return [[(keys.get(id(each)), each.requires_grad) for each in group["params"]] for group in kept.param_groups]


def restore_groups(optimizer: Any, groups: Groups, model_state: Mapping[str, Tensor]) -> None:
    """Unfreeze the parameters and add the groups that fine-tuning had come to before a restart.

    Raises:
        InvalidConfig: a missing group had a tensor that is not in the model.
    """
    for index, group in enumerate(groups):
        parameters = []
        for key, was_trained in group:
            if key is not None and key in model_state:
                parameters.append(model_state[key])
                if was_trained:
                    model_state[key].requires_grad_()
        if index < len(optimizer.param_groups):
            continue
        if len(parameters) < len(group):
            raise InvalidConfig(
                f"p2pfl.join: {type(optimizer).__name__} had a further group before the restart, with tensors outside "
                "the model; add that group before p2pfl.join"
            )
        optimizer.add_param_group({"params": parameters})


def warn_of_lost_accountant(keep: Sequence[Any]) -> None:
    """After a restart, warn if Opacus's optimizer goes on while its accountant begins at zero."""
    has_optimizer = any(is_instance(each, "opacus.optimizers", "DPOptimizer") for each in keep)
    if has_optimizer and not any(is_instance(each, "opacus.accountants", "IAccountant") for each in keep):
        warnings.warn(
            "p2pfl.join: Opacus's epsilon is too low, because it lacks the steps before this restart; count them "
            "yourself, and put engine.accountant into keep in the next job",
            stacklevel=1,
        )


def storable(kept: Any) -> Any:
    """Return the object whose `state_dict` stands for one in `keep`.

    Raises:
        InvalidConfig: it is an optimizer whose state cannot be restored.
    """
    if not is_instance(kept, "torch.distributed.optim", "ZeroRedundancyOptimizer"):
        return kept
    if kept._overlap_with_ddp:
        raise InvalidConfig(
            "p2pfl.join: with overlap_with_ddp, ZeroRedundancyOptimizer takes no state before its first steps; "
            "turn that off, or remove it from keep"
        )
    return _ZeroShard(kept)


class _ZeroShard:
    """One rank's part of a `ZeroRedundancyOptimizer`, whose own `state_dict` needs all parts at one rank."""

    def __init__(self, optimizer: Any) -> None:
        self._optimizer = optimizer

    def state_dict(self) -> dict[str, Any]:
        # A schedule sets the outer groups, which reach the inner optimizer only in the next step.
        groups = self._optimizer.param_groups
        settings = [{name: value for name, value in group.items() if name != "params"} for group in groups]
        return {"shard": self._optimizer.optim.state_dict(), "settings": settings}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if "shard" not in state:  # 0.3.0 has stored a state that the script had consolidated.
            self._optimizer.load_state_dict(state)
            return
        self._optimizer.optim.load_state_dict(state["shard"])
        for group, settings in zip(self._optimizer.param_groups, state["settings"], strict=True):
            group.update(settings)
