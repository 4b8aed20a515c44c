"""Chooses few rows that cover all pairs of values. A row that runs has no refused pair, which would hide its others."""

import math
import random
from collections.abc import Callable
from dataclasses import dataclass
from itertools import combinations

from tests.combinations.manual import refused_pairs
from tests.combinations.problem import ROUNDS, plain
from tests.combinations.values import VALUES

DIMENSION_OF = {name: dimension for dimension, values in VALUES.items() for name in values}
REFUSED_AT_PROPOSAL = refused_pairs()
REFUSED_AT_JOIN = {frozenset(("dp-sgd", loop)) for loop in ("epochs", "parts")}
"""A proposal does not know the members' loops and arguments."""
REFUSED_AT_JOIN |= {frozenset((privacy, "own-statistics")) for privacy in ("dp-sgd", "member-dp")}
REFUSED = REFUSED_AT_PROPOSAL | REFUSED_AT_JOIN


@dataclass(frozen=True)
class Row:
    """One value of each dimension, and what follows from them.

    Attributes:
        has_hub: whether only the first site accepts connections, and forwards for all others.
        memory: for how many rounds the outer step of a site that was away may differ.
        gain: that of the correction of drift.
        tolerance: by how much a weight may differ from that of the reference.
        is_away: whether some rounds take place without one site.
    """

    values: dict[str, str]
    settings: tuple[str, ...]
    sites: int = 4
    is_one_group: bool = True
    has_hub: bool = False
    outer_step: Callable = plain
    memory: float = math.inf
    gain: float = 0.0
    has_own_bias: bool = False
    tolerance: float = 1e-4
    is_away: bool = False

    @classmethod
    def of(cls, *names):
        """Return the row with these values, and with the defaults of all other dimensions."""
        values = {dimension: next(iter(each)) for dimension, each in VALUES.items()}
        values |= {DIMENSION_OF[name]: name for name in names}
        settings, facts = zip(*(VALUES[dimension][name] for dimension, name in values.items()), strict=True)
        return cls(values, sum(settings, ()), **{key: fact for each in facts for key, fact in each.items()})

    @property
    def rounds(self):
        """On a graph, enough that a round follows the join, and that `patience` can run out."""
        if "ring" not in self and "hub" not in self:
            return ROUNDS
        return 20 if "patience" in self else 10

    @property
    def join(self):
        """On a graph, the first round of all sites."""
        return self.rounds - self.rounds // 5 if "ring" in self or "hub" in self else math.inf

    def __iter__(self):
        return iter(self.values.values())

    def __str__(self):
        return "+".join(self)


def pairs_in(names):
    return {frozenset(pair) for pair in combinations(names, 2) if DIMENSION_OF[pair[0]] != DIMENSION_OF[pair[1]]}


def further_rows(given):
    """Return rows for all accepted pairs that the given rows lack. Each is the best of some greedy attempts."""
    draw = random.Random(0)  # noqa: S311
    lacking = pairs_in(DIMENSION_OF).difference(REFUSED, *map(pairs_in, given))
    rows = []
    while lacking:
        starts = draw.choices(sorted(map(sorted, lacking)), k=20)
        attempts = [_completed(start, lacking, draw) for start in starts]
        rows.append(Row.of(*max(attempts, key=lambda names: len(pairs_in(names) & lacking))))
        lacking -= pairs_in(rows[-1])
    return rows


def _completed(start, lacking, draw):
    names = list(start)
    for values in draw.sample(list(VALUES.values()), len(VALUES)):
        if values.keys().isdisjoint(names):
            added = {name: {frozenset((name, other)) for other in names} for name in values}
            gains = {name: len(pairs & lacking) + draw.random() for name, pairs in added.items() if not pairs & REFUSED}
            names.append(max(gains, key=gains.get))
    return names
