"""An algorithm of your own that depends on the round: decentralized gradient descent with a falling step size."""

import math

from torch import Tensor

from p2pfl.lab import Algorithm, LocalWork, Request, Space, State


class FallingStep(Algorithm):
    """In round t, x becomes W x - lr / sqrt(t + 1) * gradient(x)."""

    single_step = True
    plain = True

    def init(self, x: Tensor, space: Space) -> State:
        """Return what is kept between rounds."""
        return {"x": x}

    def propose(self, state: State, local: LocalWork, space: Space) -> tuple[State, Request]:
        """Compute the step. Only this method is told the round, so the state takes the step to `apply`."""
        rate = local.lr / math.sqrt(local.context.round + 1)
        return {**state, "step": rate * local.gradient(state["x"])}, Request((state["x"],))

    def apply(self, state: State, reply: Request, local: LocalWork, space: Space) -> State:
        """Make the step from the averages."""
        return {"x": reply.vectors[0] - state["step"]}
