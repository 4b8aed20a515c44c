"""What each kind of trainer sends and stores. Members of different releases average these vectors with each other.

`python -m tests.learning.pinned` adds the cases that `pinned.json.xz` lacks, and never replaces one.
"""

import json
import lzma
import random
from itertools import product
from pathlib import Path

import numpy as np
import torch
from torch import nn

from p2pfl.core.terms import AveragingTerms, PrivacyTerms, TrainingTerms
from p2pfl.learning.dp_sgd.steps import ExampleNoise
from p2pfl.learning.loading.task_loader import read_data
from p2pfl.learning.loop_task import LoopTask
from p2pfl.learning.task import Data, Examples, Task
from p2pfl.learning.trainers.make_trainer import make_trainer
from p2pfl.learning.trainers.sum_encoding import SumTerms
from p2pfl.learning.vector import flatten
from p2pfl.node.jobs.training.setup import plan_for
from tests.pump import charter_for

PINS = Path(__file__).with_name("pinned.json.xz")
ROUNDS = 4
STORED_BEFORE = 2
"""The round before which the checkpoint is taken."""
MISSED = 3
"""The round that begins without an average."""

# Formulas in place of random numbers, and no ReLU: another CPU then changes only the last digits.
INPUTS = torch.arange(24.0).mul(1.7).sin().view(12, 2)
TARGETS = (INPUTS[:, 0] > 0).long()


class Small(Task):
    def __init__(self, has_buffers, scale=300.0):
        self.has_buffers = has_buffers
        self.inputs = INPUTS * torch.tensor([1.0, scale]) if has_buffers else INPUTS

    def model(self):
        model = nn.Sequential(nn.BatchNorm1d(2) if self.has_buffers else nn.Tanh(), nn.Linear(2, 2))
        model[1].weight.data = torch.tensor([[0.5, -0.25], [0.125, 0.75]])
        model[1].bias.data = torch.tensor([17.0, 17.5])  # so large that they are sent as differences
        if self.has_buffers:
            model.register_buffer("table", torch.tensor([3.0]))
        return model

    def data(self, settings):
        return Data(Examples(self.inputs, TARGETS), Examples(self.inputs, TARGETS))

    def optimizer(self, parameters):
        return torch.optim.SGD(parameters, lr=0.25)


class Looping(Small, LoopTask):
    def data(self, settings):
        return len(TARGETS)

    def setup(self, model):
        self.sgd = torch.optim.SGD(model.parameters(), lr=0.25, momentum=0.5)

    def train(self, model, round):
        self.sgd.zero_grad()
        nn.functional.cross_entropy(model(self.inputs), TARGETS).backward()
        self.sgd.step()

    def evaluate(self, model):
        return {}


def around(inner):
    return {"algorithm": "partial-sharing", "options": {"personal": ("1.weight",), "inner": inner}}


SUMS = {
    "plain": {"masks": "off"},
    "32": {},
    "16": {"bits": 16},
    "8": {"bits": 8},
    "first release": {"bounds": None, "protection": None},
}
WHOLE = ("plain", "32", "first release")
TRAINERS = {
    "fedavg": ({}, SUMS),
    "clipped": ({"clip_norm": 0.05}, SUMS),
    "loop": ({}, SUMS),
    "loop with diloco": ({"algorithm": "diloco", "clip_norm": 0.05}, SUMS),
    "dp-sgd": ({}, SUMS),
    "patience": ({"patience": 2, "clip_norm": 1.0}, WHOLE),
    "momentum": ({"algorithm": "local-sgd", "options": {"beta": 0.5}}, SUMS),
    "fedprox": ({"algorithm": "fedprox", "options": {"mu": 0.5}}, SUMS),
    "qg-dsgdm": ({"algorithm": "qg-dsgdm"}, SUMS),
    "k-gt": ({"algorithm": "k-gt"}, WHOLE),
    "gradient-tracking": ({"algorithm": "gradient-tracking", "local_steps": 1}, ["plain"]),
    "personal": (around("local-sgd") | {"clip_norm": 0.01}, SUMS),
    "personal diloco": (around("diloco"), SUMS),
    "personal k-gt": (around("k-gt"), WHOLE),
}
CASES = [
    f"{kind}/{sums}/{buffers}"
    for kind, (_, all_sums) in TRAINERS.items()
    for sums, buffers in product(all_sums, ("bare", "buffers"))
    if (kind, buffers) != ("dp-sgd", "buffers")  # DP-SGD refuses batch norm.
]


class Member:
    """The trainer of a case, its first vector and its plan, as a peer makes them."""

    def __init__(self, case):
        kind, sums, buffers = case.split("/")
        task = (Looping if kind.startswith("loop") else Small)(buffers == "buffers", 9.0 if "k-gt" in kind else 300.0)
        start = flatten(task.model())
        charter = charter_for(4, len(start))
        examples = {"noise": 2.0, "clip": 1.0, "epsilon": 9.0, "samples_min": 12}
        terms = {
            "training": TrainingTerms(**{"rounds": ROUNDS + 1, "batch_size": 5} | TRAINERS[kind][0]),
            "averaging": AveragingTerms(**{"bounds": "measured", "protection": 4} | SUMS[sums]),
            "model": charter.model.model_copy(update={"averaged": "trained"}),
            "privacy": PrivacyTerms(examples=examples) if kind == "dp-sgd" else None,
        }
        charter = charter.model_copy(update=terms)
        self._random = random.Random(0)  # noqa: S311 - the noise must be repeatable
        noise = ExampleNoise.of(charter, self._random.randbytes)
        self.trainer = make_trainer(
            task, read_data(task, {}), charter.training, charter.averaging, 1, noise, sums=SumTerms.of(charter)
        )
        self.first = self.trainer.begin(start)
        self.plan = plan_for(charter, charter.roster()[0], task, self.trainer.layout)

    def send(self, last_sent, round):
        """Train from what stands for the average of the last vector with those of others."""
        self._random.seed(round)
        average = np.float32(0.75) * np.float32(last_sent) + np.float32(0.25) * self.first
        return self.trainer.train(average, round, mixed=round not in (0, MISSED)).vector


def record(case):
    member = Member(case)
    sent = [member.first]
    for round in range(ROUNDS):
        if round == STORED_BEFORE:
            state = member.trainer.state()
        sent.append(member.send(sent[-1], round))
    bound = member.plan.norm_bound
    places = {name: getattr(bound, name) for name in ("statistics", "exempt", "variances", "buffers")}
    return {
        "sent": [vector.tolist() for vector in sent],
        "model": member.trainer.model_after(sent[-1], True).tolist(),
        "state": state.hex(),
        "bound": [member.plan.max_step, bound.step, bound.values],
        "places": {name: each.positions.tolist() for name, each in places.items() if each is not None},
    }


def read_pins():
    return json.loads(lzma.decompress(PINS.read_bytes())) if PINS.exists() else {}


if __name__ == "__main__":
    pins = {case: record(case) for case in CASES} | read_pins()
    PINS.write_bytes(lzma.compress(json.dumps(pins).encode()))
