"""Two quick experiments that find out how a user's task behaves, before the real training begins.

* `constant_buffers` finds the model's buffers that training does not change. Peers need not send or average these.
* `verify_copies` checks that the model's `state_dict` determines its outputs. If it does not, members who have the same
  average still have different models.

Of a `LoopTask`, p2pfl can neither make a single step nor see the examples.
"""

import torch
from torch import Tensor, nn

from p2pfl.core.errors import InvalidConfig, P2pflError
from p2pfl.learning.constants import fingerprints, float_buffers
from p2pfl.learning.evaluation import forward
from p2pfl.learning.examples import Examples
from p2pfl.learning.loading.task_loader import copy_of, is_built_in, make_model
from p2pfl.learning.loop_task import LoopTask
from p2pfl.learning.seeding import seeded
from p2pfl.learning.task_contract import Data, Task
from p2pfl.learning.trainers.trainer import Trainer
from p2pfl.learning.vector import assign, flatten, share_the_rest

_TRIAL_ROUNDS = 2
"""Two, because a task may spend its first round on statistics of the data, without any step."""


def constant_buffers(task: Task, data: Data) -> list[str]:
    """Train a new model for two steps with a peer's data; return the buffers that did not change.

    Returns:
        their names; none if the training fails, because then nothing is known.
    """
    if isinstance(task, LoopTask):  # its round may take hours
        return []
    try:
        trainer = Trainer(copy_of(task), data, local_steps=1, batch_size=2, clip_norm=0.0, seed=0)
        before = fingerprints(trainer.model, float_buffers(trainer.model))
        vector = trainer.start()
        for number in range(_TRIAL_ROUNDS):
            vector = trainer.train(vector, number).vector
    except P2pflError:
        return []
    after = fingerprints(trainer.model, before)
    return [name for name, value in before.items() if after[name] == value and name not in task.changing_buffers]


def verify_copies(task: Task, data: Data) -> None:
    """Check that two models of a task with the same state compute the same, as averaging assumes.

    Raises:
        InvalidConfig: the models differ, because the task's method `model` draws a random value outside `state_dict`.
    """
    if is_built_in(task):
        return
    with seeded(1):
        first = make_model(task)
    if isinstance(task, LoopTask) and not _tensors_outside_state(first):
        return
    with seeded(2):
        second = make_model(task)
    # Give the second model the whole state of the first: the averaged values, and the rest, such as integer buffers.
    assign(second, flatten(first))
    share_the_rest(first, second)
    of_first, of_second = _tensors_outside_state(first), _tensors_outside_state(second)
    in_both = of_first.keys() & of_second.keys()
    random_tensors = [name for name in in_both if not _are_equal(of_first[name], of_second[name])]
    # Without examples, the outputs of a `LoopTask` cannot be compared. Any random tensor then counts as a difference.
    differ = bool(random_tensors) if isinstance(task, LoopTask) else _outputs_differ(first, second, data.test)
    if differ:
        culprit = min(random_tensors, default="something")
        raise InvalidConfig(
            f"{type(task).__name__}.model draws {culprit} at random, which is not in its "
            "state_dict, so each member would have another model; make it a persistent buffer, or draw it with a "
            "fixed seed"
        )


def _outputs_differ(first: nn.Module, second: nn.Module, examples: Examples) -> bool:
    """Return whether two models surely give different outputs for the first examples."""
    try:
        few = examples.subset(torch.arange(min(len(examples), 2)))
        once = _seeded_outputs(first, few)
        again = _seeded_outputs(first, few)
        of_second = _seeded_outputs(second, few)
    except Exception:  # noqa: BLE001 - the real training will meet this error too, and explain it
        return False
    # If a model does not even repeat its own outputs, a difference to the second proves nothing.
    return _are_equal(once, again) and not _are_equal(again, of_second)


def _seeded_outputs(model: nn.Module, examples: Examples) -> Tensor:
    with seeded(0):
        return forward(model, examples)


def _are_equal(one: Tensor, other: Tensor) -> bool:
    return one.shape == other.shape and torch.allclose(one, other, rtol=1e-4, atol=1e-6, equal_nan=True)


def _tensors_outside_state(model: nn.Module) -> dict[str, Tensor]:
    """Return by name the dense tensors of a model that are not in its `state_dict`: attributes and unsaved buffers."""
    outside = {}
    for prefix, module in model.named_modules():
        if module._forward_pre_hooks:  # A hook such as weight norm computes its tensor anew before each call.
            continue
        unsaved_buffers = {name: module._buffers[name] for name in module._non_persistent_buffers_set}
        for name, value in (vars(module) | unsaved_buffers).items():
            if isinstance(value, Tensor) and value.layout == torch.strided:
                outside[f"{prefix}.{name}".lstrip(".")] = value
    return outside
