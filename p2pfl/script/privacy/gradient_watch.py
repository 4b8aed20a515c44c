"""Finds habits of a plain training loop that waste paid gradients. It sees only values with noise."""

import gc
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler
from torch.linalg import vector_norm
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

from p2pfl.core.errors import InvalidConfig
from p2pfl.script.stops import stop
from p2pfl.script.warning import Mistake, warn

ERASED = (
    "federation.private: the gradient was erased before optimizer.step(), so the budget would be spent on nothing; "
    "remove zero_grad(), since `for _ in private` replaces each .grad"
)
NOT_ACCUMULATED = Mistake(
    "gradients-missed",
    "each step replaces .grad, so the optimizer has missed gradients that were paid for",
    "call optimizer.step() in every pass of `for _ in private`, and instead of accumulating, raise training.batch_size",
    caller="federation.private",
)
OUTSIDE_MODEL = Mistake(
    "parameters-outside-model",
    "the optimizer has parameters outside the model, such as those of a loss, and they get no gradient",
    "make them part of the model",
    caller="federation.private",
)
SHRUNK = Mistake(
    "gradient-shrunk",
    "the gradient is scaled down over {factor} times before the optimizer's step, so the model may hardly learn",
    "each row is clipped after loss=, so remove any GradScaler, loss scaling or clipping of your own",
    caller="federation.private",
)
SCALER_OFF = Mistake(
    "grad-scaler-off",
    "private gradients are not scaled, so the script's GradScaler is switched off during this job",
    "remove it, and for mixed precision use bfloat16",
    caller="federation.private",
)
_MAX_SHRINKING = 100
"""A guess, between what clipping usually does and the 65,536 with which a `GradScaler` begins."""


class GradientWatch:
    """Checks the first step of a torch optimizer after each private gradient, from `arm` to `release`."""

    def __init__(self, model: nn.Module) -> None:
        self._trained = {parameter for parameter in model.parameters() if parameter.requires_grad}
        self._hook = ExitStack()
        self._unused_gradients = 0
        self._lengths: dict[Tensor, Tensor] = {}
        """Of each parameter's last gradient. Only measured until a round's first step of an optimizer."""
        self._has_stepped = False
        self._reported: set[tuple[object, Mistake]] = set()

    def arm(self) -> None:
        self.release()
        self._unused_gradients = 0
        self._has_stepped = False
        self._hook.enter_context(register_optimizer_step_pre_hook(self._before_step))

    def note_gradient(self) -> None:
        self._unused_gradients += 1
        if not self._has_stepped:
            self._lengths = {parameter: _gradient_length(parameter) for parameter in self._trained}

    def release(self) -> None:
        self._hook.close()

    def _before_step(self, optimizer: Optimizer, arguments: Any, options: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
        """Check the gradient that the step will use. In Lightning, only the step's closure sets it."""
        closure = options.get("closure")
        if closure is None:
            self._check(optimizer)
            return arguments, options

        def checked() -> Any:
            loss = closure()
            self._check(optimizer)
            return loss

        return arguments, options | {"closure": checked}

    def _check(self, optimizer: Optimizer) -> None:
        optimized = {parameter for group in optimizer.param_groups for parameter in group["params"]}
        if not self._unused_gradients or optimized.isdisjoint(self._trained):
            return
        # With its noise, a gradient is never 0 everywhere.
        if not any(parameter.grad is not None and parameter.grad.any() for parameter in self._trained):
            raise InvalidConfig(ERASED)
        if self._unused_gradients > 1:
            self._report(stop, NOT_ACCUMULATED)
        if any(parameter.requires_grad and parameter.grad is None for parameter in optimized - self._trained):
            self._report(stop, OUTSIDE_MODEL)
        if not self._has_stepped and self._is_shrunk(optimizer, optimized & self._trained):
            ignores_scale = "eps" in optimizer.defaults  # as Adam nearly does
            self._report(warn if ignores_scale else stop, SHRUNK.format(factor=_MAX_SHRINKING))
        self._has_stepped = True
        self._unused_gradients = 0

    def _is_shrunk(self, optimizer: Optimizer, parameters: set[Tensor]) -> bool:
        scale = float(getattr(optimizer, "grad_scale", None) or 1)  # A fused optimizer does the division itself.
        return all(_gradient_length(each) * _MAX_SHRINKING < self._lengths[each] * scale for each in parameters)

    def _report(self, report: Callable[[Mistake], None], mistake: Mistake) -> None:
        if (report, mistake) not in self._reported:
            self._reported.add((report, mistake))
            report(mistake)


@contextmanager
def without_grad_scalers() -> Iterator[None]:
    """Switch off each `GradScaler`. Its `step` would raise in a paid round, or divide a gradient it has not scaled."""
    scalers = []
    if _grad_scalers():
        gc.collect()  # A discarded one needs no warning.
        scalers = _grad_scalers()
    if scalers:
        warn(SCALER_OFF)
    try:
        for scaler in scalers:
            scaler._enabled = False
        yield
    finally:
        for scaler in scalers:
            scaler._enabled = True


def _grad_scalers() -> list[GradScaler]:
    referrers = gc.get_referrers(GradScaler, *GradScaler.__subclasses__())
    return [each for each in referrers if issubclass(type(each), GradScaler) and each.is_enabled()]


def _gradient_length(parameter: Tensor) -> Tensor:
    """Return a scalar on the parameter's device, so that only a comparison waits for it."""
    length: Tensor = parameter.new_zeros(()) if parameter.grad is None else vector_norm(parameter.grad.float())
    return length
