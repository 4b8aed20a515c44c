"""Checks what algorithms and schedules return, so that a mistake in a new one is a line, and not a wrong result."""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager

import numpy as np
import torch
from torch import Tensor

from p2pfl.core.errors import InvalidConfig
from p2pfl.lab.dense.mix import Rows
from p2pfl.learning.algorithms.engine import Request
from p2pfl.learning.space import Space
from p2pfl.learning.task import blame

NEAR = 1e-6
"""By how much the sums of a mixing matrix may differ from 1: the rounding errors of float32."""


@contextmanager
def called(owner: object, method: str) -> Iterator[None]:
    """Turn what a user's method raises into one line, and check that the object keeps nothing from call to call.

    A run that was stopped goes on with a new object, and would have other results.

    Raises:
        InvalidConfig: the method failed, or changed an attribute.
    """
    before = dict(getattr(owner, "__dict__", {}))
    with blame(owner, method):
        yield
    changed = [name for name, value in before.items() if vars(owner).get(name) is not value]
    if changed:
        name = type(owner).__name__
        raise InvalidConfig(
            f"{name}.{method} changed self.{changed[0]}; a {name} must not remember anything, because runs that were "
            "stopped go on with a new one. Only algorithms have a state"
        )


def verify_matrix(matrix: Rows, peers: int) -> None:
    """Check that the rows or the columns of a mixing matrix sum to 1.

    Raises:
        InvalidConfig: they do not, or the matrix is for another number of peers.
    """
    if len(matrix.indices) != peers:
        raise InvalidConfig(
            f"the mixing matrix is for {len(matrix.indices)} peers, not for {peers}; correct the schedule"
        )
    rows = matrix.weights.sum(1)
    if (np.abs(rows - 1) <= NEAR).all():
        return
    columns = np.bincount(matrix.indices.ravel(), matrix.weights.ravel(), peers)
    if not (np.abs(columns - 1) <= NEAR).all():
        wrong = int(np.argmax(np.abs(rows - 1)))
        raise InvalidConfig(
            f"neither the rows nor the columns of the mixing matrix sum to 1; row {wrong} sums to {rows[wrong]:.6g}"
        )


def verify_state(algorithm: object, method: str, state: object, space: Space) -> None:
    """Check that a state has the models, and only tensors that an engine can keep for each peer.

    Raises:
        InvalidConfig: it does not.
    """
    name = f"{type(algorithm).__name__}.{method}"
    if not isinstance(state, Mapping) or "x" not in state:
        raise InvalidConfig(f'{name} must return a dict of tensors in which "x" has the models')
    for key, tensor in state.items():
        _verify_shape(f"{name} returned {key!r}", tensor, space, numbers=key != "x")


def verify_request(algorithm: object, request: object, space: Space) -> None:
    """Check that a request has flat tensors as vectors, and one number per peer as scalars.

    Raises:
        InvalidConfig: it does not.
    """
    name = f"{type(algorithm).__name__}.propose"
    if not isinstance(request, Request) or not isinstance(request.vectors, tuple) or not request.vectors:
        raise InvalidConfig(f"{name} must return the state and a Request((vector, ...)), the models first")
    for vector in request.vectors:
        _verify_shape(f"{name} requested a vector", vector, space, numbers=False)
    for scalar in request.scalars:
        if not isinstance(scalar, Tensor) or scalar.shape != (space.n,):
            raise InvalidConfig(f"{name}: a scalar must be a tensor with one number for each peer, [{space.n}]")


def verify_numbers(algorithm: object, reply: Request, state: Mapping[str, Tensor]) -> None:
    """Check that models are numbers after the first round, if the averages are.

    In later rounds, training may diverge, which is a result.

    Raises:
        InvalidConfig: they are not.
    """
    if bool(torch.isnan(state["x"]).any()) and _are_finite((*reply.vectors, *reply.scalars)):
        raise InvalidConfig(
            f"{type(algorithm).__name__}.apply returned nan for finite averages; look for a division by 0"
        )


def _are_finite(tensors: Iterable[Tensor]) -> bool:
    return all(bool(tensor.isfinite().all()) for tensor in tensors)


def _verify_shape(words: str, tensor: object, space: Space, *, numbers: bool) -> None:
    flat = space.n * space.stored
    if isinstance(tensor, Tensor) and (tensor.shape == (flat,) or (numbers and tensor.shape == (space.n,))):
        return
    actual = f"of shape {list(tensor.shape)}" if isinstance(tensor, Tensor) else f"of type {type(tensor).__name__}"
    rest = f", or one number for each peer, [{space.n}]" if numbers else ""
    raise InvalidConfig(f"{words} {actual}; it must be flat like x, [{flat}]{rest}")
