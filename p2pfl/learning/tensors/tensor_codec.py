"""Encodes nested Python values with tensors as bytes, without pickle: decoding never runs code.

Format: the length of the head (4 bytes, little endian), the head in JSON, and the contents of the tensors one after
another. JSON has no tensors, tuples or dicts with integer keys, so the head writes each container and each tensor as a
list that starts with the name of its type. Floats survive exactly, since Python prints as many digits as needed.

    ["tensor", dtype, shape]    ["sparse", indices, values, shape]    ["list", item, ...]    ["tuple", item, ...]
    ["dict", [key, value], ...]    ["dtype", name]    ["size", side, ...]    ["bytes", tensor]

Contents are in row-major order. A tensor with another layout, or on a GPU, has its strides and device after its shape.
"""

import json
import math
import struct
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Any

import numpy as np
import torch
from torch import Tensor

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.tensors.copies import batches_of, fetch, has_streams, to_cpu
from p2pfl.learning.tensors.raw_tensor import Part
from p2pfl.learning.tensors.raw_torch import raw_of

_DTYPES = {
    str(dtype).removeprefix("torch."): dtype
    for dtype in (
        *(torch.float32, torch.float64, torch.float16, torch.bfloat16, torch.complex64, torch.complex128),
        *(torch.bool, torch.uint8, torch.int8, torch.int16, torch.int32, torch.int64),
        *(torch.uint16, torch.uint32, torch.uint64, torch.float8_e4m3fn, torch.float8_e5m2),
    )
}


_BATCH_BYTES = 1 << 27
"""So much of a lazy encoding is fetched from a GPU at a time. A guess."""
DECODE_ERRORS = (
    *(ArithmeticError, AttributeError, LookupError, RecursionError, RuntimeError, TypeError, ValueError),
    struct.error,
)
"""What `decode` raises for bytes of another format, and torch for decoded values that it cannot use."""


def encode(values: dict[str, object], what: str) -> bytes:
    """Encode a dict of tensors, numbers, strings, bytes, None, lists, tuples and dicts.

    Args:
        values: what to encode.
        what: what the values are, for the error message.

    Raises:
        InvalidConfig: there is a value of another type.
    """
    return b"".join(encode_in_parts(values, what))


def encode_in_parts(values: dict[str, object], what: str) -> list[bytes | memoryview]:
    """Return the bytes of `encode` in parts, without a copy: they share the memory of the processor's tensors."""
    tensors: list[Tensor] = []
    head = json.dumps(_packed(values, tensors, what)).encode()
    return _parts(head, tensors)


def encode_lazily(values: dict[str, object], what: str) -> list[Part]:
    """Like `encode_in_parts`, but tensors stay on their GPU until their parts are read. They must not change before."""
    tensors: list[Tensor] = []
    head = json.dumps(_packed(values, tensors, what)).encode()
    elsewhere = _Elsewhere(tensors)
    parts = (raw_of(each).data.data if each.is_cpu else _LazyPart(elsewhere, at) for at, each in enumerate(tensors))
    return [*_parts(head, []), *parts]


class _Elsewhere:
    """Fetches tensors from their devices in batches, and holds only the last batch."""

    def __init__(self, tensors: list[Tensor]) -> None:
        self.tensors = tensors
        places = (place for place, tensor in enumerate(tensors) if not tensor.is_cpu)
        batches = batches_of(places, [tensor.nbytes for tensor in tensors], _BATCH_BYTES)
        self._batch_of = {place: batch for batch in batches for place in batch}
        self._fetched: dict[int, Tensor] = {}

    def bytes_of(self, place: int) -> memoryview:
        if place not in self._fetched:
            batch = self._batch_of[place]
            self._fetched.clear()
            self._fetched.update(zip(batch, to_cpu([self.tensors[each] for each in batch]), strict=True))
        return raw_of(self._fetched[place]).data.data


class _LazyPart:
    def __init__(self, elsewhere: _Elsewhere, place: int) -> None:
        self._elsewhere = elsewhere
        self._place = place

    def __len__(self) -> int:
        return self._elsewhere.tensors[self._place].nbytes

    def __buffer__(self, flags: int, /) -> memoryview:
        return self._elsewhere.bytes_of(self._place)


@dataclass(frozen=True)
class Later:
    """A text among the values of an `Encoding`, for which only `finish` waits."""

    text: Callable[[], str]


class Encoding:
    """`encode` that does not wait for copies from a GPU. The values may change as soon as it is made.

    `constants` are tensors among them that never change. The parts have these themselves, and no copies.
    """

    def __init__(self, values: dict[str, object], what: str, constants: Sequence[Tensor] = ()) -> None:
        tensors: list[Tensor] = []
        self._head = _packed(values, tensors, what)
        self._lock = threading.Lock()
        shared = set(constants)
        self._constants = [each if each in shared else None for each in tensors]
        changing = [each for each in tensors if each not in shared]
        device = next((tensor.device for tensor in changing if has_streams(tensor.device)), None)
        # The tensors' bytes; or until `finish`, a function that waits for the copies from the GPU.
        self._content: list[bytes | memoryview] | Callable[[], list[Tensor]]
        self._content = self._with_constants(changing) if device is None else fetch(changing, device)

    def _with_constants(self, changing: list[Tensor]) -> list[bytes | memoryview]:
        """Return the bytes of all tensors. Those that lie between two constants are copied into one part."""
        contents = iter(_contents(changing))
        parts: list[bytes | memoryview] = []
        for is_changing, run in groupby(self._constants, lambda each: each is None):
            if is_changing:
                parts.append(b"".join(next(contents) for _ in run))
            else:
                parts += _contents([each for each in run if each is not None])
        return parts

    def finish(self) -> list[bytes | memoryview]:
        """Wait for the copies, free their memory, and return the parts of the bytes. Any thread may call this."""
        with self._lock:
            if not isinstance(self._content, list):
                self._content = self._with_constants(self._content())
            head = json.dumps(self._head, default=lambda later: later.text()).encode()
            return [*_parts(head, []), *self._content]

    def __call__(self) -> bytes:
        """Return the bytes."""
        return b"".join(self.finish())


def _parts(head: bytes, tensors: list[Tensor]) -> list[bytes | memoryview]:
    return [struct.pack("<I", len(head)), head, *_contents(tensors)]


def _contents(tensors: list[Tensor]) -> list[bytes | memoryview]:
    return [raw_of(each).data.data for each in to_cpu(tensors)]


def _packed(value: object, tensors: list[Tensor], where: str) -> object:
    """Return `value` in types that JSON has, and append its tensors to `tensors`."""
    match value:
        case None | bool() | int() | float() | str() | Later():
            return value
        case bytes():
            return ["bytes", _packed(torch.from_numpy(np.frombuffer(bytearray(value), np.uint8)), tensors, where)]
        case torch.Size():
            return ["size", *value]
        case torch.dtype() if value in _DTYPES.values():
            return ["dtype", str(value).removeprefix("torch.")]
        case Tensor() if value.layout == torch.strided and value.dtype in _DTYPES.values():
            tensors.append(value)
            placement = [] if value.is_cpu and value.is_contiguous() else [list(value.stride()), str(value.device)]
            return ["tensor", str(value.dtype).removeprefix("torch."), list(value.shape), *placement]
        case Tensor() if value.layout == torch.sparse_coo:  # such as the momentum of sparse embeddings
            parts = (value._indices(), value._values(), list(value.shape))
            return ["sparse", *(_packed(part, tensors, where) for part in parts)]
        case list() | tuple() if type(value) in (list, tuple):  # a named tuple would lose its names
            word = "list" if isinstance(value, list) else "tuple"
            return [word, *(_packed(item, tensors, f"{where}[{i}]") for i, item in enumerate(value))]
        case dict():
            items = [(_key(key, where), _packed(item, tensors, f"{where}[{key!r}]")) for key, item in value.items()]
            return ["dict", *items]
    kind = f"a tensor of {value.dtype}, {value.layout}" if isinstance(value, Tensor) else type(value).__name__
    raise InvalidConfig(
        f"{where} is {kind}, which a checkpoint cannot hold; "
        "use tensors, numbers, strings, None, lists, tuples and dicts"
    )


def _key(key: object, where: str) -> object:
    if isinstance(key, int | str):
        return key
    if type(key) is tuple:
        return ["tuple", *(_key(part, where) for part in key)]
    raise InvalidConfig(
        f"{where} has a key of type {type(key).__name__}, which a checkpoint cannot hold; use int or str"
    )


def decode(state: bytes, devices: Sequence[torch.device] = ()) -> dict[str, Any]:
    """Return the dict that `encode` got.

    A tensor from a GPU returns to it if that is among `devices`, else to the first of them, and without any to the CPU.

    Raises:
        Exception: one of `DECODE_ERRORS` if the bytes are not in this format.
    """
    (length,) = struct.unpack_from("<I", state)
    reader = _Reader(memoryview(state)[4 + length :], devices)
    values = reader.unpack(json.loads(state[4 : 4 + length]))
    if reader.unread or not isinstance(values, dict):
        raise ValueError(f"{len(reader.unread)} bytes after the last tensor")
    return values


class _Reader:
    """Undoes `_packed`. It takes the contents of each tensor from the front of `unread`."""

    def __init__(self, contents: memoryview, devices: Sequence[torch.device]) -> None:
        self._devices = {str(device): device for device in devices}
        self.unread = contents

    def unpack(self, packed: Any) -> Any:
        """Return the value that a part of the head stands for."""
        if not isinstance(packed, list):
            return packed
        word, *items = packed
        if word == "tensor":
            return self._tensor(*items)
        if word == "dtype":
            return _DTYPES[items[0]]
        if word == "dict":
            return {self.unpack(key): self.unpack(item) for key, item in items}
        contents = [self.unpack(item) for item in items]
        if word == "bytes":
            return contents[0].numpy().tobytes()
        if word == "sparse":
            return torch.sparse_coo_tensor(*contents, check_invariants=True)
        return {"list": list, "tuple": tuple, "size": torch.Size}[word](contents)

    def _tensor(self, dtype_name: str, sides: list[int], strides: Sequence[int] = (), device: str = "cpu") -> Tensor:
        dtype = _DTYPES[dtype_name]
        shape = [int(side) for side in sides]
        size = math.prod(shape) * dtype.itemsize
        if min(shape, default=0) < 0 or size > len(self.unread):
            raise ValueError("the bytes end within a tensor")
        tensor = torch.empty(shape, dtype=dtype, device="cpu")
        if size:  # torch cannot view an empty tensor as bytes
            tensor.view(-1).view(torch.uint8).numpy().data[:] = self.unread[:size]
        self.unread = self.unread[size:]
        if strides:  # Fused optimizers need their moments in the layout of the weights, such as channels_last.
            outermost_first = sorted(range(len(shape)), key=lambda axis: -strides[axis])
            tensor = torch.empty_permuted(shape, outermost_first, dtype=dtype, device="cpu").copy_(tensor)
        if device != "cpu" and self._devices:
            tensor = tensor.to(self._devices.get(device, next(iter(self._devices.values()))))
        return tensor
