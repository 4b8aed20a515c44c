"""One run of `accuracy.py`: a program, a division of its data, and a way to train."""

import json
import math
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

import networkx as nx
import torch
from learning.accuracy_members import Member, federate
from learning.accuracy_programs import Batches, Cell, Program
from torch import nn
from torch.optim import Optimizer

from p2pfl.core.errors import RoundFailed
from p2pfl.learning.partition import dirichlet, iid
from p2pfl.trial.short_rounds import rounds_in_epoch


class Way(NamedTuple):
    algorithm: str
    is_ring: bool = False
    has_short_rounds: bool = False
    shares_moments: bool = True


WAYS = {
    "centralized": Way("fedavg", shares_moments=False),
    "plain": Way("fedavg", shares_moments=False),
    "fedavg": Way("fedavg"),
    "fedavgm": Way("fedavgm"),
    "spectral": Way("spectral"),
    "short-rounds": Way("spectral", has_short_rounds=True),
    "ring-diffusion": Way("exact-diffusion", is_ring=True),
    "ring-spectral": Way("spectral-diffusion", is_ring=True),
}
"""`fedavg` and `ring-diffusion` were the defaults of release 0.8.0."""


def members_of(program: Program, cell: Cell, rounds_per_epoch: int = 1) -> list[Member]:
    def train(epochs: Sequence[Batches], model: nn.Module, optimizer: Optimizer, round: int) -> None:
        epoch, part = divmod(round, rounds_per_epoch)
        first, end = (len(epochs[epoch]) * at // rounds_per_epoch for at in (part, part + 1))
        program.train(model, optimizer, epochs[epoch][first:end], epoch)

    classes = program.classes.numpy()  # Loading the data may draw random numbers, so it precedes the seed.
    if cell.alpha is None:
        parts = iid(program.rows, cell.members, cell.seed)
    else:
        parts = dirichlet(classes, cell.members, cell.alpha, cell.seed)
    torch.manual_seed(cell.seed)
    initial = program.model()
    return [Member(initial, program.optimizer, partial(train, epochs)) for epochs in program.plan(parts, cell.seed)]


def run(program: Program, cell: Cell, way: Way) -> float | None:
    """Return the last score; None if the training has diverged."""
    steps = math.ceil(program.rows // cell.members / program.batch)
    rounds_per_epoch = rounds_in_epoch(steps) if way.has_short_rounds else 1
    try:
        score = federate(
            members_of(program, cell, rounds_per_epoch),
            program.test,
            program.epochs * rounds_per_epoch,
            algorithm=way.algorithm,
            shares_moments=way.shares_moments,
            graph=nx.cycle_graph(cell.members) if way.is_ring else None,
            groups=1 if way.is_ring else cell.groups,
            seed=cell.seed,
        )
    except RoundFailed:
        return None
    return score if math.isfinite(score) else None


class Results:
    """Scores, each computed once. With a file, which has a line of JSON for each, they outlast the process."""

    def __init__(self, file: Path | None) -> None:
        self._file = file
        lines = file.read_text().splitlines() if file and file.exists() else []
        self._scores: dict[str, float | None] = {line["run"]: line["score"] for line in map(json.loads, lines)}

    def score(self, name: str, program: Program, cell: Cell, way: str) -> float | None:
        if way == "centralized":
            cell = Cell(1, None, cell.seed)
        key = " ".join(map(str, (name, program.epochs, *cell, way)))
        if key not in self._scores:
            began = time.process_time()
            self._scores[key] = run(program, cell, WAYS[way])
            if self._file:
                line = {"run": key, "score": self._scores[key], "cpu_seconds": round(time.process_time() - began, 2)}
                with self._file.open("a") as file:
                    print(json.dumps(line), file=file)
        return self._scores[key]
