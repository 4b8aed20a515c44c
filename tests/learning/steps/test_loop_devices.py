"""A task's own loop on another device than the CPU."""

import torch

from p2pfl.learning.loading.task_loader import read_data
from p2pfl.learning.seeding import seeded
from p2pfl.learning.steps import loop_steps
from p2pfl.learning.trainers.trainer import Trainer
from tests.lab.other_device import OtherDevice
from tests.learning.pinned import Looping

DEVICE = torch.device("meta")


class Summing(Looping):
    total = 0.0

    def train(self, model, round):
        self.total = self.total + model[1].bias.detach()

    def evaluate(self, model):
        return {"loss": (self.total + model[1].bias).sum()}


def new_trainer():
    task = Summing(has_buffers=False)
    return Trainer(task, read_data(task, {}), local_steps=1, batch_size=1, clip_norm=0.0, seed=7, device=DEVICE)


def test_metrics_need_no_float64_and_the_device_is_seeded(monkeypatch):
    seeds = []
    monkeypatch.setattr(loop_steps, "seeded", lambda *given: seeds.append(given) or seeded(*given))
    with OtherDevice(as_mps=True):
        trainer = new_trainer()
        assert trainer.evaluate(trainer.start()) == {"loss": 34.5}
    assert seeds == [(7, DEVICE)] * 2  # for `setup` and `evaluate`


def test_a_restart_returns_tensors_to_the_device():
    with OtherDevice():
        first, second = new_trainer(), new_trainer()
        vector = first.train(first.start(), 0).vector
        second.restore(first.state())
        assert second.evaluate(vector) == {"loss": 69.0}
