"""Chooses how many examples of one shape DP-SGD differentiates at once: the *width* of their batches.

Each example draws its place in a batch, so wide batches have many empty places, and narrow ones need many calls. The
choice counts the work for a blank example. It must depend on no example's values, and so on no clock.
"""

import math
import random
import warnings
import weakref
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.flop_counter import flop_registry

from p2pfl.learning.dp_sgd.factors import Factors
from p2pfl.learning.dp_sgd.isolated_model import Example, IsolatedModel
from p2pfl.learning.nested import on_tensors, tensors

MAX_VALUES = 1 << 26
"""The most values that a batch of several examples computes, activations and gradients together: 256 MiB in float32. A
guess at what fits into memory beside everything else."""
_MEMORY_SHARE = 1 / 4
"""Of what the model leaves of another device's memory, a batch holds at most so much. A guess that leaves room for
the other copies of a trial."""
_BYTES_OF_TRAINED = 28
"""Beside a trained value itself: its two sums, its noise, its gradient, and Adam's moments."""
_UNKNOWN_MEMORY = 4 << 30
"""For a device that does not tell its own, as Apple's GPUs share the CPU's."""
_MAX_WIDTH = 2048
_PLACES_PER_EXAMPLE = 4
"""With more places than examples, fewer draw the same one, which saves calls."""
_VALUES_PER_OPERATION = 30_000
"""Calling an operation under `vmap` takes as long as computing so many values. Fitted to benchmarks/private_step.py."""
_PLAIN_CALL = 0.5
"""What a call costs without `vmap`, as a share of that."""
_FLOPS_PER_VALUE = 60
"""So many operations in a product of matrices take as long as another value. Fitted in the same way."""
_PASSES = 3
"""What writing out, clipping and adding a gradient costs, for each of its values."""
_EXACT_PRODUCT = 3
"""What the product of factors costs in float64, with their Gram matrices, as a multiple of that in float32."""
_ACCELERATION = 1000
"""How many times more values another device computes in the time of a call. On an H200, a call of BERT under `vmap`
takes as long as about a hundred of its rows."""


class Load(NamedTuple):
    """What is known of a step's examples without looking at them.

    Attributes:
        expected: about how many there are.
        capacity: among how many places they draw different ones; None if each draws its place independently.
        may_differ: whether they may have several shapes, each of which needs batches of its own.
    """

    expected: int
    capacity: int | None = None
    may_differ: bool = False

    def batches(self, width: int) -> float:
        """Return about how many batches they need if all have one shape: the most that draw one place."""
        mean = self.expected / width
        most = math.inf if self.capacity is None else math.ceil(self.capacity / width)
        variance = mean * max(0, 1 - mean / most)
        return min(most, mean + math.sqrt(2 * variance * math.log(width)))

    def fitted(self, width: int) -> int:
        """Return the least width at which the capacity needs no more batches than at this one."""
        return width if self.capacity is None else math.ceil(self.capacity / math.ceil(self.capacity / width))


class _Work(TorchDispatchMode):
    """Counts operations, the values that they write, and the arithmetic in their products of matrices.

    `most_bytes` is the most memory that their results have held at a time.
    """

    def __init__(self) -> None:
        super().__init__()
        self.operations = self.values = self.flops = self.most_bytes = 0
        self._bytes = 0
        self._held: weakref.WeakSet[torch.UntypedStorage] = weakref.WeakSet()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        self.operations += 1
        if not func.is_view:
            for tensor in tensors(result):
                self.values += tensor.numel()
                self._hold(tensor)
        if count := flop_registry.get(func.overloadpacket):
            self.flops += count(*args, **(kwargs or {}), out_val=result)
        return result

    def _hold(self, tensor: torch.Tensor) -> None:
        if tensor.is_cpu or tensor.layout != torch.strided or (storage := tensor.untyped_storage()) in self._held:
            return
        self._held.add(storage)
        self._bytes += storage.nbytes()
        self.most_bytes = max(self.most_bytes, self._bytes)
        weakref.finalize(storage, self._release, storage.nbytes())

    def _release(self, size: int) -> None:
        self._bytes -= size


def batch_width(model: IsolatedModel, blank: Example, load: Load, device: torch.device) -> int:
    """Return the fastest width for such steps; 1 if `vmap` cannot compute the model."""
    work = _Work()
    before = _generator_states()
    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("error", "There is a performance drop")  # `vmap` would loop over the places.
            gradients, _, _ = model.gradients(on_tensors(lambda tensor: tensor[None], blank), work)
    except Exception:  # noqa: BLE001 - plain autograd will tell whether the model is at fault
        return 1
    # A batch would share these draws, and one example more changes which others are in a batch together.
    if _generator_states() != before:
        return 1
    call = work.operations * _VALUES_PER_OPERATION * (1 if device.type == "cpu" else _ACCELERATION)
    place = work.values + work.flops / _FLOPS_PER_VALUE
    # Only batches have factors. They read these weights once, and a single example writes their gradients out.
    factors = [(each.slopes, each.unfold(each.inputs)) for each in gradients if isinstance(each, Factors)]
    factored = sum(slopes.shape[2] * inputs.shape[2] for slopes, inputs in factors)
    product = sum(2 * slopes.numel() * inputs.shape[2] for slopes, inputs in factors) / _FLOPS_PER_VALUE
    of_factors = 2 * sum(slopes.numel() + inputs.numel() for slopes, inputs in factors)  # in float64
    expected = load.expected
    # A few wide batches hold the capacity best, but each of several shapes would leave them nearly empty.
    planned = Load(expected) if load.may_differ else load

    def cost(width: int) -> float:
        if width == 1:
            return expected * (_PLAIN_CALL * call + place + product + _PASSES * factored)
        return planned.batches(width) * (call + factored + width * place) + expected * _EXACT_PRODUCT * product

    if device.type == "cpu":
        fitting = MAX_VALUES // (work.values + of_factors)
    else:  # Clipping makes two copies of one gradient at a time, and three if that is not in float32.
        largest = max((each.numel() for each in gradients if isinstance(each, torch.Tensor)), default=0)
        fitting = _room_on(device, model) // (work.most_bytes + torch.float32.itemsize * (3 * largest + of_factors))
    widest = max(1, min(_MAX_WIDTH, planned.capacity or _PLACES_PER_EXAMPLE * expected, fitting))
    return load.fitted(min(range(1, widest + 1), key=cost))


def _room_on(device: torch.device, model: IsolatedModel) -> int:
    """Return how many bytes a batch may hold. The free memory would depend on earlier examples."""
    properties = getattr(getattr(torch, device.type, None), "get_device_properties", None)
    total = _UNKNOWN_MEMORY if properties is None else properties(device).total_memory
    taken = model.bytes_on(device) + _BYTES_OF_TRAINED * sum(each.numel() for each in model.parameters)
    return int(_MEMORY_SHARE * (total - taken))


def takes_other_lengths(model: IsolatedModel, blank: Example) -> bool:
    """Return whether the model also computes an example that is half or twice as long, in some dimension.

    Its examples may then be unpadded, and each would be alone in a wide batch. Whether they really are must not
    matter: one example of another length would change how all others are rounded.
    """

    def resized(old: int, new: int, tensor: torch.Tensor) -> torch.Tensor:
        return tensor.new_zeros([new if size == old else size for size in tensor.shape])

    for length in {size for tensor in tensors(blank[0]) for size in tensor.shape if size > 1}:
        for other in (length // 2, 2 * length):
            if other == 1:  # It would be broadcast.
                continue
            with (
                suppress(Exception),
                warnings.catch_warnings(action="ignore"),
                model.protected(),
                torch.no_grad(),
            ):
                model.loss_of(on_tensors(partial(resized, length, other), blank))
                return True
    return False


def _generator_states() -> tuple[object, ...]:
    """Return the states of the global generators that `vmap` does not know."""
    of_numpy: Any = np.random.get_state()
    return random.getstate(), [np.asarray(part).tolist() for part in of_numpy]
