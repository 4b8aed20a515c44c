"""The tensors of a safetensors file as bytes, without torch and without reading the whole file into memory."""

import hashlib
import json
import os
import shutil
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import BinaryIO, NamedTuple

from safetensors import SafetensorError, safe_open

from p2pfl.core.canonical import canonical
from p2pfl.core.errors import InvalidConfig

PIECE_BYTES = 1 << 20


class Stored(NamedTuple):
    """A tensor's type and shape, and the first byte of its values in the file and the one after them."""

    dtype: str
    shape: list[int]
    start: int
    end: int


def tensors_in(path: Path) -> dict[str, Stored]:
    """Return a file's tensors by name.

    Raises:
        InvalidConfig: it is no safetensors file.
    """
    try:
        with safe_open(path, "numpy"), path.open("rb") as file:  # the library checks the header, but hides the places
            header = json.loads(file.read(int.from_bytes(file.read(8), "little")))
            first = file.tell()
    except (OSError, SafetensorError, ValueError) as error:
        raise InvalidConfig(f"{path}: not a readable safetensors file; get it again") from error
    header.pop("__metadata__", None)
    return {
        name: Stored(each["dtype"], each["shape"], first + each["data_offsets"][0], first + each["data_offsets"][1])
        for name, each in header.items()
    }


def tensors_digest(path: Path, names: Collection[str] | None = None) -> str:
    """Return the SHA-256 of a file's tensors, or of those with these names. Metadata and order do not change it.

    Raises:
        InvalidConfig: it is no safetensors file, or lacks one of them.
    """
    stored, digest = tensors_in(path), hashlib.sha256(b"p2pfl/tensors/1")
    with path.open("rb") as file:
        for name in sorted(stored if names is None else names):
            if name not in stored:
                raise InvalidConfig(f"{path}: has no tensor {name}")
            tensor = stored[name]
            digest.update(canonical([name, tensor.dtype, tensor.shape, tensor.end - tensor.start]))
            for piece in _pieces(file, tensor):
                digest.update(piece)
    return digest.hexdigest()


def overlay(base: Path, top: Path, target: Path) -> None:
    """Write a copy of `base` in which each tensor of `top` replaces the one with its name.

    Raises:
        InvalidConfig: `top` has a tensor that does not fit into `base`.
    """
    below, above = tensors_in(base), tensors_in(top)
    for name, tensor in above.items():
        if name not in below or below[name][:2] != tensor[:2]:
            raise InvalidConfig(f"{top}: its tensor {name} does not fit the job's model")
    part = target.with_name(f".{target.name}.part")
    shutil.copyfile(base, part)
    with top.open("rb") as source, part.open("r+b") as file:
        for name, tensor in above.items():
            file.seek(below[name].start)
            file.writelines(_pieces(source, tensor))
        file.flush()
        os.fsync(file.fileno())
    part.replace(target)


def _pieces(file: BinaryIO, tensor: Stored) -> Iterator[bytes]:
    file.seek(tensor.start)
    for at in range(tensor.start, tensor.end, PIECE_BYTES):
        yield file.read(min(PIECE_BYTES, tensor.end - at))
