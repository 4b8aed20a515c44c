"""A tensor as bytes, which belongs to no framework. Models travel in this form between a script and its peer."""

import json
from collections.abc import Buffer, Iterable, Mapping, Sized
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray
from safetensors import safe_open

DTYPES = {
    "float64": "F64",
    "int64": "I64",
    "uint64": "U64",
    "float32": "F32",
    "int32": "I32",
    "uint32": "U32",
    "float16": "F16",
    "bfloat16": "BF16",
    "int16": "I16",
    "uint16": "U16",
    "float8_e4m3fn": "F8_E4M3",
    "float8_e5m2": "F8_E5M2",
    "float8_e4m3fnuz": "F8_E4M3FNUZ",
    "float8_e5m2fnuz": "F8_E5M2FNUZ",
    "float8_e8m0fnu": "F8_E8M0",
    "int8": "I8",
    "uint8": "U8",
    "bool": "BOOL",
}
"""The dtypes of a model's tensors from the widest on, as numpy and torch name them, and as safetensors does."""


@dataclass(frozen=True)
class RawTensor:
    """The values of a tensor. It is no numpy array, because numpy has no bfloat16.

    Attributes:
        dtype: one of `DTYPES`.
        shape: the tensor's shape.
        data: its bytes, flat, in row-major order.
    """

    dtype: str
    shape: tuple[int, ...]
    data: NDArray[np.uint8]

    @classmethod
    def of(cls, array: NDArray[Any]) -> RawTensor:
        """Return the values of an array. They share its memory if that is in row-major order."""
        flat = np.ascontiguousarray(array, array.dtype.newbyteorder("=")).reshape(-1)
        return cls(array.dtype.name, array.shape, flat.view(np.uint8))

    @property
    def is_floating(self) -> bool:
        """Whether the dtype holds fractions. Only such tensors are averaged."""
        return "float" in self.dtype

    def numbers(self) -> NDArray[Any]:
        """Return the values as an array that shares their memory; bfloat16 and float8 as an exact float32 copy."""
        if self.dtype == "bfloat16":  # the upper half of a float32
            return (self.data.view(np.uint16).astype(np.uint32) << 16).view(np.float32).reshape(self.shape)
        if self.dtype.startswith("float8"):
            return _float8_values(self.dtype)[self.data].reshape(self.shape)
        return self.data.view(self.dtype).reshape(self.shape)


class Part(Buffer, Sized, Protocol):
    """Some bytes of an encoded state. Those of a GPU's tensor are fetched, into pinned memory, when they are read."""


def in_memory(parts: Iterable[Part]) -> list[memoryview]:
    """Return parts that may be read often, and held all at once. Those of the CPU's tensors are not copied."""
    return [memoryview(part if isinstance(part, bytes | bytearray | memoryview) else bytes(part)) for part in parts]


def item_size(dtype: str) -> int:
    """Return the bytes of one value of a dtype in `DTYPES`."""
    if dtype.startswith("float8"):
        return 1
    return 2 if dtype == "bfloat16" else np.dtype(dtype).itemsize


def _float8_values(dtype: str) -> NDArray[np.float32]:
    """Return the number that each of the 256 bytes stands for."""
    import torch  # noqa: PLC0415 - numpy has no float8

    return torch.arange(256, dtype=torch.uint8, device="cpu").view(getattr(torch, dtype)).float().numpy()


def read_raw_tensors(path: Path) -> dict[str, RawTensor]:
    """Return the tensors of a safetensors file by name. The file is mapped, and so takes no memory of its own.

    Raises:
        OSError, SafetensorError: the file cannot be read.
        KeyError: it has a dtype that is not in `DTYPES`.
    """
    with safe_open(path, "np"):  # The library checks the header, but without torch it cannot read bfloat16.
        content = np.asarray(np.memmap(path, np.uint8, mode="c"))
    tensors, _ = from_safetensors(content)
    return tensors


def from_safetensors(content: NDArray[np.uint8]) -> tuple[dict[str, RawTensor], dict[str, str]]:
    """Return the tensors and the metadata in the bytes of a safetensors file. The tensors share their memory.

    The format is the header's size in 8 bytes, the header in JSON, and the tensors' bytes.

    Raises:
        ValueError: the bytes have no such header.
    """
    header_size = int.from_bytes(content[:8].tobytes(), "little")
    if header_size > content.size:
        raise ValueError("the bytes end within the header")
    header = json.loads(content[8 : 8 + header_size].tobytes())
    metadata = header.pop("__metadata__", {})
    body = content[8 + header_size :]
    dtype_of = {in_file: dtype for dtype, in_file in DTYPES.items()}
    tensors = {}
    for name, entry in header.items():
        start, end = entry["data_offsets"]
        tensors[name] = RawTensor(dtype_of[entry["dtype"]], tuple(entry["shape"]), body[start:end])
    return tensors, metadata


def to_safetensors(tensors: Mapping[str, RawTensor], metadata: Mapping[str, str]) -> list[bytes | memoryview]:
    """Return the parts of a safetensors file, without copying the tensors."""
    # Wide dtypes first, so that each tensor starts at a multiple of its values' size.
    names = sorted(tensors, key=lambda name: (list(DTYPES).index(tensors[name].dtype), name))
    header: dict[str, object] = {"__metadata__": dict(metadata)}
    start = 0
    for name in names:
        tensor = tensors[name]
        end = start + tensor.data.size
        header[name] = {"dtype": DTYPES[tensor.dtype], "shape": tensor.shape, "data_offsets": [start, end]}
        start = end
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)  # up to a multiple of 8 bytes, the size of the widest dtype
    contents = [tensors[name].data.data for name in names]  # An array's own `data` is a memoryview of its bytes.
    return [len(text).to_bytes(8, "little"), text, *contents]
