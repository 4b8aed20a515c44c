"""Lets a task write statistics of its data into its model, in place of a round's local steps.

A task may override `Task.measure` for that: one for tables, for example, writes the mean of each input into the model's
buffers. The members then average these values like any others. A trainer asks before each round.
"""

import torch
from torch import nn

from p2pfl.core.errors import RoundFailed
from p2pfl.learning.devices import CPU
from p2pfl.learning.task import Data, Task, blame, make_model
from p2pfl.learning.vector import assign, flatten, share_the_rest


def write_statistics(task: Task, model: nn.Module, data: Data, device: torch.device, round: int) -> bool:
    """Call `Task.measure` with the training examples. Return whether it has written into the model on `device`.

    Raises:
        RoundFailed: the task fails.
    """
    if type(task).measure is Task.measure:
        return False
    on_cpu = model
    if device != CPU:  # The examples are on the CPU, so the task gets a copy of the model there.
        on_cpu = make_model(task)
        _copy(model, on_cpu)
    with blame(task, "measure", RoundFailed, f"round {round}: "), torch.no_grad():
        has_written = task.measure(on_cpu, data.train)
    if on_cpu is not model:
        _copy(on_cpu, model)
    return has_written


def _copy(source: nn.Module, target: nn.Module) -> None:
    assign(target, flatten(source))
    share_the_rest(source, target)  # the tensors that are in no vector
