"""Tests whether a task's loss of a batch is the mean of the losses of its single examples.

Training with differential privacy (`private_trainer.py`) computes the loss for one example at a time. A loss that is no
such mean then silently changes: class weights that are divided by their sum in the batch, for example, cancel out.
"""

import math
from operator import itemgetter

import numpy as np
import torch
from torch import nn

from p2pfl.learning.examples import classes_in
from p2pfl.learning.nested import Nested, call, on_tensors
from p2pfl.learning.task import Examples, Task

_SAMPLE_SIZE = 64
"""The test uses this many random examples, and one each of at most this many classes. A guess."""


def is_loss_a_mean(
    task: Task, model: nn.Module, examples: Examples, device: torch.device, batch_size: int, seed: int
) -> bool:
    """Return whether the loss is such a mean on a sample of the examples. Losses that are not finite are ignored.

    The model is left in evaluation mode. Errors of the task's code are passed on.
    """

    def loss_of(batch: tuple[Nested, Nested]) -> float:
        inputs, targets = batch
        return float(task.loss(call(model, inputs), targets))

    sample = _sample_of(examples, seed)
    model.eval()
    for rows in sample.split(batch_size):
        with torch.no_grad():
            batch = on_tensors(lambda tensor: tensor.to(device), examples.take(rows))
            singles = [on_tensors(itemgetter(slice(row, row + 1)), batch) for row in range(len(rows))]
            of_batch = loss_of(batch)
            mean = sum(map(loss_of, singles)) / len(singles)
        if math.isfinite(of_batch) and not math.isclose(of_batch, mean, rel_tol=1e-3, abs_tol=1e-6):
            return False
    return True


def _sample_of(examples: Examples, seed: int) -> torch.Tensor:
    """Return the indices of one example of each class, since class weights are the usual fault, and random ones."""
    generator = torch.Generator().manual_seed(seed)
    at_random = torch.randperm(len(examples), generator=generator)[:_SAMPLE_SIZE]
    classes = classes_in(examples) if examples.is_plain else None
    if classes is None:
        return at_random
    _, first_of_class = np.unique(classes.numpy(), return_index=True)
    return torch.cat([torch.from_numpy(first_of_class[:_SAMPLE_SIZE]), at_random])
