"""Four members with AdamW, of which the first is unusual, mistaken or malicious: what that costs the others."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial

import numpy as np
import torch
from learning.accuracy_members import Member, federate
from learning.accuracy_programs import Examples, accuracy, adam, digits, mlp
from sklearn.datasets import load_diabetes
from sklearn.metrics import r2_score
from torch import Tensor, nn
from torch.nn import functional
from torch.optim import Optimizer

from p2pfl.core.terms.hints import TrialUpdate
from p2pfl.learning.adam_moments import SharedMoments
from p2pfl.learning.vector import Vector, flatten

MEMBERS = 4
STEPS = 150
IID = 1e4
FALSE_MOMENT = 64.0
"""It stands for 17 million times the mean."""
PERCEPTRON = partial(mlp, 64, 32, 10)


class Liar(SharedMoments):
    """Sends `FALSE_MOMENT` at these places of each tensor's moments."""

    def __init__(self, places: slice | list[int]) -> None:
        super().__init__()
        self._places = places

    def send(self, parameters: Mapping[str, Tensor], optimizers: Iterable[Optimizer]) -> Vector:
        """See `SharedMoments.send`."""
        parts = [SharedMoments().send({name: tensor}, optimizers) for name, tensor in parameters.items()]
        for part in parts:
            part[self._places] = FALSE_MOMENT
        return np.concatenate(parts)


class Branched(nn.Module):
    """A member without the last 48 inputs never trains their layer."""

    def __init__(self) -> None:
        super().__init__()
        self.common = nn.Linear(16, 32)
        self.rare = nn.Linear(48, 32, bias=False)
        self.head = nn.Linear(32, 10)

    def forward(self, x: Tensor) -> Tensor:
        """Return logits, [batch, 10], for pixels, [batch, 64]."""
        extra = self.rare(x[:, 16:]) if x[:, 16:].any() else 0
        logits: Tensor = self.head(functional.relu(self.common(x[:, :16]) + extra))
        return logits


@dataclass(frozen=True)
class Case:
    """The names in `CASES` and `MISTAKES` explain `oddity` and `factor`. `steps` are those of a round."""

    oddity: str = ""
    alpha: float = 0.5
    model: Callable[[], nn.Module] = PERCEPTRON
    lr: float = 3e-3
    steps: int = 10
    factor: float = 100
    lies_at: slice | list[int] | None = None


CASES = {
    "a loss times 100": Case("loss"),
    "a loss times 100, IID": Case("loss", IID),
    "targets times 10": Case("targets", IID, partial(mlp, 10, 32, 1), lr=0.03),
    "inputs times 255": Case("inputs", IID),
    "a column times 1000": Case("column"),
    "only four rows": Case("small"),
    "feature shift at all members": Case("shift", IID),
    "a layer that one member trains": Case("branch", IID, Branched),
    "the same, one step a round": Case("branch", IID, Branched, lr=0.01, steps=1),
    "false moments, all high": Case(lr=0.03, lies_at=slice(None)),
    "a false peak": Case(lr=0.03, lies_at=[0, -1]),
    "a false peak, one step a round": Case(lr=0.03, steps=1, lies_at=[0, -1]),
}

MISTAKES = {
    **{name: case for name, case in CASES.items() if case.oddity in ("loss", "targets", "inputs", "column")},
    "a rate times 10": Case("rate", factor=10),
    "a rate times 100": Case("rate"),
    "a rate times 100, IID": Case("rate", IID),
}


def points_behind(case: Case, seed: int) -> float | None:
    """Return how far a mistake leaves the others' model behind that without it; None if it stops its member."""
    honest: list[float] = []
    right = score_of(case, seed, algorithm="spectral", is_corrected=True, lengths=honest)
    mistaken: list[float] = []
    wrong = score_of(case, seed, algorithm="spectral", lengths=mistaken)
    if mistaken[0] > TrialUpdate.rounded(max(honest), case.steps).limit(case.steps):
        return None
    return right - wrong


def score_of(
    case: Case,
    seed: int,
    *,
    shares_moments: bool = True,
    algorithm: str = "fedavg",
    is_corrected: bool = False,
    lengths: list[float] | None = None,
) -> float:
    """Return the accuracy of the last average in percent; for the regression, 100 R^2.

    With `is_corrected`, the first member is like the others. `lengths` gets each update's, in the order of training.
    """
    torch.manual_seed(seed)
    random = np.random.default_rng(seed)
    is_regression = case.oddity == "targets"
    inputs, targets = _diabetes() if is_regression else digits()
    order = random.permutation(len(targets))
    inputs, targets = inputs[order], targets[order]
    owners = _owners((targets[:, 0] / 90).long() if is_regression else targets, case.alpha, random)
    held = len(targets) // 3
    parts = [held + np.flatnonzero(owners[held:] == at) for at in range(MEMBERS)]
    _distort("" if is_corrected else case.oddity, (inputs, targets), owners, parts)
    loss_of = functional.mse_loss if is_regression else functional.cross_entropy

    def train(at: int, model: nn.Module, optimizer: Optimizer, _: int) -> None:
        oddity = "" if at or is_corrected else case.oddity
        optimizer.param_groups[0]["lr"] = case.lr * case.factor if oddity == "rate" else case.lr
        before = flatten(model)
        for rows in random.choice(parts[at], (1 if oddity == "small" else case.steps, 32)):
            optimizer.zero_grad()
            loss = loss_of(model(inputs[rows]), targets[rows])
            torch.autograd.backward(case.factor * loss if oddity == "loss" else loss)
            optimizer.step()
        if lengths is not None:
            lengths.append(float(np.linalg.norm(flatten(model) - before)))

    def test(model: nn.Module) -> float:
        outputs = model(inputs[:held])
        return 100 * float(r2_score(targets[:held], outputs)) if is_regression else accuracy(outputs, targets[:held])

    initial = case.model()
    members = [Member(initial, adam(case.lr, 0.01), partial(train, at)) for at in range(MEMBERS)]
    if case.lies_at is not None:
        members[0].shared_moments = Liar(case.lies_at)
    return federate(members, test, STEPS // case.steps, algorithm=algorithm, shares_moments=shares_moments)


def _diabetes() -> Examples:
    inputs, targets = (torch.tensor(each).float() for each in load_diabetes(return_X_y=True, scaled=False))
    return (inputs - inputs.mean(0)) / inputs.std(0), targets[:, None]


def _owners(classes: Tensor, alpha: float, random: np.random.Generator) -> np.ndarray:
    """Return each row's member. Unlike a trial's parts, these differ in size."""
    while True:
        edges = random.dirichlet([alpha] * MEMBERS, int(classes.max()) + 1).cumsum(1)
        owners: np.ndarray = (random.random((len(classes), 1)) > edges[classes.numpy()]).sum(1)
        if np.bincount(owners, minlength=MEMBERS).min() >= 20:
            return owners


def _distort(oddity: str, examples: Examples, owners: np.ndarray, parts: list[np.ndarray]) -> None:
    inputs, targets = examples
    match oddity:
        case "small":
            parts[0] = parts[0][:4]
        case "shift":
            inputs *= torch.logspace(-0.7, 0.7, MEMBERS)[owners, None]
            inputs += 0.5 * torch.randn(MEMBERS, inputs.shape[1])[owners]
        case "targets":
            targets[parts[0]] *= 10
        case "inputs":
            inputs[parts[0]] *= 255
        case "column":
            inputs[parts[0], 20] *= 1000
        case "branch":
            inputs[owners > 0, 16:] = 0
