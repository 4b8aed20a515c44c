"""Finds, checks and copies the totals of `secure_sum`, which belong to the model that was trained with them."""

from pathlib import Path

import numpy as np
from safetensors.numpy import load_file, save

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.terms.shared import TOTALS_FILE
from p2pfl.node.disk.store import write_atomic
from p2pfl.node.disk.tensor_file import tensors_in

_STORED_TYPES = {"int64": "I64", "float64": "F64"}


def totals_path(charter: Charter, files: Path, run: Path) -> Path | None:
    """Return where a job's totals belong, given the folders of its charter and run; None if it has no statistics."""
    if charter.shared is None or not charter.shared.statistics:
        return None
    return (run if charter.shared.sums_statistics else files) / TOTALS_FILE


def totals_content(path: Path) -> bytes:
    """Return a file of totals without its metadata, which may be this member's own.

    Raises:
        InvalidConfig: the file is missing or damaged.
    """
    try:
        tensors_in(path)
    except InvalidConfig as error:
        raise InvalidConfig(
            f"{path}: the totals of secure_sum are missing or damaged; restore them, or let another member do this"
        ) from error
    return save(load_file(path))


def copy_totals(source: Path, target: Path) -> None:
    """Write the `totals_content` of `source` to `target`."""
    write_atomic(target, totals_content(source))


def has_listed_totals(path: Path, charter: Charter) -> bool:
    """Return whether a file from another member has finite totals of exactly the charter's statistics."""
    try:
        stored = {name: (tensor.dtype, tuple(tensor.shape)) for name, tensor in tensors_in(path).items()}
    except InvalidConfig:
        return False
    listed = {name: (_STORED_TYPES[value.type], value.shape) for name, value in charter.shared_statistics.items()}
    return stored == listed and all(np.isfinite(total).all() for total in load_file(path).values())
