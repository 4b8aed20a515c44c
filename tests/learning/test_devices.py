"""A peer's local steps and evaluations give the same on another device, and vectors stay on the CPU."""

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.terms import AveragingTerms, TrainingTerms
from p2pfl.learning import devices
from p2pfl.learning.devices import CPU, accelerators, device_of
from p2pfl.learning.task import Data, Examples, Task
from p2pfl.learning.trainers.make_trainer import make_trainer
from tests.lab.other_device import OtherDevice

ALGORITHMS = {
    "d-psgd": {}, "fedprox": {}, "qg-dsgdm": {}, "diloco": {}, "k-gt": {}, "gradient-tracking": {"local_steps": 1},
    "partial-sharing": {"options": {"personal": ["3"]}},
}  # fmt: skip
"""What a charter may ask for, with the settings that it needs."""

needs_gpu = pytest.mark.skipif(not accelerators(), reason="this machine has no GPU that torch can use")


class Mine(Task):
    """Statistics in buffers, frozen parameters, and an optimizer that may have a state."""

    momentum = 0.0

    def model(self):
        layers = [nn.Linear(6, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 3)]
        layers[0].bias.requires_grad_(False)
        return nn.Sequential(*layers)

    def data(self, settings):
        inputs = torch.randn(40, 6, generator=torch.Generator().manual_seed(5))
        examples = Examples(inputs, inputs[:, :3].argmax(1))
        return Data(examples, examples)

    def optimizer(self, parameters):
        return torch.optim.SGD(parameters, lr=0.1, momentum=self.momentum)


class Measuring(Mine):
    momentum = 0.9

    def measure(self, model, train):
        is_first = float(model[1].running_mean.sum()) == 0.0
        model[1].running_mean.copy_(train.inputs.mean() * torch.ones(8))
        return is_first


def trained(task, terms, device):
    """Return the vectors and results of three rounds, with a restart after the first."""

    def make():
        return make_trainer(task, task.data({}), terms, AveragingTerms(masks="off"), 1, None, device)

    one = make()
    torch.manual_seed(3)
    found = [one.begin(INITIAL.copy())]
    for number in range(3):
        found.append(one.train(found[-1], number).vector)
        if number == 0:
            state, one = one.state(), make()
            one.begin(INITIAL.copy())
            assert one.restore(state) == []
    model = one.model_after(found[-1], mixed=True)
    return [*found, model, np.array([*one.evaluate(model).values()])]


INITIAL = np.random.default_rng(0).normal(0, 0.3, 6 * 8 + 8 + 4 * 8 + 8 * 3 + 3).astype(np.float32)
INITIAL[56 + 24 : 56 + 32] = 1.0  # the running variance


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
