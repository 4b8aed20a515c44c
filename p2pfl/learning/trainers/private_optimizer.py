"""Opacus' optimizer with integer sums, and noise from a cipher. Needs the extra `opacus`.

Opacus sums float32 values, whose rounding errors depend on the other examples of the minibatch, and draws noise from
torch's generator, whose state can be computed from its output. Here each example's clipped gradient is rounded to
integers, sums are exact, and the noise is a discrete Gaussian. So one example changes a sum by no more than the bound,
and low-order bits reveal nothing (Mironov 2012, "On significance of the least significant bits for differential
privacy").
"""

import math
from collections.abc import Callable, Mapping

import torch
from opacus.optimizers import DPOptimizer
from torch import Tensor

from p2pfl.core.errors import InvalidConfig, LocalError
from p2pfl.core.privacy import MAX_ROUNDING
from p2pfl.crypto.masking.gaussian import Integers

DEVIATION = 2.0**24
"""The standard deviation of the noise in integer units. It is so fine that rounding takes less than a thousandth of the
clip for up to 10^9 values."""
_FLOAT_MARGIN = 1e-9
"""An upper bound of the relative error of norms in float64."""


class WholeOptimizer(DPOptimizer):
    """Clips each example's gradient, sums the gradients with noise, and gives the sum / `batch_size` to `optimizer`.

    The gradient g of an example becomes round(f g), with f <= 1 / unit chosen so that the norm is at most `clip` /
    unit. This is checked after rounding.

    Args:
        optimizer: the task's optimizer.
        noise: the standard deviation of the noise, as a multiple of `clip`.
        clip: the largest L2 norm of an example's gradient.
        batch_size: the expected number of examples in a minibatch.
        draw: returns the given number of values of a discrete Gaussian with deviation `DEVIATION`, int64.

    Raises:
        InvalidConfig: rounding would take too much of the clip.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        *,
        noise: float,
        clip: float,
        batch_size: int,
        draw: Callable[[int], Integers],
    ) -> None:
        super().__init__(optimizer, noise_multiplier=noise, max_grad_norm=clip, expected_batch_size=batch_size)
        self._draw = draw
        self._size = sum(parameter.numel() for parameter in self.params)
        self._sum = torch.zeros(self._size, dtype=torch.int64)
        verify_rounding(noise, clip, self._size)
        self._unit = noise * clip / DEVIATION

    def clip_and_accumulate(self) -> None:
        """Add the gradients of single examples, `grad_sample` of each parameter, to the sum; see Opacus."""
        pairs = zip(self.params, self.grad_samples, strict=True)
        flat = torch.cat([_doubles(each.reshape(len(each), p.numel())) for p, each in pairs], dim=1)
        limit = self.max_grad_norm / self._unit
        aim = self.max_grad_norm * (1.0 - _FLOAT_MARGIN) - self._unit * math.sqrt(self._size) / 2
        norms = torch.linalg.vector_norm(flat, dim=1)
        factors = (aim / norms.clamp_min(aim)) / self._unit
        flat.mul_(factors[:, None]).round_()
        if bool((torch.linalg.vector_norm(flat, dim=1) > limit).any()):
            raise LocalError("an example's gradient is longer than its bound after rounding; no step was made")
        self._sum += flat.to(torch.int64).sum(0).cpu()

    def add_noise(self) -> None:
        """Write the sum with noise to the `grad` of each parameter; see Opacus."""
        noised = (self._sum + torch.from_numpy(self._draw(self._size))).double() * self._unit
        self._sum = torch.zeros_like(self._sum)
        for parameter, part in zip(self.params, noised.split([p.numel() for p in self.params]), strict=True):
            parameter.grad = part.view_as(parameter).to(parameter)

    def take(self, grads: Mapping[Tensor, Tensor]) -> None:
        """Add examples of the minibatch by their gradients, [examples, ...] by parameter."""
        for parameter in self.params:
            parameter.grad_sample = grads[parameter]
        self.signal_skip_step(True)
        self.step()

    def finish(self) -> None:
        """Make the step with all examples that were added; if there are none, with noise alone."""
        for parameter in self.params:
            parameter.grad_sample = torch.zeros((0, *parameter.shape), device=parameter.device)
        self.step()


def _doubles(tensor: Tensor) -> Tensor:
    """Return a tensor in float64; on the CPU if its own device cannot compute with that."""
    return (tensor if tensor.device.type in ("cpu", "cuda") else tensor.cpu()).double()


def verify_rounding(noise: float, clip: float, size: int) -> None:
    """Check that rounding loses little of a gradient with this many values.

    Raises:
        InvalidConfig: it loses too much.
    """
    share = noise / DEVIATION * math.sqrt(size) / 2
    if share > MAX_ROUNDING:
        raise InvalidConfig(
            f"privacy.examples: noise of {noise:g} times the clip of {clip:g} is too much for {size} values: rounding "
            f"would take {share:.0%} of the clip; lower noise"
        )
