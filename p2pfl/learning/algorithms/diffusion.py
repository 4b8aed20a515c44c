"""A correction of the drift between peers with non-IID data, which costs no traffic and leaves local steps alone."""

from dataclasses import dataclass

import torch
from torch import Tensor

from p2pfl.learning.algorithms.algorithm import Algorithm, State, fraction
from p2pfl.learning.algorithms.engine import LocalWork, Request
from p2pfl.learning.space import Space


@dataclass(frozen=True)
class ExactDiffusion(Algorithm):
    """Each peer adds a correction c to its update, and moves c by what the average has changed.

        s = (x after the local steps) + c
        x = W s
        c = (1 - decay) (c + gain (x - s))

    With one step, a gain of 1 and no decay, this is the paper's exact diffusion. Here a whole round stands for the
    step. Weighted as in the averages, the corrections sum to zero, so in one group of all peers they change nothing.

    Between `propose` and `apply`, "x" is s. An engine that clips s must put the clipped vector there.

    Missed round: c only decays.

    Attributes:
        gain: how fast c follows. The default was measured on stars; see `benchmarks/star_draw.py`.
        decay: the share of c that a round forgets. Without it, the others' corrections would no longer sum to zero
            once a peer has left, and would push the model in one direction for ever.
    """

    gain: float = 0.5
    decay: float = 0.1

    name = "exact-diffusion"
    source = "Yuan, Ying, Zhao and Sayed 2019, arXiv 1702.05122; with local steps, Alghunaim 2023, arXiv 2302.00620"
    is_clippable = True

    def __post_init__(self) -> None:
        fraction("gain", self.gain, zero=False, one=True)
        fraction("decay", self.decay)

    def init(self, x: Tensor, space: Space) -> State:
        """Start without a correction."""
        del space
        return {"x": x, "correction": torch.zeros_like(x)}

    def propose(self, state: State, local: LocalWork, space: Space) -> tuple[State, Request]:
        """Make the local steps; request the mean of the corrected models."""
        del space
        sent = local.steps(state["x"]).x + state["correction"]
        return {**state, "x": sent}, Request((sent,))

    def apply(self, state: State, reply: Request, local: LocalWork, space: Space) -> State:
        """Take the mean, and move the correction."""
        del local, space
        average = reply.vectors[0]
        correction = (average - state["x"]).mul_(self.gain).add_(state["correction"])
        return {"x": average, "correction": correction.mul_(1 - self.decay)}

    def missed(self, before: State, state: State, request: Request, local: LocalWork, space: Space) -> State:
        """Let the correction decay. A real peer may have lost its update, which says nothing about its drift."""
        del before, local, space
        return {"x": request.vectors[0], "correction": state["correction"] * (1 - self.decay)}
