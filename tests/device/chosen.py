"""The device of these tests and their scripts, which `TEST_DEVICE` names: `simulated`, `gpu`, or any name of torch."""

import os
from contextlib import contextmanager

import pytest
import torch

from p2pfl.learning.devices import accelerators
from p2pfl.learning.dp_sgd.arithmetic import has_exact_products
from tests.device import simulated


def _device(name):
    if name == simulated.NAME:
        simulated.register()
    if name == "gpu":
        assert accelerators(), "this machine has no GPU that torch can use; `make test-device` simulates one"
        return torch.device(accelerators()[0])
    return torch.device(name)


DEVICE = _device(os.environ["TEST_DEVICE"])
needs_cuda = pytest.mark.skipif(DEVICE.type != "cuda", reason="only CUDA has this")


@contextmanager
def with_float64():
    """Let the simulated device have float64, as CUDA does. A `GradScaler` needs it."""
    if DEVICE.type != simulated.NAME:
        yield
        return
    switch = simulated.counter("has_float64")
    before, switch.value = switch.value, 1
    has_exact_products.cache_clear()
    try:
        yield
    finally:
        switch.value = before
        has_exact_products.cache_clear()
