"""Remembers the last step of torch's optimizers, to tell later whether it should have changed the weights.

Noting a step reads no tensor, and so never waits for the device. Compiled steps and a CUDA graph's are not noted.
"""

from typing import Any, NamedTuple

import torch


class Step(NamedTuple):
    """One step of an optimizer. Each value may be a tensor on the device.

    Attributes:
        has_rate: for each group, whether its learning rate was not 0.
        first_rates: the rates with which the optimizer was made.
        found_inf: not 0 if a `GradScaler` has told a fused optimizer to discard the step. Other ones do not step then.
    """

    has_rate: list[Any]
    first_rates: list[Any]
    found_inf: Any

    @property
    def counts(self) -> bool:
        """False if it was discarded, or if a schedule has set the rate to 0."""
        return not self.found_inf and (any(self.has_rate) or not any(self.first_rates))


def step_of(optimizer: Any, *, has_trainer: bool) -> Step | None:
    """Return the step that an optimizer has just made; None if it was not meant to train."""
    if torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing():  # type: ignore[no-untyped-call]
        return None
    groups = optimizer.param_groups
    # Lightning also calls the optimizer for a batch that `training_step` has skipped.
    if has_trainer and all(each.grad is None for group in groups for each in group["params"]):
        return None
    return Step(
        [group.get("lr") != 0 for group in groups],
        [group.get("initial_lr", optimizer.defaults.get("lr")) for group in groups],
        getattr(optimizer, "found_inf", None),
    )
