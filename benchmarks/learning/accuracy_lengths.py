"""How long a member's first update is beside a trial's longest, for honest and for mistaken members."""

import copy
import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import numpy as np
import torch
from learning.accuracy_programs import Program
from torch import nn
from torch.nn.utils import parameters_to_vector

from p2pfl.core.terms.hints import TrialUpdate

STEPS = (2, 20, 200)
"""In a round, at sites that differ a hundredfold in size."""
ROUNDS = 6
WARM_UP = 500
"""In steps. The short trial ends long before."""
DIVERGING = ("white-edge", "full-batch")
"""Their rates are at the edge of stability, so that several steps on skewed rows diverge without any mistake."""


class Update(NamedTuple):
    length: float
    steps: int


def updates(
    program: Program, model: nn.Module, rows: np.ndarray, steps: int, rounds: range, rate: Callable[[int], float]
) -> Iterator[Update]:
    """Train a model in place, with a new optimizer. `rate` gives each step's factor on the learning rate."""
    random = np.random.default_rng(steps)
    optimizer = program.optimizer(model.parameters())
    usual = optimizer.defaults["lr"]
    for round in rounds:
        before = parameters_to_vector(model.parameters()).detach().float()
        for step in range(steps):
            optimizer.defaults["lr"] = usual * rate(round * steps + step)
            batch = torch.from_numpy(random.choice(rows, program.batch))
            program.train(model, optimizer, [batch], round)
        yield Update(float((parameters_to_vector(model.parameters()).detach() - before).norm()), steps)


def shares_of_limit(program: Program) -> Iterator[tuple[str, float]]:
    """Yield each site's first update over its limit, for trials and sites of each size. Beyond 1, the site stops."""
    program = replace(program, epochs=ROUNDS)
    classes = program.classes.numpy()
    everyone = np.arange(program.rows)
    skewed = everyone[classes <= np.quantile(classes, 0.2)] if classes.ndim == 1 else everyone[: program.rows // 5]
    torch.manual_seed(0)
    initial = program.model()
    trained = copy.deepcopy(initial)
    list(updates(program, trained, everyone, STEPS[1], range(ROUNDS // 2), lambda _: 1))

    def longest(
        steps: int,
        rounds: range = range(1),
        rate: Callable[[int], float] = lambda _: 1,
        rows: np.ndarray = everyone,
        model: nn.Module = initial,
        program: Program = program,
    ) -> Update:
        return max(updates(program, copy.deepcopy(model), rows, steps, rounds, rate))

    restart = range(ROUNDS // 2, ROUNDS // 2 + 1)
    sites = {
        "honest": [
            *(longest(steps, rows=rows) for steps in STEPS for rows in (everyone, skewed)),
            *(longest(steps, restart, rows=skewed, model=trained) for steps in STEPS),
        ],
        "a rate times 10": [longest(steps, rate=lambda _: 10) for steps in STEPS[:2]],
        "a rate times 100": [longest(steps, rate=lambda _: 100) for steps in STEPS],
    }
    inputs, *rest = program.data()
    if inputs.is_floating_point():
        scaled = replace(program, data=partial(tuple, [255 * inputs, *rest]))
        sites["inputs times 255"] = [longest(steps, program=scaled) for steps in STEPS[:2]]
    for steps in STEPS:
        trial = longest(steps, range(ROUNDS if steps < STEPS[-1] else 2))
        for name, firsts in sites.items():
            for first in firsts:
                is_alike = name != "honest" and first.steps == steps
                yield f"{name}, of the trial's size" if is_alike else name, _share(first, trial)
    warming = [longest(steps, rate=_rising) for steps in STEPS]
    for steps in STEPS[:2]:
        trial = longest(steps, range(3), _rising)
        for first in warming:
            yield "honest, if a trial inside a warm-up counted", _share(first, trial)


def _rising(step: int) -> float:
    return min(1, (step + 1) / WARM_UP)


def _share(first: Update, trial: Update) -> float:
    """Return infinity for an update that is not finite, which the peer refuses."""
    limit = TrialUpdate.rounded(*trial).limit(first.steps)
    return first.length / limit if math.isfinite(first.length) else math.inf
