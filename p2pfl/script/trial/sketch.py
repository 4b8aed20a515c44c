"""Reduces a model to a few numbers that keep distances, so that a trial can compare all peers' models in each round.

Values are added into buckets with random signs, as in a count sketch. The squared distance of two sketches is an
unbiased estimate of that of their models, and exact for models of up to `BUCKETS` values.
"""

from collections.abc import Iterable

import numpy as np
from numpy.typing import NDArray

from p2pfl.learning.tensors.raw_tensor import RawTensor

BUCKETS = 1021
"""A prime, so that the rows of a weight matrix, which often change alike, do not line up."""


def sketch_of(tensors: Iterable[RawTensor]) -> NDArray[np.float32]:
    """Return float32 [BUCKETS]. All copies must give tensors of the same sizes, in the same order."""
    random = np.random.default_rng(0)
    sketch = np.zeros(BUCKETS, np.float32)
    for tensor in tensors:
        values = tensor.numbers().reshape(-1)
        rows, rest = divmod(len(values), BUCKETS)
        signs = random.choice(np.array([-1, 1], np.float32), rows + 1)
        with np.errstate(all="ignore"):  # A diverged model is the peer's to report.
            sketch += signs[:rows] @ values[: rows * BUCKETS].reshape(rows, BUCKETS)
            sketch[:rest] += signs[rows] * values[rows * BUCKETS :]
        sketch = np.roll(sketch, -rest)  # The next tensor begins where this one has ended.
    return sketch
