"""The totals of `secure_sum` as they travel with a model: a safetensors file with one tensor for each statistic."""

from pathlib import Path

import numpy as np
from safetensors.numpy import load_file, save

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.terms.shared import TOTALS_FILE
from p2pfl.node.disk.shared_values import Values, stored_totals
from p2pfl.node.disk.store import sha256_of
from p2pfl.node.disk.tensor_file import tensors_in

_STORED_TYPES = {"int64": "I64", "float64": "F64"}


def carried_totals(charter: Charter, files: Path) -> Values | None:
    """Return the totals that a job takes over from an earlier one; None if it takes none. `files` has its charter.

    Raises:
        InvalidConfig: the file is not the charter's, or does not have finite totals of exactly its statistics.
    """
    if charter.shared is None or charter.shared.totals is None:
        return None
    path = files / TOTALS_FILE
    if sha256_of(path, "the totals") != charter.shared.totals:
        raise InvalidConfig(f"{path}: is not the file that the job names; copy it from another member")
    stored = {name: (tensor.dtype, tuple(tensor.shape)) for name, tensor in tensors_in(path).items()}
    listed = {name: (_STORED_TYPES[value.type], value.shape) for name, value in charter.shared.statistics.items()}
    if stored != listed:
        raise InvalidConfig(
            "the job's statistics are not those whose totals it takes over; propose it without shared.statistics"
        )
    totals: Values = load_file(path)
    if not all(np.isfinite(total).all() for total in totals.values()):
        raise InvalidConfig(f"{path}: has a total that is not finite; refuse the job")
    return totals


def totals_content(charter: Charter, files: Path, run: Path) -> bytes:
    """Return the file of a job's totals, given the folders of its charter and its run.

    Raises:
        P2pflError: this member has none, or they are damaged.
    """
    totals = carried_totals(charter, files) or stored_totals(run)
    if totals is None:
        raise InvalidConfig(f"{run}: the totals of secure_sum are missing; restore them, or ask another member")
    return bytes(save(totals))
