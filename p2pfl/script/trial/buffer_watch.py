"""Finds the buffers that a baseline's training leaves unchanged. The job names them, and so never averages them."""

from collections.abc import Mapping

import numpy as np

from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.node.disk.frozen_base import SMALL_BYTES
from p2pfl.script.links.tensor_keys import is_personal
from p2pfl.script.links.terms import Terms


class BufferWatch:
    """Compares each round's buffers with those of the initial model. `unchanged` has the names that are left."""

    def __init__(self, terms: Terms, initial: Mapping[str, RawTensor]) -> None:
        self._initial = initial
        shared = [name for name in terms.buffers if name in initial and not is_personal(terms.charter, name)]
        self.unchanged = [name for name in shared if _is_worth_naming(initial[name])]

    def see(self, trained: Mapping[str, RawTensor]) -> None:
        """Take in the result of a round. It lacks the tensors that are known to be constant."""
        self.unchanged = [
            name for name in self.unchanged if name not in trained or _are_equal(trained[name], self._initial[name])
        ]


def _is_worth_naming(buffer: RawTensor) -> bool:
    # Integers are never averaged. Naming them pays for quantized weights, which may be flat, and not for counters.
    return buffer.is_floating or len(buffer.shape) > 1 or buffer.data.nbytes > SMALL_BYTES


def _are_equal(one: RawTensor, other: RawTensor) -> bool:
    if one.dtype == other.dtype:
        return np.array_equal(one.data, other.data)
    return np.array_equal(one.numbers(), other.numbers())  # The initial model has half precision as float32.
