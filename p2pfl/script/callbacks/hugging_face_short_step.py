"""Keeps the last, shorter step of an epoch that a restart has interrupted, under gradient accumulation.

The trainer of most releases makes that step when it has counted all batches of the epoch, which it never does after
skipping some. It does make each full step. So placeholders, on which nothing is computed, fill the step up.
"""

from contextlib import AbstractContextManager
from typing import Any

import torch

from p2pfl.script.callbacks.replacing import replacing


def filling_short_step(trainer: Any) -> AbstractContextManager[None]:
    """Return the context for that epoch."""
    get_batch_samples, training_step = trainer.get_batch_samples, trainer.training_step
    placeholder: dict[str, Any] = {}
    real_batches = 0

    def get_full_step(*arguments: Any, **options: Any) -> tuple[list[Any], Any]:
        nonlocal real_batches
        batches, items = get_batch_samples(*arguments, **options)
        real_batches = len(batches)
        missing = -real_batches % trainer.args.gradient_accumulation_steps
        return [placeholder] * missing + batches, items  # Ranks exchange their gradients in the last batch.

    def train_unless_placeholder(model: Any, inputs: Any, *arguments: Any, **options: Any) -> Any:
        if inputs is placeholder:
            return torch.zeros((), device=trainer.args.device)
        trainer.current_gradient_accumulation_steps = real_batches  # The loss is divided by that.
        return training_step(model, inputs, *arguments, **options)

    return replacing(trainer, get_batch_samples=get_full_step, training_step=train_unless_placeholder)
