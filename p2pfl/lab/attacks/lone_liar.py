"""Applies an attack to what one simulated peer sends, in the engine `simnet`.

That engine runs the code of real peers, so an attacker sees only its own vectors. An attack's *lie* is the function
that computes false vectors from what attackers know, a `Scene`. Here that has no honest vectors.
"""

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

from p2pfl.lab.attacks.attack import Floats, Lie, Scene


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
