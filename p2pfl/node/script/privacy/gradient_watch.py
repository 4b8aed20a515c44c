"""Finds habits of a plain training loop that waste paid gradients. It sees only values with noise."""

from contextlib import ExitStack

from torch import nn
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

from p2pfl.core.errors import InvalidConfig
from p2pfl.node.script.warning import warn

ERASED = (
    "federation.private: the gradient was erased before optimizer.step(), so the budget would be spent on nothing; "
    "remove zero_grad(), since `for _ in private` replaces each .grad"
)
NOT_ACCUMULATED = (
    "federation.private: each step replaces .grad, so the optimizer has missed gradients that were paid for; call "
    "optimizer.step() in every pass of `for _ in private`, and instead of accumulating, raise training.batch_size"
)
OUTSIDE_MODEL = (
    "federation.private: the optimizer has parameters outside the model, such as those of a loss, and they get no "
    "gradient; make them part of the model"
)


class GradientWatch:
    """Checks the first step of a torch optimizer after each private gradient, from `arm` to `release`."""

    def __init__(self, model: nn.Module) -> None:
        self._trained = {parameter for parameter in model.parameters() if parameter.requires_grad}
        self._hook = ExitStack()
        self._unused_gradients = 0
        self._warned: set[str] = set()

    def arm(self) -> None:
        self.release()
        self._unused_gradients = 0
        self._hook.enter_context(register_optimizer_step_pre_hook(self._check))

    def note_gradient(self) -> None:
        self._unused_gradients += 1

    def release(self) -> None:
        self._hook.close()

    def _check(self, optimizer: Optimizer, *_: object) -> None:
        optimized = {parameter for group in optimizer.param_groups for parameter in group["params"]}
        if not self._unused_gradients or optimized.isdisjoint(self._trained):
            return
        # With its noise, a gradient is never 0 everywhere.
        if not any(parameter.grad is not None and parameter.grad.any() for parameter in self._trained):
            raise InvalidConfig(ERASED)
        if self._unused_gradients > 1:
            self._warn(NOT_ACCUMULATED)
        if any(parameter.requires_grad and parameter.grad is None for parameter in optimized - self._trained):
            self._warn(OUTSIDE_MODEL)
        self._unused_gradients = 0

    def _warn(self, warning: str) -> None:
        if warning not in self._warned:
            self._warned.add(warning)
            warn(warning)
