"""The local work that a decentralized algorithm may ask of a peer in one round: one gradient, or corrected steps.

An algorithm, such as DiLoCo or gradient tracking, sees a model as a flat vector `x`, and does its local work through
the interface `LocalWork` (`learning/algorithms/engine.py`). `RoundWork` implements that on a peer's torch model, for
`algorithm_trainer.py`.
"""

import math
from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor, nn

from p2pfl.learning.algorithms.engine import Steps
from p2pfl.learning.trainers.shared_part import to_vector
from p2pfl.learning.vector import assign, flatten, lost_by_rounding


class LocalModel(NamedTuple):
    """A peer's model, and its trainable parameters, each with its place in a flat vector."""

    module: nn.Module
    trainable: list[tuple[nn.Parameter, slice]]


class RoundWork:
    """The local work of a round. The algorithm calls `gradient` or `steps`; the trainer then reads `count` and `loss`.

    Args:
        model: is overwritten with each `x`.
        backward: `backward(again)` computes the model's gradients on the next minibatch, or with `again` on the last
            one. It returns the loss.
        run_steps: `run_steps(hook)` makes the optimizer's steps of this round. In each, it calls `hook()` after the
            backward pass. It returns the mean loss and the number of steps, which a deadline may have cut short.

    Attributes:
        lr: the learning rate.
        count: the planned number of steps. `gradient` and `steps` replace it with the number that they made.
        loss: the mean loss of these steps; nan before them.
    """

    def __init__(
        self,
        model: LocalModel,
        backward: Callable[[bool], float],
        run_steps: Callable[[Callable[[], None]], tuple[float, int]],
        lr: float,
        count: int,
    ) -> None:
        self.lr = lr
        self.count = count
        self.loss = math.nan
        self._model = model
        self._backward = backward
        self._run_steps = run_steps

    def gradient(self, x: Tensor, *, again: bool = False) -> Tensor:
        """Return the gradient at `x` over the next minibatch, or `again` over the last one."""
        assign(self._model.module, to_vector(x))
        self._model.module.train()
        self.loss = self._backward(again)
        self.count = 1
        gradient = torch.zeros_like(x)
        for parameter, place in self._model.trainable:
            if parameter.grad is not None:
                gradient[place] = parameter.grad.reshape(-1).to(torch.float32)
        return gradient

    def steps(
        self,
        x: Tensor,
        *,
        correction: Tensor | None = None,
        prox: float = 0.0,
        anchor: Tensor | None = None,
        momentum: Tensor | None = None,
        beta: float = 0.0,
        nesterov: bool = False,
        out: Tensor | None = None,
    ) -> Steps:
        """Make the round's steps from `x`. All tensors are flat, [size]. `out` is ignored.

        Before each step of the optimizer, the gradient g is changed as follows. A line applies if its tensor is given.

            g = g + correction
            g = g + prox * (model - anchor)
            momentum = beta * momentum + g   (in place)
            g = g + beta * momentum with `nesterov`, else g = momentum
        """
        del out
        if prox and anchor is None:
            raise ValueError("prox has no anchor")
        pull = anchor if prox else None  # the model toward which the proximal term pulls

        def change_gradients() -> None:
            if correction is None and pull is None and momentum is None:
                return
            for parameter, place in self._model.trainable:
                gradient = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad
                if correction is not None:
                    gradient = gradient + _shaped_like(correction[place], parameter)
                if pull is not None:
                    gradient = gradient + prox * (parameter.detach() - _shaped_like(pull[place], parameter))
                if momentum is not None:
                    momentum[place].mul_(beta).add_(gradient.reshape(-1).to(momentum))
                    m = _shaped_like(momentum[place], parameter)
                    gradient = gradient + beta * m if nesterov else m.clone()
                parameter.grad = gradient

        start = to_vector(x)
        assign(self._model.module, start)
        # A model in 16 bits cannot hold `start` exactly. What it loses is added back after the steps.
        lost = lost_by_rounding(self._model.module, start)
        self.loss, self.count = self._run_steps(change_gradients)
        trained = flatten(self._model.module)
        moved = torch.from_numpy(trained if lost is None else trained + lost)
        return Steps(moved, torch.tensor([self.loss]), momentum)


def _shaped_like(flat: Tensor, parameter: Tensor) -> Tensor:
    """Return flat values in the shape and dtype of a parameter, and on its device."""
    return flat.view(parameter.shape).to(parameter)
