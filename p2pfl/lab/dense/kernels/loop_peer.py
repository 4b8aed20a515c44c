"""One peer of the tier "loop" (`loop.py`): a model, a task and an optimizer of its own, as a real peer has them.

Values come and go as dicts of tensors by their names in the model's `state_dict`. A name may be missing from a dict.
H is the number of steps, and B the size of a minibatch.
"""

from collections.abc import Callable, Mapping
from functools import cache, partial
from typing import NamedTuple

import torch
from torch import Tensor, nn

from p2pfl.core.annotations import signature_of
from p2pfl.core.errors import InvalidConfig, RoundFailed
from p2pfl.lab.dense.kernels.kernel import Pulls
from p2pfl.lab.dense.kernels.optimizers import OwnOptimizer, scaled_step
from p2pfl.learning.constants import constants_of, fingerprints, tensors_of
from p2pfl.learning.devices import CPU, moved
from p2pfl.learning.evaluation import forward
from p2pfl.learning.loading.task_loader import copy_of
from p2pfl.learning.nested import Nested, call, on_tensors
from p2pfl.learning.safetensors_file import overwrite
from p2pfl.learning.steps.kept_state import HeldTensors, restore_task, task_state
from p2pfl.learning.task import Examples, Task, blame, make_model
from p2pfl.learning.tensors.tensor_codec import decode, encode

MakeModel = Callable[[Task], nn.Module]


class Steering(NamedTuple):
    """One peer's part of the tensors in `Pulls`. Each is empty if the algorithm has no such term."""

    correction: Mapping[str, Tensor]
    anchor: Mapping[str, Tensor]
    momentum: Mapping[str, Tensor]


def model_maker(task: Task, examples: Examples) -> MakeModel:
    """Return what makes a task's models: in float64 if the inputs are, unless the model converts them itself."""

    def in_float64(task: Task) -> nn.Module:
        return make_model(task).double()

    if not examples.is_plain or examples.inputs.dtype != torch.float64:
        return make_model
    try:
        with torch.random.fork_rng([]):
            forward(in_float64(copy_of(task)), examples.inputs[:2].cpu())
    except RuntimeError:
        return make_model
    return in_float64


class LoopPeer:
    """A peer that trains with plain torch. What its task, model and optimizer keep lasts from round to round.

    Raises:
        InvalidConfig: the task fails to make its model, or the model has nothing to train.
    """

    def __init__(self, task: Task, make: MakeModel, device: torch.device) -> None:
        self._task = copy_of(task)
        self._device = device
        self._model = moved(make(self._task), device).train()
        self._tensors = tensors_of(self._model)
        self._has_buffers = any(True for _ in self._model.buffers())
        self._trained = {
            name: tensor
            for name, tensor in self._tensors.items()
            if isinstance(tensor, nn.Parameter) and tensor.requires_grad
        }
        if not self._trained:
            raise InvalidConfig(f"{type(task).__name__}.model has no parameters that require a gradient")
        self._held = HeldTensors(self._task, self._model)
        self._checksums = fingerprints(self._model, constants_of(task))
        self._optimizer: torch.optim.Optimizer | None = None
        self._loaded: dict[str, Tensor] = {}
        """The values of the tensors in half precision after `load`, which has rounded them."""

    @torch.no_grad()
    def load(self, values: Mapping[str, Tensor]) -> None:
        """Copy values into the model."""
        tensors = self._tensors
        for name, value in values.items():
            overwrite(tensors[name], value)
        self._loaded = {name: tensors[name].clone() for name in values if tensors[name].element_size() < 4}

    @torch.no_grad()
    def store(self, values: Mapping[str, Tensor]) -> None:
        """Overwrite tensors that `load` was given with the model's values. What half precision rounded off is kept."""
        tensors = self._tensors
        for name, value in values.items():
            if name in self._loaded:
                value.sub_(self._loaded[name]).add_(tensors[name])
            else:
                value.copy_(tensors[name])

    def gradient(self, pool: Examples, batch: Tensor, out: Mapping[str, Tensor]) -> Tensor:
        """Write the gradient over a minibatch, int64 [B], into the zeros `out`; return the loss."""
        loss = self._backward(self._examples(pool, batch))
        for name, parameter in self._trained.items():
            if parameter.grad is not None:
                out[name].copy_(parameter.grad.to_dense())
        self._end_turn()
        return loss

    def steps(self, pool: Examples, batches: Tensor, lr: float, pulls: Pulls, steering: Steering) -> Tensor:
        """Make a step for each minibatch of `batches`, int64 [H, B]; return the mean loss."""
        if pulls.own is not None and self._optimizer is None:
            self._optimizer = pulls.own.for_peer(self._task, list(self._trained.values()))
        losses = []
        for batch in batches:
            compute = partial(self._steered_gradients, self._examples(pool, batch), pulls, steering)
            if self._optimizer is None:
                losses.append(compute())
                self._descend(lr)
            else:
                losses.append(self._step_by(self._optimizer, compute, pulls.factor))
        self._end_turn()
        return torch.stack(losses).double().mean()

    def measure(self, examples: Examples) -> bool:
        """Let the task write statistics of the peer's examples into the model; return whether it did."""
        moved(self._model, CPU)  # The task expects the model where its examples are.
        with blame(self._task, "measure", RoundFailed), torch.no_grad():
            has_written = self._task.measure(self._model, examples)
        moved(self._model, self._device)
        self._end_turn()
        return has_written

    def verify_constants(self) -> None:
        """Check that training has changed none of the tensors that are never averaged.

        Raises:
            RoundFailed: it has.
        """
        now = fingerprints(self._model, self._checksums) if self._checksums else {}
        changed = [name for name, checksum in now.items() if checksum != self._checksums[name]]
        if changed:
            raise RoundFailed(
                f"{type(self._task).__name__}: training changes {changed[0]}, which stayed constant in a trial, and is "
                "not averaged; unfreeze it, or make it a buffer and name it in the task's changing_buffers"
            )

    def state(self) -> Tensor:
        """Return all that the peer keeps beside the values that are averaged, as bytes in a tensor.

        Raises:
            InvalidConfig: the task or its optimizer keeps something that a checkpoint cannot hold.
        """
        optimizer = self._optimizer
        values: dict[str, object] = {
            "held": self._held.state(),
            "numbers": {name: _numbers_in(owner) for name, owner in self._owners().items()},
            "optimizer": None if optimizer is None else optimizer.state_dict(),
            "task": task_state(self._task, optimizer or self._idle_optimizer()),
        }
        encoded = encode(values, f"{type(self._task).__name__}: its state")
        return torch.frombuffer(bytearray(encoded), dtype=torch.uint8)

    def restore(self, state: Tensor, own: OwnOptimizer | None) -> None:
        """Go on from what `state` returned."""
        values = decode(state.cpu().numpy().tobytes(), [self._device])
        if own is not None and values["optimizer"] is not None:
            self._optimizer = own.for_peer(self._task, list(self._trained.values()))
            self._optimizer.load_state_dict(values["optimizer"])
        for name, owner in self._owners().items():
            vars(owner).update(values["numbers"][name])
        restore_task(self._task, self._optimizer or self._idle_optimizer(), values["task"])
        with torch.no_grad():
            for tensor, saved in self._held.matching(values["held"]):
                tensor.copy_(saved)

    def _owners(self) -> dict[str, object]:
        """Return the objects whose attributes may count steps."""
        return {"task": self._task} | {f"model.{name}": module for name, module in self._model.named_modules()}

    def _idle_optimizer(self) -> torch.optim.Optimizer:
        """Return an optimizer without schedules, to stand for the plain SGD that `_descend` computes."""
        return torch.optim.SGD(self._trained.values(), lr=0.0)

    def _examples(self, pool: Examples, batch: Tensor) -> tuple[Nested, Nested]:
        with blame(self._task, "data", RoundFailed):
            inputs, targets = on_tensors(lambda tensor: tensor.to(self._device), pool.take(batch.cpu()))
        return inputs, targets

    def _backward(self, examples: tuple[Nested, Nested]) -> Tensor:
        """Give the parameters their gradients over a minibatch; return the loss, which need not be finite."""
        inputs, targets = examples
        self._forget_gradients()
        with torch.enable_grad():
            with blame(self._task, "model", RoundFailed):
                outputs = call(self._model, inputs)
            with blame(self._task, "loss", RoundFailed):
                loss = self._task.loss(outputs, targets)
                loss.backward()  # type: ignore[no-untyped-call]
        return loss.detach().reshape(())

    def _end_turn(self) -> None:
        self._forget_gradients()
        if self._has_buffers:  # A model may replace them by new tensors.
            self._tensors = tensors_of(self._model)

    def _forget_gradients(self) -> None:
        for parameter in self._trained.values():
            parameter.grad = None

    def _steered_gradients(self, examples: tuple[Nested, Nested], pulls: Pulls, steering: Steering) -> Tensor:
        """Give the parameters the directions of a step, as `Pulls` defines them; return the loss."""
        loss = self._backward(examples)
        if not pulls.steers and not pulls.decay:
            return loss
        with torch.no_grad():
            for name, parameter in self._trained.items():
                # As in torch's optimizers, a parameter without a gradient does not decay.
                if parameter.grad is not None or pulls.steers:
                    parameter.grad = _direction(name, parameter, pulls, steering)
        return loss

    @torch.no_grad()
    def _descend(self, lr: float) -> None:
        for parameter in self._trained.values():
            if parameter.grad is not None:
                parameter.add_(parameter.grad, alpha=-lr)

    def _step_by(self, optimizer: torch.optim.Optimizer, compute: Callable[[], Tensor], factor: float) -> Tensor:
        """Make a step of the task's optimizer with the gradients that `compute` sets; return the loss before it."""
        losses = []

        def closure() -> Tensor:
            losses.append(compute())
            return losses[-1]

        needs_closure = _needs_closure(type(optimizer).step)
        if not needs_closure:
            closure()
        with blame(self._task, "optimizer", RoundFailed):
            scaled_step(optimizer, factor, partial(optimizer.step, closure) if needs_closure else optimizer.step)
        return losses[0]


@cache
def _needs_closure(step: Callable[..., object]) -> bool:
    """Return whether an optimizer's step computes the gradients itself, as that of L-BFGS does."""
    argument = signature_of(step).parameters.get("closure")
    return argument is not None and argument.default is argument.empty


def _numbers_in(owner: object) -> dict[str, object]:
    """Return an object's attributes that are numbers, without the flag that `train` and `eval` set."""
    return {
        name: value for name, value in vars(owner).items() if type(value) in (bool, int, float) and name != "training"
    }


def _direction(name: str, parameter: Tensor, pulls: Pulls, steering: Steering) -> Tensor:
    """Return a parameter's gradient with all terms of `pulls`, and update its momentum."""
    gradient = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad.to_dense()
    if pulls.decay and name in pulls.decay:
        gradient = gradient.add(parameter, alpha=pulls.decay[name])
    if steering.correction:
        gradient = gradient + steering.correction[name]
    if pulls.prox:
        gradient = gradient.add(parameter - steering.anchor[name], alpha=pulls.prox)
    if steering.momentum:
        momentum = steering.momentum[name].mul_(pulls.beta).add_(gradient)
        gradient = gradient.add(momentum, alpha=pulls.beta) if pulls.nesterov else momentum.clone()
    return gradient.to(parameter.dtype)
