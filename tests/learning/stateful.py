"""A task with buffers, frozen parameters and an optimizer's state."""

import numpy as np
import torch
from torch import nn

from p2pfl.core.terms import AveragingTerms
from p2pfl.learning.task import Data, Examples, Task
from p2pfl.learning.trainers.make_trainer import make_trainer

ALGORITHMS = {
    "d-psgd": {}, "fedprox": {}, "qg-dsgdm": {}, "diloco": {}, "k-gt": {}, "gradient-tracking": {"local_steps": 1},
    "partial-sharing": {"options": {"personal": ["3"]}},
}  # fmt: skip
"""What a charter may ask for, with the settings that it needs."""
INITIAL = np.random.default_rng(0).normal(0, 0.3, 6 * 8 + 8 + 4 * 8 + 8 * 3 + 3).astype(np.float32)
INITIAL[56 + 24 : 56 + 32] = 1.0  # the running variance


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
