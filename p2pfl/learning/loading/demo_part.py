"""One peer's part of the examples, for a demo whose task gives all of them to every peer."""

import random
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace

import numpy as np
import torch

from p2pfl.learning.examples import Examples
from p2pfl.learning.partition import share
from p2pfl.learning.seeding import seeded
from p2pfl.learning.task_contract import Data

BY_CLASS = ("dirichlet", "classes")
"""The partitions that need classes."""


@contextmanager
def same_draws() -> Iterator[None]:
    """Seed the global generators for a while, so that a task shuffles and splits its rows alike at all peers."""
    python_state = random.getstate()
    numpy_state = np.random.get_state()
    random.seed(0)
    np.random.seed(0)
    try:
        with seeded(0):
            yield
    finally:
        random.setstate(python_state)
        np.random.set_state(numpy_state)


def part_of(data: Data, part: Mapping[str, object]) -> Data:
    """Return the data with one peer's training examples. `part` has the settings of `partition.share`."""
    rows = torch.arange(len(data.train))
    classes = classes_of(data.train) if part.get("partition") in BY_CLASS else None
    numbered = Examples(rows, torch.zeros_like(rows) if classes is None else classes)
    own = share(numbered, part).inputs.long()
    persons = None if data.persons is None else data.persons[own.numpy()]
    return replace(data, train=data.train.subset(own), owners=None, persons=persons)


def classes_of(examples: Examples) -> torch.Tensor | None:
    """Return the class of each example, int64 [n]; None if the targets are no classes. Floats 0 and 1 are classes."""
    targets = examples.targets
    if not isinstance(targets, torch.Tensor) or targets.numel() != len(examples):
        return None
    if targets.is_floating_point() and not ((targets == 0) | (targets == 1)).all():
        return None
    return targets.flatten().long()
