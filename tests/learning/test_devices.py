"""A peer's local steps and evaluations give the same on another device, and vectors stay on the CPU."""

import numpy as np
import pytest
import torch

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.terms import TrainingTerms
from p2pfl.learning import devices
from p2pfl.learning.devices import CPU, accelerators, device_of
from tests.lab.other_device import OtherDevice
from tests.learning.stateful import ALGORITHMS, Measuring, Mine, trained

needs_gpu = pytest.mark.skipif(not accelerators(), reason="this machine has no GPU that torch can use")


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_local_steps_on_another_device(algorithm):
    terms = TrainingTerms(algorithm=algorithm, **{"local_steps": 3, "batch_size": 8} | ALGORITHMS[algorithm])
    expected = trained(Mine(), terms, CPU)
    with OtherDevice(as_mps=True) as device:
        found = trained(Mine(), terms, torch.device("meta"))
    assert device.operations > 100
    for one, other in zip(found, expected, strict=True):
        np.testing.assert_allclose(one, other, rtol=1e-5, atol=1e-6)


def test_a_task_measures_on_the_cpu():
    terms = TrainingTerms(local_steps=2, batch_size=8)
    expected = trained(Measuring(), terms, CPU)
    with OtherDevice():
        found = trained(Measuring(), terms, torch.device("meta"))
    np.testing.assert_allclose(found[-2], expected[-2], rtol=1e-5, atol=1e-6)


def test_settings_name_a_device(monkeypatch):
    assert device_of("cpu") == CPU
    monkeypatch.setattr(devices, "accelerators", tuple)
    assert device_of("auto") == CPU
    monkeypatch.setattr(devices, "accelerators", lambda: ("meta",))
    with OtherDevice():
        assert device_of("auto") == torch.device("meta")
    if not torch.backends.mps.is_available():
        with pytest.raises(InvalidConfig, match="device mps: torch cannot compute there"):
            device_of("mps")


@pytest.mark.gpu
@needs_gpu
@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_local_steps_on_a_gpu(algorithm):
    terms = TrainingTerms(algorithm=algorithm, **{"local_steps": 3, "batch_size": 8} | ALGORITHMS[algorithm])
    found, expected = (trained(Mine(), terms, device) for device in (device_of("auto"), CPU))
    for one, other in zip(found, expected, strict=True):
        np.testing.assert_allclose(one, other, rtol=1e-2, atol=1e-3)
