"""Finds a script's `model.*` that was not written whole, as on a full disk. Nothing is unpickled.

The script's process must have ended, since Python completes an open file only then.
"""

import os
import re
import zipfile
from contextlib import suppress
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
"""A guess. A whole file may be quantized, or have only a part of the model, such as a GAN's generator."""
_PICKLE = re.compile(rb"\x80[\x02-\x05][^\x00]")
"""The protocol and a first instruction. A raw file may begin with a width such as 128 or 640, which has zeros there."""
_OLD_TORCH = b"\x80\x02\x8a\n"
"""This format of `torch.save` begins as a pickle, but ends with raw values."""


def failed_save(output: Path, values: int) -> Mistake | None:
    """Look into a script's own output folder. The model has so many averaged `values`; 0 if that is not known."""
    for path in (output / f"model.{suffix}" for suffix in _SUFFIXES):
        with suppress(OSError):  # It is missing, or a folder.
            size = path.stat().st_size
            with_data = sum(each.stat().st_size for each in output.glob(f"{path.name}*"))  # as in model.onnx.data
            if _is_cut_off(path) or with_data * _VALUES_PER_BYTE < values:
                return FAILED_SAVE.format(file=quoted(os.path.relpath(path)), size=counted(size, "byte"))
    return None


def _is_cut_off(path: Path) -> bool:
    """Return whether a file is empty, or its format shows that its end is missing."""
    with path.open("rb") as file:
        if not (head := file.read(16)):
            return True
        file.seek(-1, os.SEEK_END)
        ends_pickle = file.read() == b"."
    try:
        if head.startswith(b"PK\x03\x04"):
            return not zipfile.is_zipfile(path)
        if head[8:10] == b'{"':
            safe_open(path, "np")
            return False
        if head.startswith(b"\x93NUMPY"):
            np.load(path, mmap_mode="r")
    except SafetensorError:
        return True
    except ValueError:  # numpy also refuses to map an array of objects, which is a pickle.
        return not ends_pickle
    return bool(_PICKLE.match(head)) and not (ends_pickle or head.startswith(_OLD_TORCH))
