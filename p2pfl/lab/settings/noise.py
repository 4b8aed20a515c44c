"""Differential privacy in simulations: each peer's update is clipped in the L2 norm, and Gaussian noise is added.

This is for the engine "dense", which trains all peers at once in one tensor. `with_noise` wraps its algorithm as a
scenario, the file that describes a simulation, asks for.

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
from p2pfl.learning.algorithms import Algorithm, State
from p2pfl.learning.algorithms.engine import LocalWork, Request
from p2pfl.learning.space import Space


@dataclass(frozen=True)
class Noised(Algorithm):
    """An algorithm whose peers send the last average plus a clipped update plus noise.

    In each round the engine calls `propose`, averages the vectors that this requests, and passes the mean to `apply`.
    `state["x"]` holds the models of all peers in one flat tensor, and `space` computes with it peer by peer.

    Attributes:
        inner: the algorithm that makes the update.
        noise: the clipping norm, and the noise of each peer.
    """

    inner: Algorithm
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
        trained = request.vectors[0]
        update = trained - before
        norms = space.dots(update, update).sqrt()  # [peers]
        clipped = space.scale(update, self.noise.clip / norms.clamp_min(self.noise.clip))
        # A flat tensor may have padding, which must stay 0. So the noise is drawn as [peers, parameters], and
        # converted.
        normal = space.from_rows(torch.randn(space.n, space.size, dtype=space.dtype, device=space.device))
        sent = before + clipped + self.noise.deviation * normal
        return {**after, "x": sent}, Request((sent,), request.scalars)

    def apply(self, state: State, reply: Request, local: LocalWork, space: Space) -> State:
        """Adopt the mean."""
        return self.inner.apply(state, reply, local, space)

    def missed(self, before: State, state: State, request: Request, local: LocalWork, space: Space) -> State:
        """Go on as the inner algorithm does."""
        return self.inner.missed(before, state, request, local, space)


def noise_of_scenario(scenario: Scenario) -> Noise | None:
    """Return the noise with which the whole run stays within the scenario's epsilon; None if it has none.

    The peers in a sum, its *survivors*, each add a part of the noise. Colluders could take their own parts off again,
    so those of the honest survivors must suffice.

    Raises:
        InvalidConfig: privacy.survivors is too small for averaging.colluders.
    """
    terms = scenario.privacy
    colluders = scenario.averaging.colluders
    if not terms.epsilon:
        return None
    fewest = min_masked(colluders)  # the fewest members that a masked sum may have
    survivors = terms.survivors or fewest
    if survivors < fewest:
        raise InvalidConfig(
            f"privacy.survivors is {survivors}; with averaging.colluders = {colluders} at least {fewest} are in a sum"
        )
    multiplier = terms.noise or noise_for(scenario.training.rounds, terms.epsilon, terms.delta)
    return Noise(scenario.training.clip_norm, multiplier, honest=survivors - colluders)


def with_noise(algorithm: Algorithm, scenario: Scenario) -> Algorithm:
    """Return the algorithm with the scenario's clipping and noise, if it has any.

    Raises:
        InvalidConfig: the algorithm sends more than models, which clipping does not bound.
    """
    clip = scenario.training.clip_norm
    if not clip or scenario.runs_protocol:  # Real peers clip and add noise themselves.
        return algorithm
    if not algorithm.is_clippable:
        raise InvalidConfig(
            "training.clip_norm: updates are clipped for d-psgd, local-sgd and exact-diffusion, not for "
            f"{algorithm.name}; leave it out"
        )
    traits = scenario.training.traits
    if scenario.privacy.epsilon and traits.corrects_drift:
        raise InvalidConfig(f"privacy.epsilon does not work with {traits.name}, {traits.against_privacy}; take d-psgd")
    only_clipping = Noise(clip, multiplier=0.0, honest=1)
    return Noised(algorithm, noise_of_scenario(scenario) or only_clipping)
