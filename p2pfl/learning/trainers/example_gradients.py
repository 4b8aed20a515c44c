"""The first half of a step of DP-SGD: clips the gradient of each single example, and sums them in integers.

The privacy guarantee needs that adding or removing one example changes nothing but that example's term of the sum.
Three measures ensure that, for any model and loss:

* `torch.func.vmap` shows the model and the loss one example at a time, so neither can mix examples.
* Libraries round an example's gradient differently with the shape of its batch and with its index there, its *place*.
  A member that steers the model could magnify that. So all batches have the same shape, and each example draws its
  place at random, whichever other examples there are.
* Places and dropout are secret: with a known seed, an example's random numbers would follow from its position, and so
  from the other examples. Torch uses only 32 bits of a seed, which could all be tried. So each batch has a new seed.
"""

import math
import os
from collections.abc import Callable, Sequence

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.nn.modules.batchnorm import _BatchNorm
from torch.nn.modules.instancenorm import _InstanceNorm

from p2pfl.core.errors import InvalidConfig, P2pflError, RoundFailed
from p2pfl.crypto.masking.gaussian import Integers
from p2pfl.learning.copies import send
from p2pfl.learning.examples import Examples
from p2pfl.learning.nested import Nested, call, on_tensors
from p2pfl.learning.seeding import seeded
from p2pfl.learning.task import Task, blame
from p2pfl.learning.trainers.noisy_sum import SAFE_LENGTH

MAX_VALUES = 1 << 23
"""The most values in gradients of single examples at a time: 32 MiB in float32 and twice that in float64. A guess at
what fits into memory beside everything else."""
_EXAMPLES_PER_PLACE = 4
"""How many examples of a step draw the same place, on average. More give smaller batches with fewer empty places."""
_TRIALS = 8
"""On how many examples `_verify_task` tries a task before it counts as broken. A guess."""


class ExampleGradients:
    """Sums the clipped gradients of a task's examples. An example that fails, or is not finite, counts as zero.

    Args:
        task: gives the loss.
        model: the model, on its device, in training mode.
        parameters: those of its parameters that are trained, in the order of the sum.
        examples: the training examples.
        clip: the largest L2 norm of an example's gradient.
        expected: about how many examples a step has. It must not depend on their exact number.
        entropy: returns the given number of unpredictable bytes.

    Attributes:
        fault: why an example last counted as zero, for the operator; empty if none has.
    """

    def __init__(
        self,
        task: Task,
        model: nn.Module,
        parameters: Sequence[Tensor],
        examples: Examples,
        clip: float,
        expected: int,
        entropy: Callable[[int], bytes] = os.urandom,
    ) -> None:
        self._entropy = entropy
        self._task = task
        self._model = model
        self._examples = examples
        self._clip = clip
        names: dict[Tensor, str] = {parameter: name for name, parameter in model.named_parameters()}
        self._names = [names[parameter] for parameter in parameters]
        self._device = parameters[0].device
        self._size = sum(parameter.numel() for parameter in parameters)
        self._batch_size = max(1, min(MAX_VALUES // self._size, expected // _EXAMPLES_PER_PLACE))
        self._is_verified = False
        self.fault = ""

    def sum(self, chosen: Tensor) -> Integers:
        """Return the sum of the clipped gradients of the examples at these indices, int64 [trained values].

        It is scaled so that a gradient of the norm `clip` has the norm `noisy_sum.CLIP_UNITS`.

        Raises:
            RoundFailed: the task cannot give gradients of single examples, whatever their values.
        """
        if not self._is_verified:
            self._verify_task()
            self._is_verified = True
        total = np.zeros(self._size, np.int64)
        for batch in self._draw_batches(chosen):
            with seeded(int.from_bytes(self._entropy(7)), self._device):
                total += self._sum_of_batch(batch)
        return total

    def _draw_batches(self, chosen: Tensor) -> list[dict[int, int]]:
        """Let each example draw a place, and put it into the first batch in which that place is free.

        Returns:
            For each batch, the indices of its examples by their places. Other places are empty.
        """
        batches: list[dict[int, int]] = []
        first_free = [0] * self._batch_size  # for each place, the number of that batch
        for example, place in zip(chosen.tolist(), self._draw_places(chosen), strict=True):
            if first_free[place] == len(batches):
                batches.append({})
            batches[first_free[place]][place] = example
            first_free[place] += 1
        return batches

    def _draw_places(self, chosen: Tensor) -> list[int]:
        random = np.random.default_rng(int.from_bytes(self._entropy(32)))
        return [int(place) for place in random.integers(self._batch_size, size=len(chosen))]

    def _verify_task(self) -> None:
        """Raise if the task fails on each of the first examples, after their values are replaced by zeros.

        Later failures only count as zero, so a broken task would otherwise train on nothing. Zeros are used because it
        must not depend on an example's values whether the training ends.
        """
        failures: list[P2pflError] = []
        for index in range(min(_TRIALS, len(self._examples))):
            try:
                blank = on_tensors(torch.zeros_like, self._read(torch.tensor([index])))
            except P2pflError:  # This example cannot be read, which says nothing about the model.
                continue
            try:
                self._gradients(blank)
            except P2pflError as error:
                failures.append(error)
            else:
                return  # One success shows that the task works.
        if failures:
            raise failures[0]

    def _sum_of_batch(self, batch: dict[int, int]) -> Integers:
        """Return the sum over a batch, given the indices of its examples by their places."""
        filler = next(iter(batch.values()))  # Any example fills the empty places; their gradients are dropped.
        indices = torch.tensor([batch.get(place, filler) for place in range(self._batch_size)])
        try:
            gradients, losses = self._gradients(self._read(indices))
        except P2pflError as error:
            if len(batch) > 1:  # Halve the batch until the failing example is alone, so that all others still count.
                entries = list(batch.items())
                return self._sum_of_batch(dict(entries[::2])) + self._sum_of_batch(dict(entries[1::2]))
            self.fault = str(error)
            return np.zeros(self._size, np.int64)
        places = list(batch)
        return self._clipped_sum(gradients[places], losses[places])

    def _clipped_sum(self, gradients: Tensor, losses: Tensor) -> Integers:
        """Clip, round and add gradients, float64 [n, size], which are overwritten."""
        norms = torch.linalg.vector_norm(gradients, dim=1)
        # `SAFE_LENGTH` is just below `CLIP_UNITS`. Rounding each value lengthens a gradient by less than sqrt(size).
        clip_in_units = SAFE_LENGTH - math.sqrt(self._size)
        factors = clip_in_units / norms.clamp_min(self._clip)
        gradients.mul_(factors[:, None]).round_()
        is_usable = losses.isfinite() & (torch.linalg.vector_norm(gradients, dim=1) <= SAFE_LENGTH)  # false for nan
        if not bool(is_usable.all()):
            self.fault = "the loss or the gradient is not finite; lower the learning rate, or scale the inputs"
            gradients[~is_usable] = 0
        total: Integers = gradients.to(torch.int64).sum(0).cpu().numpy()
        return total

    def _read(self, chosen: Tensor) -> tuple[Nested, Nested]:
        with blame(self._task, "data", RoundFailed):
            inputs, targets = on_tensors(lambda tensor: send(tensor, self._device), self._examples.take(chosen))
        return inputs, targets

    def _gradients(self, batch: tuple[Nested, Nested]) -> tuple[Tensor, Tensor]:
        """Return the gradient of each example, float64 [n, size], and its loss, [n]."""
        model = self._model
        task = self._task
        tensors = {name: value.detach() for name, value in model.named_parameters()} | dict(model.named_buffers())
        trained = {name: tensors[name] for name in self._names}
        fixed = {name: tensor for name, tensor in tensors.items() if name not in trained}

        def loss_of(parameters: dict[str, Tensor], input: Nested, target: Nested) -> Tensor:
            """Return the loss of one example, as a pure function of the trained parameters, which `grad` needs."""

            def apply(*arguments: Nested, **named: Nested) -> Nested:
                return torch.func.functional_call(model, parameters | fixed, arguments, named)

            inputs, targets = on_tensors(lambda tensor: tensor[None], (input, target))  # a batch of one
            return task.loss(call(model, inputs, apply), targets)

        of_each = torch.func.vmap(torch.func.grad_and_value(loss_of), in_dims=(None, 0, 0), randomness="different")
        # The fused kernels of attention have no rule for `vmap`.
        with blame(task, "loss", RoundFailed), sdpa_kernel(SDPBackend.MATH):
            gradients, losses = of_each(trained, *batch)
        parts = [_doubles(gradients[name].reshape(len(losses), trained[name].numel())) for name in self._names]
        return torch.cat(parts, dim=1), _doubles(losses)


def _doubles(tensor: Tensor) -> Tensor:
    """Return a tensor in float64; on the CPU if its own device cannot compute with that."""
    return (tensor if tensor.device.type in ("cpu", "cuda") else tensor.cpu()).double()


def verify_layers(model: nn.Module, task: str) -> None:
    """Check that no layer of a model mixes examples, or lacks gradients of single ones.

    Args:
        model: the model; its parameters do not matter.
        task: the task's name, for the error.

    Raises:
        InvalidConfig: the model has such a layer.
    """
    refused = {name: reason for name, layer in model.train().named_modules() if (reason := _refusal(layer))}
    if refused:
        names = ", ".join(sorted(refused))
        reason = next(iter(refused.values()))
        raise InvalidConfig(f"{task}.model: privacy.examples cannot train {names}: {reason}")


def _refusal(layer: nn.Module) -> str:
    """Return why a layer cannot be trained with noise, and what to do; empty if it can."""
    is_trained = any(parameter.requires_grad for parameter in layer.parameters(recurse=False))
    keeps_statistics = layer.training and getattr(layer, "track_running_stats", False)
    if isinstance(layer, _BatchNorm) and (is_trained or keeps_statistics):
        return "batch norm mixes the examples of a batch; replace it, for example by nn.GroupNorm"
    if isinstance(layer, _InstanceNorm) and keeps_statistics:
        return "its running statistics have no noise; set track_running_stats=False"
    if isinstance(layer, nn.LSTM | nn.GRU) and is_trained:
        return "torch gives no gradients of single examples for it; write its steps with nn.Linear"
    return ""
