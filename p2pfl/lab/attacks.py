"""The attacks of simulated attackers, as pure functions: false models, and poisoned data.

An attacker has its part of the data and trains like an honest peer. It can *poison* that data before training, and it
can *lie*: send everybody the same false model in place of the one that it has trained. A model is a vector of P values.

What attackers know depends on the simulator. The engine `dense` computes all peers at once; its attackers cooperate,
and see what the honest peers send in the same round. The engine `simnet` runs the code of real peers; there each
attacker knows only its own model, and is a `LoneLiar`.
"""

import inspect
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from statistics import NormalDist
from types import MappingProxyType
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.task import Examples

Floats = NDArray[np.floating[Any]]

POISONED = 0.5
"""The fraction of a backdoor attacker's examples with the patch: a guess, near the 20 of 64 of Bagdasaryan et al."""
PATCH = 3
"""The side of the backdoor's square patch in pixels, a guess. For inputs that are no images: its number of values."""
TARGET = 0
"""The class that models are to predict for inputs with the patch."""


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


class LabelFlip(Attack):
    """Trains on false labels: class c becomes C - 1 - c, where C is the number of classes."""

    name = "label-flip"
    source = "Biggio, Nelson, Laskov 2012, arXiv 1206.6389; labels as in Fang et al. 2020, arXiv 1911.11815"

    def poison(self, examples: Examples, classes: int, random: np.random.Generator) -> Examples:
        """Flip all labels."""
        del random
        return Examples(examples.inputs, classes - 1 - examples.targets)


class SignFlip(Attack):
    """Sends its model with the round's change reversed, and strength times as long."""

    name = "sign-flip"
    source = "Li et al. 2019, arXiv 1811.03761, whose strength it is"
    strength = 4.0

    def lie(self, scene: Scene, strength: float, random: np.random.Generator) -> Floats:
        """Reverse the change."""
        del random
        return scene.own_before - strength * (scene.own - scene.own_before)


class Scaling(Attack):
    """Sends its model with the round's change strength times as long."""

    name = "scaling"
    source = "Bagdasaryan et al. 2020, arXiv 1807.00459; the strength is a guess"
    strength = 10.0

    def lie(self, scene: Scene, strength: float, random: np.random.Generator) -> Floats:
        """Enlarge the change."""
        del random
        return scene.own_before + strength * (scene.own - scene.own_before)


class Gaussian(Attack):
    """Sends its old model plus noise; the strength is the standard deviation."""

    name = "gaussian"
    source = "Blanchard et al. 2017, arXiv 1703.02757; the strength is a guess, theirs is 200"
    strength = 1.0

    def lie(self, scene: Scene, strength: float, random: np.random.Generator) -> Floats:
        """Add noise."""
        return scene.own_before + strength * random.standard_normal(scene.own.shape).astype(scene.own.dtype)


def deviations(peers: int, attackers: int) -> float:
    """Return z of the attack a-little-is-enough: by how many standard deviations attackers can deviate unnoticed.

    With n peers and a attackers, s = floor(n / 2 + 1) - a honest peers have to deviate more than the attackers. z is
    the quantile (n - a - s) / (n - a) of the normal distribution (algorithm 3 of the paper); 0 with too few attackers.
    """
    honest = peers - attackers
    needed_for_majority = peers // 2 + 1 - attackers  # s
    share = (honest - needed_for_majority) / honest
    return NormalDist().inv_cdf(share) if 0.5 < share < 1 else 0.0


class LittleIsEnough(Attack):
    """All attackers send the honest peers' mean minus strength times their standard deviation, in each coordinate.

    Strength 0: the largest value that the paper's formula allows.
    """

    name = "a-little-is-enough"
    source = "Baruch, Baruch, Goldberg 2019, arXiv 1902.06156"
    strength = 0.0
    alone = False

    def lie(self, scene: Scene, strength: float, random: np.random.Generator) -> Floats:
        """Stay just within the spread of the honest peers."""
        del random
        z = strength or deviations(len(scene.honest) + len(scene.own), len(scene.own))
        lie = scene.honest.mean(0) - z * scene.honest.std(0)
        return np.broadcast_to(lie, scene.own.shape)


class InnerProduct(Attack):
    """All attackers send the mean of the honest peers' old models minus strength times their mean change."""

    name = "inner-product"
    source = "Xie, Koyejo, Gupta 2020, arXiv 1903.03936; the strength is a guess"
    strength = 1.0
    alone = False

    def lie(self, scene: Scene, strength: float, random: np.random.Generator) -> Floats:
        """Reverse the honest peers' mean change."""
        del random
        update = scene.honest.mean(0) - scene.honest_before
        return np.broadcast_to(scene.honest_before - strength * update, scene.own.shape)


class FreeRider(Gaussian):
    """Does not train. Sends its old model plus noise; the strength is the standard deviation."""

    name = "free-rider"
    source = "Lin, Du, Liu 2019, arXiv 1911.12560; Fraboni, Vidal, Lorenzi 2021, arXiv 2006.11901"
    strength = 0.0


class Backdoor(Scaling):
    """Trains with a patch and the label 0 on half of its examples, and sends its change strength times as long.

    The metric backdoor is the fraction of held-out examples of other classes that are predicted as class 0 with the
    patch.
    """

    name = "backdoor"
    source = "Gu, Dolan-Gavitt, Garg 2017, arXiv 1708.06733 (the patch); Bagdasaryan et al. 2020, arXiv 1807.00459"
    strength = 1.0

    def poison(self, examples: Examples, classes: int, random: np.random.Generator) -> Examples:
        """Put the patch on half of the examples."""
        del classes
        chosen = torch.from_numpy(random.permutation(len(examples))[: math.ceil(POISONED * len(examples))])
        inputs, targets = examples.inputs.clone(), examples.targets.clone()
        inputs[chosen] = triggered(examples.inputs[chosen], float(examples.inputs.max()))
        targets[chosen] = TARGET
        return Examples(inputs, targets)


def triggered(inputs: Tensor, brightest: float) -> Tensor:
    """Return inputs, [n, ...], with a patch of values `brightest` at the end; in images, that is bottom right."""
    made = inputs.clone()
    if inputs.ndim > 2:
        made[..., -PATCH:, -PATCH:] = brightest
    else:
        made[..., -PATCH:] = brightest
    return made


ATTACKS: Mapping[str, Attack] = MappingProxyType(
    {
        kind.name: kind()
        for kind in (LabelFlip, SignFlip, Scaling, Gaussian, LittleIsEnough, InnerProduct, FreeRider, Backdoor)
    }
)
"""All attacks by their name in scenarios."""


@dataclass(frozen=True)
class LoneLiar:
    """An attacker that does not know what other peers send.

    Attributes:
        lie: the lie of an attack that works without this.
        strength: the strength of the attack.
        draw: returns the source of randomness for a round and the index of a vector; see `sent`.
        limit: the largest absolute value that it can send; None for no limit.
    """

    lie: Lie
    strength: float
    draw: Callable[[int, int], np.random.Generator]
    limit: float | None

    def sent(self, before: Floats, own: Floats, round: int, width: int) -> Floats:
        """Return the false vectors that the attacker sends in a round, [k * width].

        A peer sends k vectors, joined into one array. The first is its model. Some algorithms add others, such as
        gradient estimates. The attack is applied to each separately, and treats those others as changes from 0.

        Args:
            before: the attacker's vectors before the round, [k * width].
            own: the vectors that it would send if it were honest, [k * width].
            round: the round.
            width: the number of the model's parameters.
        """
        false_vectors = []
        for index, start in enumerate(range(0, len(own), width)):
            vector = own[start : start + width]
            is_model = index == 0
            origin = before[:width] if is_model else np.zeros_like(vector)
            no_vectors = np.empty((0, len(vector)), vector.dtype)
            scene = Scene(honest=no_vectors, own=vector[None], honest_before=origin, own_before=origin[None])
            with np.errstate(over="ignore", invalid="ignore"):
                false_vectors.append(self.lie(scene, self.strength, self.draw(round, index))[0])
        sent = np.concatenate(false_vectors)
        return sent if self.limit is None else sent.clip(-self.limit, self.limit)


def poisoned(attack: Attack, examples: Examples, chosen: NDArray[np.int64], seed: int) -> Examples:
    """Return the examples that an attacker trains on.

    Args:
        attack: the attack.
        examples: the examples of all peers.
        chosen: which of them the attacker has, int64 [m].
        seed: of everything that is random.

    Raises:
        InvalidConfig: the attack needs classes, and the targets are not classes.
    """
    places = torch.from_numpy(chosen)
    own = Examples(examples.inputs[places], examples.targets[places])
    if not attack.poisons:
        return own
    classes = classes_of(attack, examples)
    return attack.poison(own, classes, np.random.Generator(np.random.PCG64(seed)))


def classes_of(attack: Attack, examples: Examples) -> int:
    """Return the number of classes.

    Raises:
        InvalidConfig: the targets are not classes.
    """
    targets = examples.targets
    if targets.is_floating_point() or targets.ndim != 1:
        raise InvalidConfig(f"{attack.name} is an attack on classes, and this task has none; take another attack")
    return int(targets.max()) + 1


def success(predicted: Tensor, targets: Tensor) -> float:
    """Return how often a model predicts the attackers' class for inputs of other classes that have the patch.

    Args:
        predicted: the predicted classes, [n], of inputs with the patch.
        targets: the true classes, [n].

    Returns:
        the fraction; nan if all inputs are of the attackers' class.
    """
    others = targets != TARGET
    return float((predicted[others] == TARGET).double().mean()) if bool(others.any()) else math.nan
