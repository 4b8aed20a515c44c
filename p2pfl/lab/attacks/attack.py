"""The base class of attacks in the simulator, and what attackers know.

An attacker has its part of the data and trains like an honest peer. It can *poison* that data before training, and it
can *lie*: send everybody the same false model in place of the one that it has trained. A model is a vector of P values.

What attackers know depends on the simulator. The engine `dense` computes all peers at once; its attackers cooperate,
and see what the honest peers send in the same round. The engine `simnet` runs the code of real peers; there each
attacker knows only its own model.
"""

import inspect
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.learning.task import Examples

Floats = NDArray[np.floating[Any]]


@dataclass(frozen=True)
class Scene:
    """What attackers know in a round.

    Attributes:
        honest: the vectors that the h honest peers send, [h, P].
        own: the vectors that the a attackers would send if they were honest, [a, P].
        honest_before: the mean of the honest peers' vectors at the beginning of the round, [P].
        own_before: the attackers' vectors at the beginning of the round, [a, P].
    """

    honest: Floats
    own: Floats
    honest_before: Floats
    own_before: Floats


Lie = Callable[[Scene, float, np.random.Generator], Floats]
"""(what attackers know, strength, randomness) -> the vectors that they send, [a, P]; see `Attack.lie`."""


class Attack:
    """An attack. A subclass overrides `lie`, `poison` or both.

    If the subclass is a dataclass, a scenario sets its fields in `attackers.options`.

    Attributes:
        name: its name in scenarios.
        source: the publication.
        strength: the default of `attackers.strength`; nan if it has none.
        alone: whether it works without knowing what other peers send. The engine simnet runs only such attacks.
    """

    name: str
    source: str
    strength: float = math.nan
    alone: bool = True

    def lie(self, scene: Scene, strength: float, random: np.random.Generator) -> Floats:
        """Return the vectors that the attackers send, [a, P]. Default: what they have trained.

        Args:
            scene: what they know.
            strength: the strength of the attack.
            random: the source of everything random.
        """
        del strength, random
        return scene.own

    def poison(self, examples: Examples, classes: int, random: np.random.Generator) -> Examples:
        """Return the examples on which an attacker trains, as many as it has. Default: its own.

        Args:
            examples: its own examples.
            classes: the number of classes.
            random: the source of everything random.
        """
        del classes, random
        return examples

    @property
    def words(self) -> str:
        """The description of the attack for users, which is the docstring of its class."""
        return inspect.getdoc(type(self)) or ""

    @property
    def lies(self) -> bool:
        """Whether attackers send something else than what they have trained."""
        return type(self).lie is not Attack.lie

    @property
    def poisons(self) -> bool:
        """Whether attackers train on something else than their own data."""
        return type(self).poison is not Attack.poison
