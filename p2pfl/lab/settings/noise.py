"""Differential privacy on the engine dense: updates are clipped in the L2 norm, and Gaussian noise is added.

The noise has the same standard deviation as that of real peers (`p2pfl.crypto.masking.noisy_words`). But it is
continuous and drawn from the seed, so that runs are repeatable. It protects nothing.
"""

from dataclasses import dataclass

import torch
from torch import Tensor

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.privacy import Noise, noise_for
from p2pfl.gossip.round.rules import min_masked
from p2pfl.lab.settings.scenario import Scenario
from p2pfl.learning.algorithms import Algorithm, LocalSgd, State
from p2pfl.learning.algorithms.engine import LocalWork, Request
from p2pfl.learning.space import Space


@dataclass(frozen=True)
class Noised(Algorithm):
    """An algorithm whose peers send the last average plus a clipped update plus noise.

    Attributes:
        inner: the algorithm that makes the update.
        noise: the clipping norm, and the noise of each peer.
    """

    inner: LocalSgd
    noise: Noise

    name = "noised"
    source = "Kairouz, Liu and Steinke 2021, arXiv 2102.06387"

    def init(self, x: Tensor, space: Space) -> State:
        """Start as the inner algorithm does."""
        return self.inner.init(x, space)

    def propose(self, state: State, local: LocalWork, space: Space) -> tuple[State, Request]:
        """Make the local steps. Request the mean of the models with clipped updates and noise."""
        before = state["x"].clone()
        after, request = self.inner.propose(state, local, space)
        update = request.vectors[0] - before
        norms = space.dots(update, update).sqrt()
        update = space.scale(update, (self.noise.clip / norms.clamp_min(self.noise.clip)))
        # Drawn by rows, so that the padding in the layout stays 0.
        drawn = space.from_rows(torch.randn(space.n, space.size, dtype=space.dtype, device=space.device))
        return after, Request((before + update + self.noise.deviation * drawn,), request.scalars)

    def apply(self, state: State, reply: Request, local: LocalWork, space: Space) -> State:
        """Adopt the mean."""
        return self.inner.apply(state, reply, local, space)


def noise_of_scenario(scenario: Scenario) -> Noise | None:
    """Return the noise with which the whole run stays within the scenario's epsilon; None if it has none.

    Raises:
        InvalidConfig: privacy.survivors is too small for averaging.colluders.
    """
    terms = scenario.privacy
    colluders = scenario.averaging.colluders
    if not terms.epsilon:
        return None
    survivors = terms.survivors or min_masked(colluders)
    if survivors < min_masked(colluders):
        raise InvalidConfig(f"privacy.survivors is {survivors}; with averaging.colluders = {colluders} at least "
                            f"{min_masked(colluders)} are in a sum")  # fmt: skip
    multiplier = noise_for(scenario.training.rounds, terms.epsilon, terms.delta)
    return Noise(scenario.training.clip_norm, multiplier, survivors - colluders)


def with_noise(algorithm: Algorithm, scenario: Scenario) -> Algorithm:
    """Return the algorithm with the scenario's clipping and noise, if it has any.

    Raises:
        InvalidConfig: the algorithm sends more than models, which clipping does not bound.
    """
    clip = scenario.training.clip_norm
    if not clip:
        return algorithm
    if not isinstance(algorithm, LocalSgd):
        raise InvalidConfig(
            f"training.clip_norm: updates are clipped for d-psgd and local-sgd, not for {algorithm.name}; leave it out"
        )
    return Noised(algorithm, noise_of_scenario(scenario) or Noise(clip, 0.0, 1))
