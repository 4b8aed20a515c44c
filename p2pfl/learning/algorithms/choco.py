"""CHOCO-SGD: compressed averaging that still converges, as peers compress only what others do not know yet.

In formulas, C is a lossy compressor, and P the number of parameters.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from p2pfl.learning.algorithms.algorithm import Algorithm, State, fraction
from p2pfl.learning.algorithms.engine import LocalWork, Request
from p2pfl.learning.space import Space

Compressor = Callable[[NDArray[Any], np.random.Generator], tuple[NDArray[Any], NDArray[np.int64]]]
"""Compresses rows [n, P]; returns what receivers decode, [n, P], and the bytes sent, int64 [n]; see
`p2pfl.lab.theory.compress`. Rows have the dtype of the models."""

STREAM = int.from_bytes(b"choco", "big")
"""Separates the compressor's random numbers from others with the same seed."""


@dataclass(frozen=True)
class ChocoSgd(Algorithm):
    """Each peer has a public copy p of its model, which all its neighbors know, and sends only q = C(x - p).

    After the local steps, p becomes p + q, and x becomes x + gamma (W p - p). So the mean of x is what the local steps
    made it, whatever C leaves out. Peers send only q, and "sent" in the state counts its bytes. The request holds the
    public copies, which receivers reconstruct by summing. So attackers and robust rules see what a receiver sees, and
    the matrix may change from round to round as long as every peer has the copies that it needs.

    Missed round: x keeps its local steps. p is unchanged, because nobody received q, and the next q compensates. Before
    it averages again, the peer must fetch the q of others that it missed.

    Attributes:
        compress: C. It must be unbiased, or preserve a fraction of the norm, like top-k.
        gamma: the consensus step size, which must be smaller the more C leaves out. There is no default. The authors'
            example for sign with norm on a ring of 16 peers (epfml/ChocoSGD, dl_code) uses 0.5.
        seed: the seed of C.
    """

    compress: Compressor
    gamma: float
    seed: int = 0

    name = "choco-sgd"
    source = "Koloskova, Stich and Jaggi 2019, arXiv 1902.00340, algorithm 2; with local steps 1907.09356"
    applies_compressor = True
    needs = "doubly"  # The rows and the columns of W must sum to 1.
    divisible = False  # No part of the model can be left out of the averaging.

    def __post_init__(self) -> None:
        fraction("gamma", self.gamma, zero=False, one=True)

    def init(self, x: Tensor, space: Space) -> State:
        """Start with public copies of 0."""
        rounds, sent = torch.zeros(2, space.n, dtype=torch.int64, device=x.device)
        return {"x": x, "public": torch.zeros_like(x), "round": rounds, "sent": sent}

    def propose(self, state: State, local: LocalWork, space: Space) -> tuple[State, Request]:
        """Make the local steps; compress the difference to the public copies, and request the new copies' mean."""
        x = local.steps(state["x"], out=state["x"]).x
        rows = space.rows(x - state["public"])
        compressed, sent = self.compress(rows.cpu().numpy(), self._generator(int(state["round"].max())))
        q = space.from_rows(torch.from_numpy(np.ascontiguousarray(compressed)).to(x.device, x.dtype))
        public = q.add_(state["public"])
        after = {
            "x": x,
            "public": public,
            "round": state["round"] + 1,
            "sent": torch.from_numpy(np.asarray(sent, dtype=np.int64)).to(x.device),
        }
        return after, Request((public,))

    def apply(self, state: State, reply: Request, local: LocalWork, space: Space) -> State:
        """Move towards the mean of the public copies."""
        del local, space
        mean_of_copies = reply.vectors[0]  # W p
        moved = torch.sub(mean_of_copies, state["public"]).mul_(self.gamma)
        return {**state, "x": moved.add_(state["x"])}

    def missed(self, before: State, state: State, request: Request, local: LocalWork, space: Space) -> State:
        """Keep the local steps, and the public copy that others have."""
        del request, local, space
        return {**state, "public": before["public"]}

    def _generator(self, round: int) -> np.random.Generator:
        return np.random.Generator(np.random.PCG64(np.random.SeedSequence(self.seed, spawn_key=(STREAM, round))))
