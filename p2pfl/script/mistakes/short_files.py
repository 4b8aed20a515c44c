"""Finds a script's `model.*` that was not written whole, as on a full disk. Nothing is unpickled.

The script's process must have ended, since Python completes an open file only then.
"""

import os
import re
import zipfile
import zlib
from contextlib import suppress
from importlib import import_module
from pathlib import Path

import numpy as np
from safetensors import SafetensorError, safe_open

from p2pfl.core.text import counted, quoted
from p2pfl.node.disk.mistakes_file import Mistake

FAILED_SAVE = Mistake(
    "failed-save",
    "{file} has only {size}, which is too short for the model",
    "make room on that disk, look for a save whose error is lost, as in a thread, and run the script again; if the "
    "file is no model, give it another name",
)
_SUFFIXES = (
    "pt", "pth", "bin", "ckpt", "safetensors", "onnx", "npy", "npz", "pkl", "pickle", "joblib", "h5", "keras", "msgpack"
)  # fmt: skip
_VALUES_PER_BYTE = 4
"""A guess, for formats that do not show their end. A file may be quantized, or have only a part of the model."""
_LEAST_BYTES = 256
"""A whole file with less content, such as an empty dict, holds no model, however sparse that is."""
_PIECE_BYTES = 1 << 20
_COMPRESSIONS = {b"\x1f\x8b\x08": "gzip", b"BZh": "bz2", b"\xfd7zXZ": "lzma", b"]\0\0": "lzma", b"(\xb5/\xfd": "zstd"}
"""By a file's first bytes, the module of `compression` that reads it."""
_ZLIB = re.compile(rb"x[\x01\x5e\x9c\xda]")
_LZ4 = b"\x04\x22\x4d\x18"
_HDF5 = b"\x89HDF\r\n\x1a\n"
_PICKLE = re.compile(rb"\x80[\x02-\x05][^\x00]")
"""The protocol and a first instruction. A raw file may begin with a width such as 128 or 640, which has zeros there."""
_OLD_TORCH = b"\x80\x02\x8a\n"
"""This format of `torch.save` begins as a pickle, but ends with raw values."""


def failed_save(output: Path, values: int) -> Mistake | None:
    """Look into a script's own output folder. The model has so many averaged `values`; 0 if that is not known."""
    for path in (output / f"model.{suffix}" for suffix in _SUFFIXES):
        with suppress(OSError):  # It is missing, or a folder.
            size = path.stat().st_size
            if _is_short(path, values):
                return FAILED_SAVE.format(file=quoted(os.path.relpath(path)), size=counted(size, "byte"))
    return None


def _is_short(path: Path, values: int) -> bool:
    try:
        content = _content_bytes(path)
    except EOFError:
        return True
    if content is not None:
        return content < min(_LEAST_BYTES, values / _VALUES_PER_BYTE)
    with_data = sum(each.stat().st_size for each in path.parent.glob(f"{path.name}*"))  # as in model.onnx.data
    return with_data * _VALUES_PER_BYTE < values


def _content_bytes(path: Path) -> int | None:
    """Return the uncompressed size of a whole file; None if its format does not show whether it is whole.

    Raises:
        EOFError: the file is empty, or its end is missing.
    """
    with path.open("rb") as file:
        if not (head := file.read(64)):
            raise EOFError
        size = file.seek(-1, os.SEEK_END) + 1
        ends_pickle = file.read() == b"."
    if head.startswith(b"PK\x03\x04"):
        return _archive_bytes(path)
    if head.startswith(_LZ4):  # Python cannot read it, and its size says nothing.
        return _LEAST_BYTES
    if head[8:10] == b'{"':
        is_whole = _is_whole_safetensors(path)
    elif head.startswith(b"\x93NUMPY"):
        is_whole = _can_map_array(path) or ends_pickle  # An array of objects is a pickle.
    elif head.startswith(_HDF5):
        is_whole = size >= max(_hdf5_end(head), len(head))
    elif _PICKLE.match(head) and not head.startswith(_OLD_TORCH):
        is_whole = ends_pickle
    else:
        return _decompressed_bytes(path, head)
    if not is_whole:
        raise EOFError
    return size


def _archive_bytes(path: Path) -> int:
    try:
        with zipfile.ZipFile(path) as archive:
            return sum(each.file_size for each in archive.infolist())
    except zipfile.BadZipFile as error:
        raise EOFError from error


def _is_whole_safetensors(path: Path) -> bool:
    with suppress(SafetensorError), safe_open(path, "np"):
        return True
    return False


def _can_map_array(path: Path) -> bool:
    with suppress(ValueError):
        np.load(path, mmap_mode="r")
        return True
    return False


def _hdf5_end(head: bytes) -> int:
    """Return the length that the superblock states, which is the third of its addresses."""
    head = head.ljust(64, b"\xff")
    version = head[8]
    width, first = (head[13], 24 + 4 * version) if version < 2 else (head[9], 12)
    return int.from_bytes(head[first + 2 * width : first + 3 * width], "little") or 1 << 64


def _decompressed_bytes(path: Path, head: bytes) -> int | None:
    """Do `_content_bytes` for a compressed stream. A raw file may begin like one by chance, and then gives None."""
    if _ZLIB.match(head):
        return _inflated_bytes(path)
    name = next((name for start, name in _COMPRESSIONS.items() if head.startswith(start)), None)
    if name is None:
        return None
    module = import_module(f"compression.{name}")
    not_this_format = (OSError, zlib.error, *(getattr(module, each, OSError) for each in ("LZMAError", "ZstdError")))
    with suppress(*not_this_format), module.open(path) as file:
        return sum(map(len, iter(lambda: file.read(_PIECE_BYTES), b"")))
    return None


def _inflated_bytes(path: Path) -> int | None:
    stream = zlib.decompressobj()
    total = 0
    with suppress(zlib.error), path.open("rb") as file:
        while not stream.eof:
            if not (piece := file.read(_PIECE_BYTES >> 6)):  # It can grow a thousandfold.
                raise EOFError
            total += len(stream.decompress(piece))
        return total
    return None
