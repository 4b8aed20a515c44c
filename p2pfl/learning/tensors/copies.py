"""Copies tensors between the CPU and a CUDA GPU while both go on computing. Other devices get ordinary copies.

`send` moves a minibatch to the GPU, `upload` and `download` move a model's flat vector, and `fetch` takes a snapshot of
tensors. The data is *staged* in pinned (page-locked) memory, and copied on a *side stream*. Whatever is queued on the
current stream after such a function has returned runs after its copies, so no other code needs to know of streams.

`to_cpu`, `overwrite` and `differing` take many tensors of any devices. How often they wait does not depend on how many.

The code relies on these rules of torch:

1. A stream runs its work in order, and different streams in any order, unless `Stream.wait_stream` makes future work
   wait for what another stream has got so far ("CUDA semantics", section "CUDA streams").
2. A copy with `non_blocking=True` from or to pinned memory returns before it is done ("Use pinned memory buffers"). The
   CPU may touch that memory after `Event.synchronize` for an event that was recorded after the copy.
3. Freed memory of a device is reused at once on the stream that allocated it. So that stream must have waited for all
   others that used it, or they must be registered with `Tensor.record_stream`.
4. Freed pinned memory is reused only when its copies are done ("HostAllocator design" in CachingHostAllocator.h).
5. Leaving another GPU's stream sets the current GPU, which since CUDA 12 takes memory there. That fails if it is full,
   as GPU 0 may be for a script on `cuda:1`. Leaving `torch.cuda.device` takes none (pull request 94864 of torch).
"""

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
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
_JOINED = 1 << 20
"""The most values that `overwrite` and `differing` hold on a GPU at a time, beside the piece before: 4 MiB."""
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
    with runtime.device(device), runtime.stream(side):  # rule 5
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


def to_cpu(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Return these tensors on the CPU. Those that are there already are not copied."""
    copies = [tensor.detach() for tensor in tensors]
    places: dict[torch.device, list[int]] = defaultdict(list)
    for place, tensor in enumerate(copies):
        if not tensor.is_cpu:
            places[tensor.device].append(place)
    for device, own in places.items():
        there = [copies[place] for place in own]
        for place, copy in zip(own, fetch(there, device)() if has_streams(device) else _joined(there), strict=True):
            copies[place] = copy
    return copies


def overwrite(pairs: Sequence[tuple[Tensor, Tensor]]) -> None:
    """Copy into each target its source, which is on the CPU and has the same shape. Return when all have arrived."""
    for _, target, values in _sent(pairs):
        target.copy_(values)
    for device in {target.device for target, _ in pairs}:
        _wait_for(device)  # The caller may go on in another stream.


def differing(pairs: Sequence[tuple[Tensor, Tensor]]) -> list[bool]:
    """Return for each pair of `overwrite` whether that would change a value. NaN always differs."""
    differs = [False] * len(pairs)
    flags: list[tuple[int, Tensor]] = []
    for place, target, values in _sent(pairs):
        if target.is_cpu:
            differs[place] = not torch.equal(target, values.to(target.dtype))
        else:
            flags.append((place, target.ne(values).any()))
    for (place, _), flag in zip(flags, to_cpu([flag for _, flag in flags]), strict=True):
        differs[place] |= bool(flag)
    return differs


def batches_of(places: Iterable[int], sizes: Sequence[int], most: int) -> Iterator[list[int]]:
    """Yield the places in order, in batches whose sizes add up to at most `most`. A larger one comes alone."""
    batch: list[int] = []
    total = 0
    for place in places:
        if batch and total + sizes[place] > most:
            yield batch
            batch = []
            total = 0
        batch.append(place)
        total += sizes[place]
    if batch:
        yield batch


def _alike_batches(tensors: Sequence[Tensor], most: int) -> Iterator[list[int]]:
    """Yield the places of tensors that have one device and dtype, and together at most so many values."""
    places: dict[object, list[int]] = defaultdict(list)
    for place, tensor in enumerate(tensors):
        places[tensor.device, tensor.dtype].append(place)
    sizes = [tensor.numel() for tensor in tensors]
    for alike in places.values():
        yield from batches_of(alike, sizes, most)


def _joined(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Do `to_cpu` for a device on which each copy waits, and which therefore joins small tensors first."""
    copies = list(tensors)
    for batch in _alike_batches(tensors, PIECE):
        flats = [tensors[place].reshape(-1) for place in batch]
        whole = (torch.cat(flats) if len(flats) > 1 else flats[0]).cpu()
        for place, values in zip(batch, whole.split([len(each) for each in flats]), strict=True):
            copies[place] = values.view(tensors[place].shape)
    return copies


def _sent(pairs: Sequence[tuple[Tensor, Tensor]]) -> Iterator[tuple[int, Tensor, Tensor]]:
    """Yield each pair's place with its target and its source, piece by piece and both on the target's device."""
    pieces: list[tuple[int, Tensor, Tensor]] = []
    for place, (target, source) in enumerate(pairs):
        if target.is_cpu:
            yield place, target, source
        elif target.numel() <= _JOINED:
            pieces.append((place, target, source))
        else:
            rows = max(1, _JOINED // math.prod(target.shape[1:]))
            pieces += [(place, target[at : at + rows], source[at : at + rows]) for at in range(0, len(target), rows)]
    traveling = 0
    for batch in _alike_batches([target for _, target, _ in pieces], _JOINED):
        places, targets, sources = zip(*(pieces[each] for each in batch), strict=True)
        device, dtype, sizes = targets[0].device, targets[0].dtype, [target.numel() for target in targets]
        shape = (sum(sizes),)
        staged = _pinned(shape, dtype) if has_streams(device) else torch.empty(shape, dtype=dtype, device="cpu")
        for room, source in zip(staged.split(sizes), sources, strict=True):
            room.view(source.shape).copy_(source)
        there = staged.to(device, non_blocking=has_streams(device))  # `staged` may be freed at once: rule 4
        for place, target, values in zip(places, targets, there.split(sizes), strict=True):
            yield place, target, values.view(target.shape)
        if (traveling := traveling + _pinned_size(staged)) > MAX_PINNED:
            _wait_for(device)
            traveling = 0


def _wait_for(device: torch.device) -> None:
    """Wait for the current stream, if the device has streams."""
    if has_streams(device):
        runtime = RUNTIMES[device.type]
        runtime.current_stream(device).record_event(runtime.Event(blocking=True)).synchronize()


@contextmanager
def _on_side_stream(device: torch.device) -> Iterator[None]:
    """Switch to the side stream. Its work runs after the current stream's earlier work, and before its later work."""
    runtime = RUNTIMES[device.type]
    side = _side_stream(device)
    current = runtime.current_stream(device)
    side.wait_stream(current)  # rule 1
    try:
        with runtime.device(device), runtime.stream(side):  # rule 5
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
    """Return pinned memory, or ordinary memory if the system refuses to pin more. Copies are then only slower."""
    try:
        return torch.empty(shape, dtype=dtype, device="cpu", pin_memory=True)
    except RuntimeError:
        return torch.empty(shape, dtype=dtype, device="cpu")
