"""What a site's own statistics of batch norm cost and gain with default settings, and who is warned of far ones.

    python benchmarks/own_statistics.py      # about ten minutes; needs Debian's dataset-fashion-mnist

Cost: a ResNet-18 for CIFAR makes rounds of 10 steps on 32 images of 32 by 32 pixels, with files on the disk. Each round
is evaluated on a quarter as many images. The figure is the time for keeping and comparing the statistics, with its
waits for the disk, as a share of the rest.

Sites: real trials of the programs in `learning/accuracy_scanners.py`. The figure is the worst site's gap to training
alone.

Choice and warning: a CNN and a perceptron train on digits and on Fashion-MNIST with FedAvg in one process, for 16
rounds of 5 steps. A member chooses by a fifth of its examples, and two other fifths show what that has gained. Under
label skew the inputs are alike, so each warning of a script without `evaluate=` counts as false. In the other jobs the
classes are mixed evenly, and the first of three members has other pixels.
"""

import argparse
import copy
import itertools
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import torch
from harness.calibration import report
from learning.accuracy_fashion import DEBIAN_FOLDER, images
from learning.accuracy_scanners import PROGRAMS
from learning.accuracy_verdicts import scanner_trial
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.nn.functional import avg_pool2d, cross_entropy, relu

from p2pfl.core.gain import gain_of
from p2pfl.core.terms import TrainingTerms
from p2pfl.node.disk.own_statistics import Statistics
from p2pfl.node.jobs.training.script.messages import Evaluate, Evaluated
from p2pfl.script.links.peer_link import PeerLink
from p2pfl.script.mistakes.far_statistics import FarStatistics
from p2pfl.script.model.norm_layers import NormLayers
from p2pfl.script.own_statistics import SPACING, OwnStatistics, prefers_own
from p2pfl.script.torch_weights import TorchWeights

COST = 0.03
GAP = 3
LOSS = 1
ROUNDS = 16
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
HARM = 10
"""A member counts as harmed if its own statistics add so many points of accuracy."""
Examples = tuple[Tensor, Tensor]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=14, help="of ResNet-18")
    parser.add_argument("--steps", type=int, default=10, help="in each of them")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--trials", type=int, default=1, help="seeds for each program of the sites")
    parser.add_argument("--only-digits", action="store_true")
    parser.add_argument("--fashion-mnist", type=Path, default=DEBIAN_FOLDER, metavar="FOLDER")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    added, trained = round_seconds(arguments.rounds, arguments.steps)
    share = sum(added) / sum(trained)
    print(f"own statistics add {1e3 * statistics.mean(added):.0f} ms, at most {1e3 * max(added):.0f} ms: {share:.2%}")
    figures: dict[str, Any] = {"added seconds": statistics.mean(added), "round seconds": statistics.mean(trained)}
    targets = {"share of a job of ResNet-18": at_most(share, COST)}

    gaps = []
    for name, seed in itertools.product(["digits"] if arguments.only_digits else PROGRAMS, range(arguments.trials)):
        gaps.append(
            max(site["alone"] - site["federated"] for site in scanner_trial(name, seed, arguments.fashion_mnist))
        )
        print(f"{name}, seed {seed}: the worst site is {gaps[-1]:.1f} points behind training alone")
    if gaps:
        targets["points that the worst site is behind training alone"] = at_most(max(gaps), GAP)

    data = datasets(None if arguments.only_digits else arguments.fashion_mnist)
    jobs = list(itertools.product(data, (cnn, perceptron), range(arguments.seeds)))
    kinds = {"label skew": [member for job in jobs for skew in SKEWS for member in members_of(*job, *skew)]}
    for name, change in PIXELS.items():
        kinds[f"pixels {name}"] = [member for job in jobs for member in members_of(*job, 3, 100, change)]
    for name, members in kinds.items():
        figures[name] = figures_of(members)
        print(f"{name}: " + ", ".join(f"{key} {value:.3g}" for key, value in figures[name].items()))
    skewed = figures["label skew"]
    targets["warned under label skew"] = at_most(skewed["warned"] / skewed["members"], FALSE_WARNINGS)
    targets["points that a site loses by them"] = at_most(max(figures[name]["worst loss"] for name in kinds), LOSS)
    report("own_statistics", figures, targets)


def at_most(value: float, target: float) -> dict[str, Any]:
    return {"value": round(value, 4), "target": target, "met": value <= target}


class Outcome(NamedTuple):
    """`gain` is in points of accuracy on the member's test examples, with its own statistics."""

    is_warned: bool
    has_chosen: bool
    gain: float


def figures_of(members: Sequence[Outcome]) -> dict[str, float]:
    chosen = [each.gain for each in members if each.has_chosen]
    harmed = [each for each in members if each.gain > HARM]
    return {
        "members": len(members),
        "chosen": len(chosen),
        "mean gain": statistics.mean(chosen or [0]),
        "worst loss": -min([0, *chosen]),
        "losing": sum(gain < -LOSS for gain in chosen),
        "harmed": len(harmed),
        "harmed and chosen": sum(each.has_chosen for each in harmed),
        "warned": sum(each.is_warned for each in members),
        "harmed and warned": sum(each.is_warned for each in harmed),
    }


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
    """Return the time that own statistics add to each round of ResNet-18, and that of its training and evaluation."""
    blocks = itertools.starmap(Block, itertools.pairwise([64, *sorted(2 * [64, 128, 256, 512])]))
    model = nn.Sequential(
        normed(3, 64, 3, 1), nn.ReLU(), *blocks, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(512, 10)
    )
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    charter = SimpleNamespace(privacy=None, training=TrainingTerms(rounds=rounds))
    terms: Any = SimpleNamespace(charter=charter, buffers=dict(model.named_buffers()), constants=(), tied=())
    terms.shapes = {name: tensor.shape for name, tensor in model.state_dict().items()}
    added, trained = [], []

    @torch.no_grad()
    def measure() -> dict[str, float]:
        model.eval()(torch.randn(8 * steps, 3, 32, 32))
        model.train()
        return {}

    evaluation: Any = SimpleNamespace(
        evaluate=lambda *_: Evaluated({}), measure=measure, counted={}, modes_of=lambda _: {}
    )
    with tempfile.TemporaryDirectory() as folder:
        peer: Any = SimpleNamespace(home=lambda: SimpleNamespace(run_path=Path(folder)))
        link: Any = PeerLink(peer)
        link.terms = lambda: terms
        own = OwnStatistics(link, TorchWeights(model, []), is_wanted=None)
        own.follow(terms, {name: name for name in model.state_dict()})
        own.evaluate(evaluation, Evaluate(after_rounds=0), "")
        for number in range(rounds):
            average = copy.deepcopy(model.state_dict())
            began = time.perf_counter()
            with own.round(number):
                training_began = time.perf_counter()
                for _ in range(steps):
                    step(model, optimizer, (torch.randn(32, 3, 32, 32), torch.randint(10, (32,))))
                measure()
                trained.append(time.perf_counter() - training_began)
            own.store(number)
            inside = time.perf_counter() - began - trained[-1]
            model.load_state_dict({name: (each + average[name]) / 2 for name, each in model.state_dict().items()})
            began = time.perf_counter()
            own.evaluate(evaluation, Evaluate(after_rounds=number + 1), "")
            added.append(inside + time.perf_counter() - began)
    return added, trained


def step(model: nn.Module, optimizer: torch.optim.Optimizer, batch: Examples) -> None:
    optimizer.zero_grad()
    cross_entropy(model(batch[0]), batch[1]).backward()  # type: ignore[no-untyped-call]
    optimizer.step()


def datasets(fashion_mnist: Path | None) -> Iterator[Examples]:
    """Yield images [examples, 1, side, side] with pixels from 0 to 1, and their classes."""
    digits = load_digits()
    yield torch.tensor(digits.images / 16, dtype=torch.float32)[:, None], torch.tensor(digits.target)
    if fashion_mnist is not None:
        pixels, classes = (each[:6000] for each in images(fashion_mnist))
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
        self.has_chosen = False
        fifths = torch.arange(len(examples[1])) % 5
        parts = [(examples[0][rows], examples[1][rows]) for rows in (fifths < 2, fifths == 2, fifths > 2)]
        self._examples, self._validation, self._test = parts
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

    def choose(self) -> None:
        gain = gain_of(*self._plain_and_own(self._validation), {"accuracy": "max"})
        self.has_chosen = prefers_own(gain, has_them=self.has_chosen)

    def gain(self) -> float:
        plain, own = self._plain_and_own(self._test)
        return 100 * (own["accuracy"] - plain["accuracy"])

    @torch.no_grad()
    def _plain_and_own(self, examples: Examples) -> tuple[dict[str, float], dict[str, float]]:
        def metrics() -> dict[str, float]:
            accuracy = (self.model(inputs).argmax(1) == classes).float().mean()
            return {"accuracy": float(accuracy), "examples": len(classes)}

        inputs, classes = examples
        self.model.eval()
        with self._layers.trying(own=True):
            own = metrics()
        plain = metrics()
        self.model.train()
        return plain, own


def members_of(
    data: Examples,
    network: Callable[[int], nn.Module],
    seed: int,
    count: int,
    alpha: float,
    change: Callable[[Tensor], Tensor] = torch.clone,
) -> list[Outcome]:
    """Run a job."""
    inputs, classes = data
    random = np.random.default_rng(seed)
    torch.manual_seed(seed)
    sites = np.zeros(1, int)
    while np.bincount(sites, minlength=count).min() < 80:
        shares = random.dirichlet([alpha] * count, 10)
        sites = np.array([random.choice(count, p=shares[label]) for label in classes.tolist()])
    parts = [(inputs[sites == site], classes[sites == site]) for site in range(count)]
    parts[0] = change(parts[0][0]), parts[0][1]
    model = network(inputs.shape[-1])
    members = [Member(model, part) for part in parts]
    for member in members:
        member.load(model.state_dict())
    for rounds in range(1, ROUNDS + 1):
        trained = [member.train() for member in members]
        average = {name: torch.stack([each[name] for each in trained]).float().mean(0) for name in trained[0]}
        for member in members:
            member.load(average)
            if rounds in (SPACING, SPACING**2):
                member.choose()
    return [Outcome(member.is_warned, member.has_chosen, member.gain()) for member in members]


if __name__ == "__main__":
    main()
