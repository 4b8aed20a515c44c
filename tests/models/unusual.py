"""Unusual tasks, most of them after public reports against other frameworks.

With the setting `copies`, the training examples repeat, so that each simulated peer can have all of them.
"""

import numpy as np
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

import p2pfl

COUNT = 24


def clouds(seed, copies=1):
    centers = torch.randn(3, 6, generator=torch.Generator().manual_seed(7))
    labels = torch.arange(COUNT) % 3
    inputs = centers[labels] + torch.randn(COUNT, 6, generator=torch.Generator().manual_seed(seed))
    return inputs.repeat(copies, 1), labels.repeat(copies)


def perceptron():
    return nn.Sequential(nn.Linear(6, 8), nn.ReLU(), nn.Linear(8, 3))


class Around(nn.Module):
    """A perceptron inside a function of the module and the inputs."""

    def __init__(self, function, **attributes):
        super().__init__()
        self.layers, self.function = perceptron(), function
        for name, value in attributes.items():
            setattr(self, name, value)

    def forward(self, inputs):
        return self.function(self, inputs)


class Plain(p2pfl.Task):
    def model(self):
        return perceptron()

    def examples(self, inputs, labels):
        return p2pfl.Examples(inputs, labels)

    def data(self, settings):
        return p2pfl.Data(self.examples(*clouds(1, settings.get("copies", 1))), self.examples(*clouds(0)))


class WarmUp(Plain):
    def optimizer(self, parameters):
        optimizer = torch.optim.SGD(parameters, lr=0.3)
        schedule = torch.optim.lr_scheduler.LinearLR(optimizer, start_factor=0.001, total_iters=5)
        optimizer.register_step_post_hook(lambda *_: schedule.step())
        return optimizer


class ClippingHook(Plain):
    def optimizer(self, parameters):
        def clip(*_):
            nn.utils.clip_grad_norm_(parameters, 0.1)

        optimizer = torch.optim.Adam(parameters, lr=0.05)
        optimizer.register_step_pre_hook(clip)
        return optimizer


class HeadOnly(Plain):
    def optimizer(self, parameters):
        return torch.optim.SGD(list(parameters)[-2:], lr=0.3)


class Annealed(Plain):
    """Counts its steps in an object that it makes once, which simulated peers must not share."""

    def __init__(self):
        self.counts = {"steps": 0}

    def loss(self, outputs, targets):
        self.counts["steps"] += outputs.requires_grad
        return super().loss(outputs, targets) * (0.8 ** self.counts["steps"] if outputs.requires_grad else 1)

    def state_dict(self):
        return dict(self.counts)

    def load_state_dict(self, state):
        self.counts = dict(state)


class RandomOrder(Plain):
    def model(self):
        return Around(lambda self, x: self.layers(x[:, self.order]), order=nn.Buffer(torch.randperm(6)))


class CachedTable(Plain):
    def model(self):
        def forward(self, inputs):
            if self.table is None:
                self.table = torch.linspace(1, 2, 3)
            return self.layers(inputs) * self.table

        return Around(forward, table=None)


class Forces(Plain):
    """Its outputs are a gradient."""

    def model(self):
        def forward(self, inputs):
            energy = self.layers(inputs.requires_grad_()).tanh().sum()
            return torch.autograd.grad(energy, inputs, create_graph=True)[0][:, :3]

        return Around(forward)


class Temperature(Plain):
    def model(self):
        return Around(lambda self, x: self.layers(x) * self.heat.exp(), heat=nn.Parameter(torch.tensor(0.0)))


class HookedLayer(Plain):
    def model(self):
        model = perceptron()
        model[0].register_forward_hook(lambda _, __, outputs: 3 * outputs)
        return model


class HookedGradient(Plain):
    def model(self):
        model = perceptron()
        model[0].weight.register_hook(lambda gradient: gradient * 0)
        return model


class Branching(Plain):
    def model(self):
        return Around(lambda self, x: self.layers(x if x.sum() > 0 else -x))


class Normed(Plain):
    def model(self):
        return nn.Sequential(nn.BatchNorm1d(6), perceptron())


class TwoOutputs(Plain):
    def model(self):
        return Around(lambda self, x: (self.layers(x), self.side(x)), side=nn.Linear(6, 3))

    def loss(self, outputs, targets):
        return sum(functional.cross_entropy(each, targets) for each in outputs)


class Named(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = perceptron()

    def forward(self, left, right, labels=None):
        logits = self.layers(torch.cat([left, right], 1))
        return {"loss": functional.cross_entropy(logits, labels), "logits": logits, "cache": object()}


class Dicts(Plain):
    """Evaluates in batches of unequal sizes, whose mean losses must be weighted."""

    evaluation_batch = 7

    def model(self):
        return Named()

    def examples(self, inputs, labels):
        return [{"left": x[:2], "right": x[2:].tolist(), "label": int(y)} for x, y in zip(inputs, labels, strict=True)]


class Arrays(Plain):
    def examples(self, inputs, labels):
        return inputs.double().numpy(), labels.numpy().astype(np.int32)


class InDataset(Plain):
    def examples(self, inputs, labels):
        return TensorDataset(inputs, labels)


class Sparse(Plain):
    def model(self):
        return nn.Sequential(nn.EmbeddingBag(2, 6, sparse=True), perceptron())

    def examples(self, inputs, labels):
        return p2pfl.Examples((inputs > 0).long(), labels)

    def optimizer(self, parameters):
        return torch.optim.SGD(parameters, lr=0.1, momentum=0.9)


class Wrapper(nn.Module):
    """Passes attributes on to the module in it, as `torch.compile` does, which takes seconds to load."""

    def __init__(self, inner):
        super().__init__()
        self._modules["_orig_mod"] = inner

    def __setattr__(self, name, value):
        setattr(self._modules["_orig_mod"], name, value)

    def forward(self, inputs):
        return self._modules["_orig_mod"](inputs)


class FrozenInWrapper(Plain):
    def model(self):
        model = perceptron()
        model[0].requires_grad_(False)
        return Wrapper(model)


class OwnLoop(p2pfl.LoopTask):
    """Does what `WarmUp` does."""

    def model(self):
        return perceptron()

    def setup(self, model):
        self.optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
        self.schedule = torch.optim.lr_scheduler.LinearLR(self.optimizer, start_factor=0.001, total_iters=5)

    def train(self, model, round):
        inputs, labels = clouds(1)
        for _ in range(self.local_steps):
            self.optimizer.zero_grad()
            functional.cross_entropy(model(inputs), labels).backward()
            self.optimizer.step()
            self.schedule.step()

    def evaluate(self, model):
        inputs, labels = clouds(0)
        return {"loss": functional.cross_entropy(model(inputs), labels)}


class LooseProjection(Plain):
    def model(self):
        return Around(lambda self, x: self.layers(x @ self.projection), projection=torch.randn(6, 6))


class LooseList(Plain):
    def model(self):
        return Around(lambda self, x: self.layers(x[:, self.order]), order=torch.randperm(6).tolist())


class Dropping(Plain):
    def model(self):
        return nn.Sequential(nn.Dropout(0.5), perceptron())


class Recentered(Plain):
    """Writes a buffer in its fifth step."""

    def model(self):
        def forward(self, inputs):
            self.steps += self.training
            if self.training and self.steps == 5:
                self.center.copy_(inputs.mean(0))
            return self.layers(inputs - self.center)

        return Around(forward, center=nn.Buffer(torch.zeros(6)), steps=0)


class SaysRecentered(Recentered):
    changing_buffers = ("center",)


class OwnHeads(Plain):
    outputs = 3

    def for_member(self, settings):
        self.outputs = settings.get("outputs", 3)

    def model(self):
        return nn.Sequential(nn.Linear(6, 8), nn.ReLU(), nn.Linear(8, self.outputs))
