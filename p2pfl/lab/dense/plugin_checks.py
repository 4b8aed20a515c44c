"""Checks the algorithms and topologies that users plug into the simulator, so that a mistake gives a one-line error.

Without these checks it could give a wrong result instead. The simulator keeps the models of all peers in one *flat*
tensor, whose layout a `Space` describes: `space.n` peers, with `space.stored` values each. An algorithm's *state* is a
dict of tensors, in which "x" has the models. In each round, its method `propose` returns a `Request` with the tensors
to average, and its method `apply` gets the averages. A *mixing matrix* has the weights of those averages.
"""

from collections.abc import Iterable, Mapping

import numpy as np
import torch
from torch import Tensor

from p2pfl.core.errors import InvalidConfig
from p2pfl.lab.dense.mix import Rows
from p2pfl.learning.algorithms.engine import Request

NEAR = 1e-6
"""By how much the sums of a mixing matrix may differ from 1: the rounding errors of float32."""


def verify_matrix(matrix: Rows, peers: int) -> None:
    """Check that the rows or the columns of a mixing matrix sum to 1.

    Raises:
        InvalidConfig: neither rows nor columns sum to 1, or the matrix is for another number of peers.
    """
    if len(matrix.indices) != peers:
        raise InvalidConfig(
            f"the mixing matrix is for {len(matrix.indices)} peers, not for {peers}; correct the schedule"
        )
    # The matrix is sparse: row i has the values `weights[i]`, in the columns `indices[i]`.
    row_sums = matrix.weights.sum(1)
    if (np.abs(row_sums - 1) <= NEAR).all():
        return
    column_sums = np.bincount(matrix.indices.ravel(), matrix.weights.ravel(), peers)
    if not (np.abs(column_sums - 1) <= NEAR).all():
        wrong = int(np.argmax(np.abs(row_sums - 1)))
        raise InvalidConfig(
            f"neither the rows nor the columns of the mixing matrix sum to 1; row {wrong} sums to {row_sums[wrong]:.6g}"
        )


def verify_numbers(algorithm: object, reply: Request, state: Mapping[str, Tensor]) -> None:
    """Check that the models have no NaN after the first round, if the averages in `reply` were finite.

    A NaN so early is a mistake in the algorithm. In later rounds it may mean that training diverges, which is a result.

    Raises:
        InvalidConfig: a model has a NaN.
    """
    if bool(torch.isnan(state["x"]).any()) and _are_finite((*reply.vectors, *reply.scalars)):
        raise InvalidConfig(
            f"{type(algorithm).__name__}.apply returned nan for finite averages; look for a division by 0"
        )


def _are_finite(tensors: Iterable[Tensor]) -> bool:
    return all(bool(tensor.isfinite().all()) for tensor in tensors)
