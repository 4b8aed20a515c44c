"""Two algorithms that take their momentum from the progress of all peers, not from a peer's own gradients."""

from dataclasses import dataclass

import torch
from torch import Tensor

from p2pfl.core.algorithm_traits import TRAITS
from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.algorithms.algorithm import Algorithm, State, fraction
from p2pfl.learning.algorithms.engine import LocalWork, Request
from p2pfl.learning.space import Space


@dataclass(frozen=True)
class QuasiGlobalMomentum(Algorithm):
    """Local steps along g + beta m, where m is a running mean of how far each whole round moved the model.

    All steps of a round use the same m, as in the authors' code. After K local steps of learning rate lr:

        d = (x before the steps - x after the averaging) / (lr K)
        m = mu m + (1 - mu) d

    Missed round: the local steps count, and m is unchanged, because it must not contain a single peer's steps.

    Attributes:
        beta: the weight of m in a step. The default is the paper's.
        mu: the fraction of m that a round keeps. The default is the paper's, which sets it to beta.
    """

    beta: float = 0.9
    mu: float = 0.9

    name = "qg-dsgdm"
    source = "Lin et al. 2021, arXiv 2102.04761, algorithm 1, without Nesterov's variant"
    plain = True  # The formula for d holds only if the local steps are plain SGD.

    def __post_init__(self) -> None:
        fraction("beta", self.beta)
        fraction("mu", self.mu)

    def init(self, x: Tensor, space: Space) -> State:
        """Start without momentum."""
        del space
        return {"x": x, "momentum": torch.zeros_like(x)}

    def propose(self, state: State, local: LocalWork, space: Space) -> tuple[State, Request]:
        """Make the local steps; request the mean of the models."""
        del space
        self._verify(local, divides=True)  # refuses a learning rate of 0, by which `apply` would divide
        x = local.steps(state["x"], correction=state["momentum"] * self.beta).x
        return state, Request((x,))

    def apply(self, state: State, reply: Request, local: LocalWork, space: Space) -> State:
        """Take the mean, and update the momentum."""
        del space
        x = reply.vectors[0]
        progress = state["x"] - x  # d times lr K
        progress_weight = (1.0 - self.mu) / (local.lr * local.count)
        return {"x": x, "momentum": torch.add(state["momentum"] * self.mu, progress, alpha=progress_weight)}

    def missed(self, before: State, state: State, request: Request, local: LocalWork, space: Space) -> State:
        """Keep the local steps and the momentum."""
        del before, local, space
        return {"x": request.vectors[0], "momentum": state["momentum"]}


@dataclass(frozen=True)
class DiLoCo(Algorithm):
    """Each round is one step of an outer optimizer: SGD with Nesterov momentum along d = x - W (x after local steps).

    m becomes beta m + d, and x becomes x - lr (d + beta m). With an outer learning rate of 1 and no momentum, x becomes
    the mean of the models, as in FedAvg. The paper averages exactly and uses AdamW as its inner optimizer. Here d comes
    from a peer's neighbors, each peer has its own m, and the inner optimizer is SGD.

    Missed round: there is no outer step, m is unchanged, and the peer continues from the result of its local steps, as
    in the paper's experiment with dropped communication.

    Attributes:
        lr: the outer learning rate. The default is the paper's.
        beta: the fraction of m that a round keeps. The default is the paper's.
    """

    lr: float = 0.7
    beta: float = 0.9

    name = "diloco"
    source = "Douillard et al. 2023, arXiv 2311.08105"
    outer = TRAITS[name].outer_step is not None

    def __post_init__(self) -> None:
        fraction("beta", self.beta)
        if not 0.0 < self.lr < float("inf"):
            raise InvalidConfig(f"the outer lr is {self.lr}; it must be above 0")

    def init(self, x: Tensor, space: Space) -> State:
        """Start without momentum."""
        del space
        return {"x": x, "momentum": torch.zeros_like(x)}

    def propose(self, state: State, local: LocalWork, space: Space) -> tuple[State, Request]:
        """Make the local steps; request the mean of the models."""
        del space
        return state, Request((local.steps(state["x"]).x,))

    def apply(self, state: State, reply: Request, local: LocalWork, space: Space) -> State:
        """Make the outer step."""
        del local, space
        d = state["x"] - reply.vectors[0]
        momentum = torch.add(d, state["momentum"], alpha=self.beta)
        direction = d.add_(momentum, alpha=self.beta)
        return {"x": torch.sub(state["x"], direction, alpha=self.lr), "momentum": momentum}

    def missed(self, before: State, state: State, request: Request, local: LocalWork, space: Space) -> State:
        """Keep the local steps and the momentum."""
        del before, local, space
        return {"x": request.vectors[0], "momentum": state["momentum"]}
