"""What a site's own statistics of batch norm cost, and which members are warned that theirs are far from the average.

    python benchmarks/own_statistics.py      # about five minutes; needs Debian's dataset-fashion-mnist

Cost: a ResNet-18 for CIFAR makes rounds of 10 steps on 32 images of 32 by 32 pixels, with `own_statistics=True`, an
evaluation in each round, and files on the disk. The figure is the time in the code that keeps and shows the statistics,
with its waits for the disk, as a share of the training's time. Longer rounds cost no more.

Warning: a CNN and a perceptron train on digits and on Fashion-MNIST with FedAvg in one process, for 16 rounds of 5
steps. Under label skew the inputs are alike, so each warning counts as false. In the other jobs the classes are mixed
evenly, and the first of three members has other pixels.
"""

import argparse
import copy
import itertools
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from harness.calibration import report
from learning.accuracy_fashion import DEBIAN_FOLDER, images
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.nn.functional import avg_pool2d, cross_entropy, relu

from p2pfl.core.terms import TrainingTerms
from p2pfl.node.disk.own_statistics import Statistics
from p2pfl.node.jobs.training.script.messages import Evaluate, Evaluated
from p2pfl.script.links.peer_link import PeerLink
from p2pfl.script.mistakes.far_statistics import FarStatistics
from p2pfl.script.model.norm_layers import NormLayers
from p2pfl.script.own_statistics import OwnStatistics
from p2pfl.script.torch_weights import TorchWeights

COST = 0.02
FALSE_WARNINGS = 0.02
SKEWS = ((3, 0.5), (3, 0.1), (8, 0.1))
"""The number of members, and the Dirichlet concentration."""
PIXELS: dict[str, Callable[[Tensor], Tensor]] = {
    "times 16": lambda pixels: pixels * 16,
    "times 0.3": lambda pixels: pixels * 0.3,
    "times 0.6": lambda pixels: pixels * 0.6,
    "plus 0.3": lambda pixels: pixels + 0.3,
    "plus 1": lambda pixels: pixels + 1,
}
HARM = 0.1
"""A member counts as harmed if its own statistics add so much accuracy."""
Examples = tuple[Tensor, Tensor]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=14, help="of ResNet-18")
    parser.add_argument("--steps", type=int, default=10, help="in each of them")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--only-digits", action="store_true")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    added, trained = round_seconds(arguments.rounds, arguments.steps)
    share = sum(added) / sum(trained)
    print(f"own statistics add {1e3 * statistics.mean(added):.0f} ms, at most {1e3 * max(added):.0f} ms: {share:.2%}")
    figures: dict[str, Any] = {"added seconds": statistics.mean(added), "round seconds": statistics.mean(trained)}
    targets = {"share of a round of ResNet-18": {"value": round(share, 4), "target": COST, "met": share < COST}}

    jobs = list(
        itertools.product(datasets(only_digits=arguments.only_digits), (cnn, perceptron), range(arguments.seeds))
    )
    skewed = [is_warned for job in jobs for skew in SKEWS for is_warned, _ in members_of(*job, *skew)]
    print(f"label skew: {sum(skewed)} of {len(skewed)} members warned")
    false = statistics.mean(skewed)
    targets["warned under label skew"] = {"value": false, "target": FALSE_WARNINGS, "met": false <= FALSE_WARNINGS}
    for name, change in PIXELS.items():
        members = [member for job in jobs for member in members_of(*job, 3, 100, change)]
        harmed = [is_warned for is_warned, gain in members if gain > HARM]
        warned = sum(is_warned for is_warned, _ in members)
        print(
            f"pixels {name}: {warned} of {len(members)} members warned, and {sum(harmed)} of the {len(harmed)} harmed"
        )
        figures[name] = {"members": len(members), "warned": warned, "harmed": len(harmed), "both": sum(harmed)}
    report("own_statistics", figures, targets)


class Block(nn.Module):
    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        stride = outputs // inputs
        self.first = normed(inputs, outputs, 3, stride)
        self.second = normed(outputs, outputs, 3, 1)
        self.shortcut = nn.Identity() if stride == 1 else normed(inputs, outputs, 1, stride)

    def forward(self, x: Tensor) -> Tensor:
        return relu(self.second(relu(self.first(x))) + self.shortcut(x))


def normed(inputs: int, outputs: int, kernel: int, stride: int) -> nn.Module:
    return nn.Sequential(nn.Conv2d(inputs, outputs, kernel, stride, kernel // 2, bias=False), nn.BatchNorm2d(outputs))


def round_seconds(rounds: int, steps: int) -> tuple[list[float], list[float]]:
    """Return the time that own statistics add to each round of ResNet-18, and that of its training."""
    blocks = itertools.starmap(Block, itertools.pairwise([64, *sorted(2 * [64, 128, 256, 512])]))
    model = nn.Sequential(
        normed(3, 64, 3, 1), nn.ReLU(), *blocks, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(512, 10)
    )
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    charter = SimpleNamespace(privacy=None, training=TrainingTerms())
    terms: Any = SimpleNamespace(charter=charter, buffers=dict(model.named_buffers()), constants=(), tied=())
    terms.shapes = {name: tensor.shape for name, tensor in model.state_dict().items()}
    evaluation: Any = SimpleNamespace(evaluate=lambda *_: Evaluated({}))
    added, trained = [], []
    with tempfile.TemporaryDirectory() as folder:
        peer: Any = SimpleNamespace(home=lambda: SimpleNamespace(run_path=Path(folder)))
        link: Any = PeerLink(peer)
        link.terms = lambda: terms
        own = OwnStatistics(link, TorchWeights(model, []), is_wanted=True)
        own.follow(terms, {name: name for name in model.state_dict()})
        for number in range(rounds):
            average = copy.deepcopy(model.state_dict())
            began = time.perf_counter()
            own.evaluate(evaluation, Evaluate(after_rounds=number), "")
            outside = time.perf_counter() - began
            model.load_state_dict(average)
            began = time.perf_counter()
            with own.round(number):
                model[1](torch.zeros(1))  # This calls the hook, which brings the average back.
                training_began = time.perf_counter()
                for _ in range(steps):
                    step(model, optimizer, (torch.randn(32, 3, 32, 32), torch.randint(10, (32,))))
                trained.append(time.perf_counter() - training_began)
            added.append(outside + time.perf_counter() - began - trained[-1])
    return added, trained


def step(model: nn.Module, optimizer: torch.optim.Optimizer, batch: Examples) -> None:
    optimizer.zero_grad()
    cross_entropy(model(batch[0]), batch[1]).backward()  # type: ignore[no-untyped-call]
    optimizer.step()


def datasets(*, only_digits: bool) -> Iterator[Examples]:
    """Yield images [examples, 1, side, side] with pixels from 0 to 1, and their classes."""
    digits = load_digits()
    yield torch.tensor(digits.images / 16, dtype=torch.float32)[:, None], torch.tensor(digits.target)
    if not only_digits:
        pixels, classes = (each[:6000] for each in images(DEBIAN_FOLDER))
        yield avg_pool2d((pixels - pixels.min()).view(-1, 1, 28, 28) / (pixels.max() - pixels.min()), 2), classes


def cnn(side: int) -> nn.Module:
    head = nn.Linear(16 * ((side + 3) // 4) ** 2, 10)
    return nn.Sequential(normed(1, 8, 3, 2), nn.ReLU(), normed(8, 16, 3, 2), nn.ReLU(), nn.Flatten(), head)


def perceptron(side: int) -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(side * side, 32), nn.BatchNorm1d(32), nn.ReLU(), nn.Linear(32, 10))


class Member:
    def __init__(self, model: nn.Module, examples: Examples) -> None:
        self.model = copy.deepcopy(model)
        self.is_warned = False
        self._examples = examples
        self._layers = NormLayers(self.model, {name: name for name in model.state_dict()})
        self._watch = FarStatistics()
        self._own: Statistics = {}

    def load(self, state: dict[str, Tensor]) -> None:
        self.model.load_state_dict(state)
        average = self._layers.take_average()
        self._layers.take_own(self._own)
        self.is_warned |= self._watch.mistake_in(average, self._own, self._layers.initial_shares) is not None

    def train(self) -> dict[str, Tensor]:
        inputs, classes = self._examples
        optimizer = torch.optim.SGD(self.model.parameters(), 0.1)
        for rows in torch.randint(len(classes), (5, 32)):
            step(self.model, optimizer, (inputs[rows], classes[rows]))
        self._own = self._layers.own_after_round() or {}
        return self.model.state_dict()

    def gain(self) -> float:
        """Return the accuracy that its own statistics add, on its examples."""
        inputs, classes = self._examples
        plain = (self.model.eval()(inputs).argmax(1) == classes).float().mean()
        self._layers.show_own()
        return float((self.model(inputs).argmax(1) == classes).float().mean() - plain)


def members_of(
    data: Examples,
    network: Callable[[int], nn.Module],
    seed: int,
    count: int,
    alpha: float,
    change: Callable[[Tensor], Tensor] = torch.clone,
) -> list[tuple[bool, float]]:
    """Run a job. Return for each member whether it is warned, and what its own statistics gain."""
    inputs, classes = data
    random = np.random.default_rng(seed)
    torch.manual_seed(seed)
    sites = np.zeros(1, int)
    while np.bincount(sites, minlength=count).min() < 32:
        shares = random.dirichlet([alpha] * count, 10)
        sites = np.array([random.choice(count, p=shares[label]) for label in classes.tolist()])
    parts = [(inputs[sites == site], classes[sites == site]) for site in range(count)]
    parts[0] = change(parts[0][0]), parts[0][1]
    model = network(inputs.shape[-1])
    members = [Member(model, part) for part in parts]
    for member in members:
        member.load(model.state_dict())
    for _ in range(16):
        trained = [member.train() for member in members]
        average = {name: torch.stack([each[name] for each in trained]).float().mean(0) for name in trained[0]}
        for member in members:
            member.load(average)
    return [(member.is_warned, member.gain()) for member in members]


if __name__ == "__main__":
    main()
