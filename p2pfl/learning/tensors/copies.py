"""Copies tensors between the CPU and a CUDA GPU while both go on computing. Other devices get ordinary copies.

`send` moves a minibatch to the GPU, `upload` and `download` move a model's flat vector, and `fetch` takes a snapshot of
tensors. The data is *staged* in pinned (page-locked) memory, and copied on a *side stream*. Whatever is queued on the
current stream after such a function has returned runs after its copies, so no other code needs to know of streams.

The code relies on these rules of torch:

1. A stream runs its work in order, and different streams in any order, unless `Stream.wait_stream` makes future work
   wait for what another stream has got so far ("CUDA semantics", section "CUDA streams").
2. A copy with `non_blocking=True` from or to pinned memory returns before it is done ("Use pinned memory buffers"). The
   CPU may touch that memory after `Event.synchronize` for an event that was recorded after the copy.
3. Freed memory of a device is reused at once on the stream that allocated it. So that stream must have waited for all
   others that used it, or they must be registered with `Tensor.record_stream`.
4. Freed pinned memory is reused only when its copies are done ("HostAllocator design" in CachingHostAllocator.h).
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

RUNTIMES: dict[str, Any] = {"cuda": torch.cuda}
"""The module with streams and events for each type of device that has them."""
PIECE = 1 << 22
"""How many values of a vector are copied at a time: 16 MiB, a guess."""
_BUFFERS = 2
"""The pieces take turns in so many buffers of pinned memory: one travels, while the CPU works on the other."""
MAX_PINNED = 1 << 31
"""The most bytes that one call pins, since the system cannot swap them; a guess. Further copies are ordinary ones."""


def has_streams(device: torch.device) -> bool:
    """Return whether copies to and from a device can run beside other work."""
    return device.type in RUNTIMES


def send(tensor: Tensor, device: torch.device) -> Tensor:
    """Return a tensor on a device. It is copied while the device still works on its queue, such as the last step."""
    is_plain = tensor.is_cpu and tensor.layout == torch.strided and not tensor.requires_grad
    if not (has_streams(device) and is_plain and 0 < _pinned_size(tensor) <= MAX_PINNED):
        return tensor.to(device)
    runtime = RUNTIMES[device.type]
    side = _side_stream(device)
    current = runtime.current_stream(device)
    staged = _pinned(tensor.shape, tensor.dtype).copy_(tensor)  # may be freed at once: rule 4
    with runtime.stream(side):
        sent = staged.to(device, non_blocking=True)
    current.wait_stream(side)  # rule 1
    sent.record_stream(current)  # rule 3
    return sent


def upload(vector: NDArray[np.float32], device: torch.device) -> Tensor:
    """Copy a vector, float32 [size], to a device with streams. The CPU stages a piece while the one before travels.

    The vector may be read-only, and may change as soon as this returns.
    """
    target = torch.empty(len(vector), dtype=torch.float32, device=device)
    events: list[Any] = []  # one for each piece that may still be traveling, the oldest first
    with _on_side_stream(device):
        for place, staged in _pieces(len(vector)):
            if len(events) == _BUFFERS:  # The oldest piece is in the buffer that this one needs.
                events.pop(0).synchronize()  # rule 2
            staged.numpy()[:] = vector[place]
            target[place].copy_(staged, non_blocking=True)
            events.append(_event_after_copies(device))
    return target


def download(source: Tensor) -> NDArray[np.float32]:
    """Copy a vector, float32 [size], to the CPU. The CPU reads a staged piece while the next one travels."""
    if not has_streams(source.device):
        return source.cpu().numpy()
    vector = np.empty(len(source), np.float32)
    traveling: list[tuple[slice, Tensor, Any]] = []  # a piece's place, buffer and event; the oldest first

    def receive_oldest() -> None:
        place, staged, event = traveling.pop(0)
        event.synchronize()  # rule 2
        vector[place] = staged.numpy()

    with _on_side_stream(source.device):
        for place, staged in _pieces(len(source)):
            staged.copy_(source[place], non_blocking=True)
            traveling.append((place, staged, _event_after_copies(source.device)))
            if len(traveling) == _BUFFERS:
                receive_oldest()
    while traveling:
        receive_oldest()
    return vector


def fetch(tensors: Sequence[Tensor], device: torch.device) -> Callable[[], list[Tensor]]:
    """Begin to copy tensors to the CPU as they are now. They may be changed or freed as soon as this returns.

    Args:
        tensors: on any devices.
        device: a device with streams. Tensors on it are copied in the background, and all others at once.

    Returns:
        A function that waits for the copies, and returns them. Any thread may call it.
    """
    copies = []
    background = []  # pinned memory, and the tensor that the side stream copies into it
    room = MAX_PINNED
    for tensor in map(Tensor.detach, tensors):
        if tensor.device == device and 0 < (size := _pinned_size(tensor)) <= room:
            room -= size
            copy = _pinned(tensor.shape, tensor.dtype)
            copies.append(copy)
            background.append((copy, tensor))
        else:
            copies.append(tensor.to("cpu", copy=True))
    with _on_side_stream(device):
        for copy, tensor in background:
            copy.copy_(tensor, non_blocking=True)
        event = _event_after_copies(device)

    def wait() -> list[Tensor]:
        event.synchronize()  # rule 2
        return copies

    return wait


@contextmanager
def _on_side_stream(device: torch.device) -> Iterator[None]:
    """Switch to the side stream. Its work runs after the current stream's earlier work, and before its later work."""
    runtime = RUNTIMES[device.type]
    side = _side_stream(device)
    current = runtime.current_stream(device)
    side.wait_stream(current)  # rule 1
    try:
        with runtime.stream(side):
            yield
    finally:
        current.wait_stream(side)  # rules 1 and 3


@cache
def _side_stream(device: torch.device) -> Any:
    """Return the same stream each time, because torch keeps freed memory for each stream apart."""
    return RUNTIMES[device.type].Stream(device)


def _event_after_copies(device: torch.device) -> Any:
    """Return an event for the copies so far. With `blocking`, a thread that waits for it sleeps, freeing its core."""
    return _side_stream(device).record_event(RUNTIMES[device.type].Event(blocking=True))


def _pieces(size: int) -> Iterator[tuple[slice, Tensor]]:
    """Yield the place of each piece in a vector, and the buffer whose turn it is, cut to the piece's length."""
    starts = range(0, size, PIECE)
    buffers = [_pinned((min(size, PIECE),), torch.float32) for _ in range(min(_BUFFERS, len(starts)))]
    for number, start in enumerate(starts):
        length = min(PIECE, size - start)
        yield slice(start, start + length), buffers[number % _BUFFERS][:length]


def _pinned_size(tensor: Tensor) -> int:
    """Return the bytes that a pinned copy takes: torch rounds each block up to a power of two."""
    return 1 << (tensor.nbytes - 1).bit_length() if tensor.nbytes else 0


def _pinned(shape: Sequence[int], dtype: torch.dtype) -> Tensor:
    return torch.empty(shape, dtype=dtype, device="cpu", pin_memory=True)
