"""The tensors of a safetensors file as bytes, without torch and without reading the whole file into memory."""

import hashlib
import json
from collections.abc import Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

from safetensors import SafetensorError, safe_open

from p2pfl.core.canonical import canonical
from p2pfl.core.errors import InvalidConfig

PIECE_BYTES = 1 << 20


class Stored(NamedTuple):
    """A tensor's type and shape. Its values are the bytes `[start:end]` of the file."""

    dtype: str
    shape: list[int]
    start: int
    end: int


@contextmanager
def open_tensors(path: Path) -> Iterator[tuple[BinaryIO, dict[str, Stored]]]:
    """Give the open file, and its tensors by name. They stay together, even if the file is replaced meanwhile.

    Raises:
        InvalidConfig: the file is missing, or no safetensors file.
    """
    with ExitStack() as stack:
        try:
            with safe_open(path, "numpy"):  # the library checks the header, but hides the places
                file = stack.enter_context(path.open("rb"))
            header = json.loads(file.read(int.from_bytes(file.read(8), "little")))
        except (OSError, SafetensorError, ValueError) as error:
            raise InvalidConfig(f"{path}: is missing, or no model; get it again, or restore your backup") from error
        header.pop("__metadata__", None)
        first = file.tell()
        stored = {}
        for name, entry in header.items():
            start, end = entry["data_offsets"]
            stored[name] = Stored(entry["dtype"], entry["shape"], first + start, first + end)
        yield file, stored


def tensors_in(path: Path) -> dict[str, Stored]:
    """Return a file's tensors by name; see `open_tensors`."""
    with open_tensors(path) as (_, stored):
        return stored


def tensors_digest(path: Path, names: Collection[str] | None = None) -> str:
    """Return the SHA-256 of a file's tensors, or of those with these names. Metadata and order do not change it.

    Raises:
        InvalidConfig: the file is no safetensors file, or lacks one of the named tensors.
    """
    digest = hashlib.sha256(b"p2pfl/tensors/1")
    with open_tensors(path) as (file, stored):
        for name in sorted(stored if names is None else names):
            if name not in stored:
                raise InvalidConfig(f"{path}: has no tensor {name}")
            tensor = stored[name]
            digest.update(canonical([name, tensor.dtype, tensor.shape, tensor.end - tensor.start]))
            for piece in pieces_of(file, tensor):
                digest.update(piece)
    return digest.hexdigest()


def pieces_of(file: BinaryIO, tensor: Stored) -> Iterator[bytes]:
    """Yield a tensor's bytes."""
    file.seek(tensor.start)
    for at in range(tensor.start, tensor.end, PIECE_BYTES):
        yield file.read(min(PIECE_BYTES, tensor.end - at))


def file_of_tensors(sources: Mapping[str, tuple[BinaryIO, Stored]], metadata: dict[str, str]) -> Iterator[bytes]:
    """Yield a safetensors file in pieces. `sources` has each tensor by name, with the open file that holds it."""
    # The format: the header's length in 8 bytes, the header as padded JSON, the tensors' bytes.
    header: dict[str, Any] = {"__metadata__": metadata}
    end = 0
    for name, (_, tensor) in sources.items():
        start = end
        end += tensor.end - tensor.start
        header[name] = {"dtype": tensor.dtype, "shape": tensor.shape, "data_offsets": [start, end]}
    text = json.dumps(header, ensure_ascii=False, separators=(",", ":"), sort_keys=True).encode()
    padded = text + b" " * (-len(text) % 8)
    yield len(padded).to_bytes(8, "little")
    yield padded
    for file, tensor in sources.values():
        yield from pieces_of(file, tensor)
