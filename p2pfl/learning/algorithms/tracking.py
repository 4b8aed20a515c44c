"""Algorithms that converge to the optimum of the sum of all peers' losses, however different the peers' data is.

Each peer adds a *correction* to its gradients, which estimates how the mean gradient of all peers differs from its own.
The corrections sum to 0 over all peers, as long as W is doubly stochastic. If a single peer reset its correction, that
sum would be wrong forever. So a missed round keeps it.

A crash or a false update leaves an error in that sum, which no peer can see. Adding up the corrections to find it would
leak: if one peer is absent, the others' sum is minus its correction. With `decay`, all corrections shrink in each
round, and so does the error. The price is a small bias.
"""

from dataclasses import dataclass

import torch
from torch import Tensor

from p2pfl.core.algorithm_traits import TRAITS
from p2pfl.learning.algorithms.algorithm import Algorithm, State, fraction
from p2pfl.learning.algorithms.engine import LocalWork, Request
from p2pfl.learning.space import Space


def faded(state: State, share: float) -> State:
    """Return a state of gradient tracking, K-GT or exact diffusion without a share of its correction."""
    if not share:
        return state
    if "correction" in state:
        return {**state, "correction": state["correction"] * (1 - share)}
    # In gradient tracking, the correction is y - gradient.
    return {**state, "y": torch.lerp(state["y"], state["gradient"], share)}


@dataclass(frozen=True)
class GradientTracking(Algorithm):
    """Steps along y, which tracks the mean gradient of all peers: y becomes W y + (new gradient - last gradient).

    The mean of y equals the mean of the gradients in every round. Two vectors are averaged.

    Missed round: the peer steps along its own y, which is unchanged.

    Attributes:
        step_first: whether x becomes W (x - lr y), as in DSGT, or W x - lr y, as in DIGing. The default is a guess: it
            allows larger learning rates.
        decay: the share of its correction, y - last gradient, that a peer forgets in each round.
    """

    step_first: bool = True
    decay: float = 0.0

    name = "gradient-tracking"
    source = "Pu and Nedić 2018, arXiv 1805.11454 (DSGT); Nedić, Olshevsky and Shi 2017, arXiv 1607.03218 (DIGing)"
    needs = "doubly"
    single_step = True
    vectors = TRAITS[name].vectors
    plain = True
    repeats = True

    def __post_init__(self) -> None:
        fraction("decay", self.decay)

    def init(self, x: Tensor, space: Space) -> State:
        """Start with y = 0 and a last gradient of 0, so that the first y is the first gradient."""
        del space
        return {"x": x, "y": torch.zeros_like(x), "gradient": torch.zeros_like(x)}

    def propose(self, state: State, local: LocalWork, space: Space) -> tuple[State, Request]:
        """Update y with the gradient at x; request the means of x and y."""
        del space
        self._verify(local)
        x = state["x"]
        gradient = local.gradient(x)
        y = (state["y"] + gradient).sub_(state["gradient"])
        moved = torch.sub(x, y, alpha=local.lr) if self.step_first else x
        return {"x": x, "y": y, "gradient": gradient}, Request((moved, y))

    def apply(self, state: State, reply: Request, local: LocalWork, space: Space) -> State:
        """Take the means."""
        del space
        x, y = reply.vectors
        if not self.step_first:
            x = torch.sub(x, state["y"], alpha=local.lr)
        return faded({**state, "x": x, "y": y}, self.decay)


@dataclass(frozen=True)
class KGradientTracking(Algorithm):
    """K-GT, which is SCAFFOLD without a server: local steps along gradient + c, with c updated once per round.

    Let z = (x before - x after the local steps) / (lr K) be the mean step. Then x becomes W (x after the local steps),
    and c becomes c - z + W z. The c of all peers sum to 0. Two vectors are averaged. If W averages exactly, this is
    SCAFFOLD with all clients in every round, its option II and a server learning rate of 1 (Karimireddy et al. 2020,
    arXiv 1910.06378), where c is the server's control variate minus the client's.

    Missed round: the local steps count, and c is unchanged.

    Attributes:
        decay: the share of c that a peer forgets in each round, also in a missed one.
    """

    decay: float = 0.0

    name = "k-gt"
    source = "Liu, Lin, Koloskova and Stich 2023, arXiv 2301.01313, algorithm 1 with a communication step size of 1"
    needs = "doubly"
    vectors = TRAITS[name].vectors
    plain = True

    def __post_init__(self) -> None:
        fraction("decay", self.decay)

    def init(self, x: Tensor, space: Space) -> State:
        """Start with c = 0. The paper's initial value would need an additional round."""
        del space
        return {"x": x, "correction": torch.zeros_like(x)}

    def propose(self, state: State, local: LocalWork, space: Space) -> tuple[State, Request]:
        """Make the local steps; request the means of the models and of the steps."""
        del space
        self._verify(local, divides=True)
        x = local.steps(state["x"], correction=state["correction"]).x
        step = (state["x"] - x).div_(local.lr * local.count)
        return {**state, "step": step}, Request((x, step))

    def apply(self, state: State, reply: Request, local: LocalWork, space: Space) -> State:
        """Take the mean of the models; correct c by the difference between the mean step and the peer's own."""
        del local, space
        x, step = reply.vectors
        return faded({"x": x, "correction": (state["correction"] - state["step"]).add_(step)}, self.decay)


@dataclass(frozen=True)
class D2(Algorithm):
    """D2: x becomes W (x - lr g + c), where c is the difference between the last average and the last plain step.

    This equals W (2 x_t - x_{t-1} - lr g_t + lr g_{t-1}), in a form that also holds if the learning rate changes. The c
    of all peers sum to 0. W must be symmetric and the same in all rounds. Its smallest eigenvalue must be at least
    -1/3, or differences between peers grow without bound. Exact diffusion averages W with the identity, and so supports
    any W.

    In float32, c accumulates the rounding errors of every averaging, and the models drift with it: by 7e-4 in 4000
    rounds with a learning rate of 0.02 on a ring of 16 peers, where k-gt and gradient tracking stayed within 1e-6
    (measured). k-gt with one local step avoids this.

    Missed round: the local steps count, and c is unchanged. A restart with c = 0, as in the first round, is only valid
    if all peers restart together.

    Attributes:
        lazy: whether to average with (W + I) / 2, as in exact diffusion, or with W, as in D2, which is faster if W
            allows it.
    """

    lazy: bool = False

    name = "d2"
    source = "Tang et al. 2018, arXiv 1803.07068 (D2); Yuan et al. 2017, arXiv 1702.05122 (exact diffusion)"
    needs = "doubly"
    static = True
    single_step = True
    plain = True

    def init(self, x: Tensor, space: Space) -> State:
        """Start with c = 0, so that the first round is one of D-PSGD."""
        del space
        return {"x": x, "correction": torch.zeros_like(x)}

    def propose(self, state: State, local: LocalWork, space: Space) -> tuple[State, Request]:
        """Make a step and correct it; request the mean."""
        del space
        self._verify(local)
        stepped = torch.sub(state["x"], local.gradient(state["x"]), alpha=local.lr)
        return {**state, "stepped": stepped}, Request((stepped + state["correction"],))

    def apply(self, state: State, reply: Request, local: LocalWork, space: Space) -> State:
        """Take the mean, and keep its difference to the step."""
        del local, space
        x, stepped = reply.vectors[0], state["stepped"]
        if self.lazy:
            x = torch.lerp(stepped + state["correction"], x, 0.5)
        return {"x": x, "correction": x - stepped}
