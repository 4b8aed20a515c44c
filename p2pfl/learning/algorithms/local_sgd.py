"""Local steps followed by averaging: the basic algorithm, and a variant that limits how far local steps drift."""

from dataclasses import dataclass

import torch
from torch import Tensor

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.algorithms.algorithm import Algorithm, State, fraction
from p2pfl.learning.algorithms.engine import LocalWork, Request
from p2pfl.learning.space import Space


@dataclass(frozen=True)
class LocalSgd(Algorithm):
    """x becomes W (x after the local steps).

    With one step per round this is D-PSGD, with the step before the averaging. With more steps it is local SGD, with
    exact averages FedAvg, and with momentum DFedAvgM. On the random graphs of de Vos et al. (2023, arXiv
    2310.01972) it is their epidemic learning.

    If the peers' data differ, their models do not all converge to the optimum. For example, let peer i have the loss
    |x - b_i|^2 / 2, and make one step of learning rate g per round. Then a round turns x into W ((1 - g) x + g b), with
    the fixed point x = [I - (1 - g) W]^-1 g W b. There the mean of the models is the optimum, and their deviation from
    that mean grows with g.

    Missed round: the local steps count, and the momentum is unchanged.

    Attributes:
        beta: the fraction of the momentum that a step keeps; 0 for plain SGD, as in D-PSGD.
        nesterov: whether to use Nesterov momentum; False in DFedAvgM.
        restart: whether each round starts without momentum, as in DFedAvgM. Otherwise the momentum is kept between
            rounds, as in the DSGDm to which Lin et al. (2021, arXiv 2102.04761) compare.
    """

    beta: float = 0.0
    nesterov: bool = False
    restart: bool = False

    name = "local-sgd"
    is_clippable = True
    source = (
        "Lian et al. 2017, arXiv 1705.09056 (D-PSGD); Stich 2018, arXiv 1805.09767 (local SGD); "
        "Sun, Li and Wang 2021, arXiv 2104.11375 (DFedAvgM)"
    )

    def __post_init__(self) -> None:
        fraction("beta", self.beta)
        # `Algorithm.plain` demands plain SGD in place of the task's own optimizer, since we add the momentum ourselves.
        object.__setattr__(self, "plain", self.beta > 0.0)

    def init(self, x: Tensor, space: Space) -> State:
        """Start without momentum."""
        del space
        return {"x": x, "momentum": torch.zeros_like(x)} if self._keeps_momentum else {"x": x}

    def propose(self, state: State, local: LocalWork, space: Space) -> tuple[State, Request]:
        """Make the local steps; request the mean of the models."""
        del space
        x = state["x"]
        momentum = None
        if self.beta:
            momentum = state["momentum"] if self._keeps_momentum else torch.zeros_like(x)
        steps = local.steps(x, momentum=momentum, beta=self.beta, nesterov=self.nesterov, out=x)
        after = {"x": steps.x}
        if self._keeps_momentum and steps.momentum is not None:
            after["momentum"] = steps.momentum
        return after, Request((steps.x,))

    def apply(self, state: State, reply: Request, local: LocalWork, space: Space) -> State:
        """Take the mean."""
        del local, space
        return {**state, "x": reply.vectors[0]}

    @property
    def _keeps_momentum(self) -> bool:
        return self.beta > 0.0 and not self.restart


@dataclass(frozen=True)
class FedProx(Algorithm):
    """Local steps on f_i(x) + mu / 2 |x - x_0|^2, where x_0 is the model at the start of the round; then averaging.

    The larger mu is, the less local steps drift from x_0, and the less progress they make.

    Missed round: the local steps count, and the next x_0 is their result.

    Attributes:
        mu: the strength of the pull towards x_0. The default is a guess among the values in the paper: 0.001, 0.01, 0.1
            and 1.
    """

    mu: float = 0.01

    name = "fedprox"
    source = "Li et al. 2020, arXiv 1812.06127, with mixing in place of the server's average"

    def __post_init__(self) -> None:
        if not 0.0 <= self.mu < float("inf"):
            raise InvalidConfig(f"mu is {self.mu}; it must be 0 or more")

    def init(self, x: Tensor, space: Space) -> State:
        """Start with the models alone."""
        del space
        return {"x": x}

    def propose(self, state: State, local: LocalWork, space: Space) -> tuple[State, Request]:
        """Make the local steps; request the mean of the models."""
        del space
        x = local.steps(state["x"], prox=self.mu, anchor=state["x"]).x
        return {"x": x}, Request((x,))

    def apply(self, state: State, reply: Request, local: LocalWork, space: Space) -> State:
        """Take the mean."""
        del state, local, space
        return {"x": reply.vectors[0]}
