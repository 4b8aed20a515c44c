"""The topology `matrix` of simulated scenarios: a user's file gives the weights with which peers average."""

import io
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig
from p2pfl.lab.dense.plugin_checks import NEAR
from p2pfl.lab.settings.contracts import Topology
from p2pfl.lab.theory.matrix import Stochastic
from p2pfl.node.disk.store import read_text

MATRIX = "matrix"
"""Its name in scenarios."""

MATRIX_WORDS = (
    "The mixing matrix in a text file with a line for each row, or in a .npy file, which may also have several "
    "matrices that take turns, [rounds, n, n]. Row i has the weights that peer i gives to the vectors of all peers."
)
"""What `p2pfl scenario explain` says about it."""


@dataclass(frozen=True, eq=False)
class Matrices(Topology):
    """Mixing matrices that take turns.

    Attributes:
        matrices: the matrices, [period, n, n].
        sums: what sums to 1 in all of them: each "row", each "column", or both ("doubly").
        period: their number.
    """

    matrices: NDArray[np.float64]
    sums: Stochastic
    period: int

    def matrix(self, peers: int, round: int, random: np.random.Generator) -> NDArray[np.float64]:
        """Return the matrix of a round, which the caller has taken modulo `period`."""
        del peers, random
        matrix: NDArray[np.float64] = self.matrices[round]
        return matrix


def read_matrices(path: Path) -> Matrices:
    """Read a matrix from a text file with a line for each row, or matrices [n, n] or [period, n, n] from a .npy file.

    Raises:
        InvalidConfig: the file cannot be read, or has something else.
    """
    try:
        if path.suffix.lower() == ".npy":
            stored = np.load(path, mmap_mode="r", allow_pickle=False)
        else:
            stored = np.loadtxt(io.StringIO(read_text(path, "a matrix").replace(",", " ")), ndmin=2)
    except (OSError, ValueError) as error:
        raise InvalidConfig(f"{path}: no matrix can be read: {' '.join(str(error).split())}") from error
    if stored.ndim not in (2, 3) or stored.shape[-1] != stored.shape[-2] or stored.dtype.kind not in "fiu":
        raise InvalidConfig(f"{path} has the shape {list(stored.shape)}; it must be a square matrix, or several")
    matrices = stored[None] if stored.ndim == 2 else stored
    return Matrices(matrices, _what_sums_to_one(matrices), period=len(matrices))


def _what_sums_to_one(matrices: NDArray[np.float64]) -> Stochastic:
    """Return "row" also if nothing does. The rows are checked when a matrix is used, and the error names one."""
    row_errors = np.abs(matrices.sum(axis=2) - 1)
    column_errors = np.abs(matrices.sum(axis=1) - 1)
    if not (column_errors <= NEAR).all():
        return "row"
    return "doubly" if (row_errors <= NEAR).all() else "column"
