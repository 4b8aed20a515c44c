"""A tensor shares the memory of raw values only if torch may write to it."""

import numpy as np
import pytest

from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.learning.tensors.raw_torch import tensor_of


@pytest.mark.parametrize("is_writeable", [True, False])
def test_only_writeable_values_are_shared(is_writeable):
    values = np.arange(6, dtype=np.float32).reshape(2, 3)
    values.flags.writeable = is_writeable
    tensor = tensor_of(RawTensor.of(values))
    assert tensor.tolist() == values.tolist()
    assert np.shares_memory(tensor.numpy(), values) == is_writeable
