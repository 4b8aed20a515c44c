"""Gives each simulated peer test examples like its training examples.

A *stratum* is a class, or an owner. A peer that has a tenth of a stratum's training examples gets a tenth of its test
examples. That is exact for partitions that look at nothing else. For the others, the result is compared with the
training examples, and there is none if it does not resemble them.
"""

import logging
import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from scipy.stats import chi2

from p2pfl.core.errors import InvalidConfig
from p2pfl.lab.dense.sampling import Indices, Shares, derived
from p2pfl.lab.scenario_partition import partition_of
from p2pfl.lab.settings.contracts import Partition
from p2pfl.lab.settings.plugins import load_own
from p2pfl.lab.settings.scenario import Scenario
from p2pfl.learning.loading.class_files import is_own
from p2pfl.learning.loading.demo_part import classes_of
from p2pfl.learning.nested import tensors
from p2pfl.learning.seeding import seeded
from p2pfl.learning.task import Data, Examples
from p2pfl.learning.trainers.call_checks import called

logger = logging.getLogger(__name__)

BY_CLASS = ("iid", "dirichlet", "classes", "quantity", "replacement")
"""The partitions that look at nothing but an example's class."""
MIN_EACH = 10
"""If peers would get fewer test examples on average, they share some: a guess."""
MAX_TRAITS = 64
"""How many input values, and how many classes, of an example are compared: a guess."""
FALSE_ALARM = 1e-6
"""How often shares that are drawn alike count as different."""
AT_ONCE = 256
"""How many examples are read at a time."""

Parts = Sequence[Indices]
"""For each peer, the positions of its examples."""
Traits = NDArray[np.bool_]


def held_out_parts(scenario: Scenario, data: Data, seed: int) -> Parts | None:
    """Return each peer's positions in `data.test`, perhaps none. Warn and return None if they cannot be told.

    Raises:
        InvalidConfig: `divide_test` of the user's partition fails, or returns something else than positions.
    """
    if len(data.test) < 2 or not scenario.evaluation.peers:  # The only test example of `quadratics` is the optimum.
        return None
    name = scenario.data.partition
    train = _parts(partition_of(scenario, data, seed))
    random = np.random.Generator(np.random.PCG64(derived(seed, "test partition")))
    if is_own(name):
        partition = load_own(scenario, "data.partition", Partition)
        with called(partition, "divide_test"):
            given = partition.divide_test(data, train, random)
        if given is not None:
            return _verified(given, partition, len(train), len(data.test))
    repeats = math.ceil(MIN_EACH * len(train) / len(data.test))
    with seeded(0):  # A dataset may draw random numbers, which training must not notice.
        if name in BY_CLASS:
            return _dealt(train, *_classes(data), random, repeats)
        parts = _resembling(scenario, data, seed, train, random, repeats)
    if parts is not None and any(map(len, parts)):
        return parts
    if seed == scenario.seeds[0]:
        advice = "write divide_test" if is_own(name) else "let the task give owners and test_owners of the same names"
        logger.warning(
            "peers get no test data of their own, because nothing says which test examples are like theirs; %s", advice
        )
    return None


def _resembling(
    scenario: Scenario, data: Data, seed: int, train: Parts, random: np.random.Generator, repeats: int
) -> Parts | None:
    """Return the first division that is like `train`: by owners, by classes, or by the partition itself."""
    candidates = [_classes(data)]
    if data.owners is not None and data.test_owners is not None:
        owners = (np.asarray(data.owners), np.asarray(data.test_owners))
        if sum(len(np.unique(owners[0][part])) for part in train) == len(np.unique(owners[0])):
            return _dealt(train, *owners, random)  # Each owner belongs to one peer.
        candidates.insert(0, owners)
    train_traits, test_traits = _traits(data)
    for of_train, of_test in candidates:
        # The strata explain the partition if other training examples of the same strata are like a peer's own.
        if _are_alike(train_traits, train, train_traits, _dealt(train, of_train, of_train, random)):
            return _dealt(train, of_train, of_test, random, repeats)
    if scenario.data.partition == "owners":
        return None
    try:
        again = _parts(partition_of(scenario, replace(data, train=data.test, owners=data.test_owners), seed))
    except InvalidConfig:  # The partition is not made for these examples.
        return None
    return again if _are_alike(train_traits, train, test_traits, again) else None


def _parts(shares: Shares) -> Parts:
    return [shares.order[start : start + count] for start, count in zip(shares.starts, shares.counts, strict=True)]


def _classes(data: Data) -> tuple[NDArray[Any], NDArray[Any]]:
    """Return the class of each training and test example; 0 for all if there are no classes."""
    train, test = classes_of(data.train), classes_of(data.test)
    if train is None or test is None:
        return np.zeros(len(data.train)), np.zeros(len(data.test))
    return train.numpy(), test.numpy()


def _dealt(
    train: Parts, of_train: NDArray[Any], of_test: NDArray[Any], random: np.random.Generator, repeats: int = 1
) -> Parts:
    """Deal each test example `repeats` times, given the stratum of each training and each test example."""
    _, strata = np.unique(np.concatenate([of_train, of_test]), return_inverse=True)
    count = int(strata.max()) + 1
    holders = np.repeat(np.arange(len(train)), [len(part) for part in train])
    held_strata = strata[np.concatenate(train)]
    shuffled = random.permutation(len(of_test))
    piles = _grouped(shuffled, strata[len(of_train) :][shuffled], count)
    examples, receivers = [np.empty(0, np.int64)], [np.empty(0, np.int64)]
    for pile, peers in zip(piles, _grouped(holders, held_strata, count), strict=True):
        if len(pile) and len(peers):
            # `peers` names the holder of each training example. Even steps through it keep the proportions.
            size = len(pile) * repeats
            steps = (np.arange(size) * len(peers) + random.integers(len(peers))) // size
            examples.append(np.tile(pile, repeats))
            receivers.append(peers[steps])
    return [np.sort(part) for part in _grouped(np.concatenate(examples), np.concatenate(receivers), len(train))]


def _grouped(values: Indices, groups: Indices, count: int) -> Parts:
    """Return the values of each group from 0 to `count` - 1, in their order."""
    ends = np.cumsum(np.bincount(groups, minlength=count))
    return np.split(values[np.argsort(groups, kind="stable")], ends[:-1])


def _traits(data: Data) -> tuple[Traits, Traits]:
    """Return yes-or-no traits of the training and the test examples, [examples, traits] each.

    They say whether values are above their median, alone and together with the target, and which class it is.
    """
    values = np.concatenate([_values(data.train), _values(data.test)])
    is_high = values > np.median(values, axis=0)
    classes = np.concatenate(_classes(data))
    traits = np.hstack([is_high, is_high ^ is_high[:, -1:], classes[:, None] == np.unique(classes)[:MAX_TRAITS]])
    return traits[: len(data.train)], traits[len(data.train) :]


def _values(examples: Examples) -> NDArray[np.float32]:
    """Return some input values of each example, their mean, and last the mean of its target, [examples, values]."""
    rows = []
    for chosen in torch.split(torch.arange(len(examples)), AT_ONCE):
        inputs, targets = (next(tensors(each)).reshape(len(chosen), -1).float() for each in examples.take(chosen))
        some = inputs[:, torch.linspace(0, inputs.shape[1] - 1, MAX_TRAITS).round().long()]
        rows.append(torch.column_stack([some, inputs.mean(1), targets.mean(1)]))
    return torch.cat(rows).numpy()


def _are_alike(traits: Traits, parts: Parts, other_traits: Traits, other_parts: Parts) -> bool:
    """Return whether each trait is as frequent in each peer's two parts as chance allows, by a chi-squared test."""
    frequency = traits.mean(0)
    is_used = (frequency > 0.05) & (frequency < 0.95)  # The test does not hold for rare traits.
    shift = frequency - other_traits.mean(0)  # Test examples may differ from training examples as a whole.
    squares = np.zeros(traits.shape[1])
    for part, other in zip(parts, other_parts, strict=True):
        if len(other):
            difference = traits[part].mean(0) - other_traits[other].mean(0) - shift
            squares += difference**2 / (1 / len(part) + 1 / len(other))
    statistics = squares[is_used] / (frequency * (1 - frequency))[is_used]
    return bool((statistics <= chi2.isf(FALSE_ALARM / traits.shape[1], len(parts))).all())


def _verified(given: Any, partition: Partition, peers: int, count: int) -> Parts:
    parts = [np.asarray(part) for part in given] if isinstance(given, Sequence | np.ndarray) else []
    are_positions = all(
        part.ndim == 1 and (not part.size or (part.dtype.kind in "iu" and 0 <= part.min() <= part.max() < count))
        for part in parts
    )
    if len(parts) != peers or not are_positions:
        raise InvalidConfig(
            f"{type(partition).__name__}.divide_test must return {peers} arrays of whole numbers from 0 to {count - 1}"
        )
    return [part.astype(np.int64) for part in parts]
