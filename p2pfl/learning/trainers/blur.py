"""Blurs a table's moments for another attempt at their sum; see `p2pfl.gossip.group.first_statistics`.

Scaling needs means and deviations only roughly. With fresh noise in each member's, the difference of two sums no longer
gives those of the one member that is in only one of them. This is no differential privacy.
"""

import numpy as np
import torch
from torch import Tensor, nn

from p2pfl.learning.tasks.tabular import MIN_DEVIATION, Scaling
from p2pfl.learning.tasks.tabular_2 import TargetScaling

NOISE = 0.5
"""The deviation of the noise in a mean, in the column's deviations; and of that in a deviation's logarithm."""


def blur_moments(model: nn.Module) -> None:
    """Add noise to the moments that a member has just measured. No seed draws it, since seeds can be known."""
    for part in model.modules():
        if isinstance(part, Scaling):
            _blur(part.weight, part.mean, part.square)
        elif isinstance(part, TargetScaling):
            _blur(*part.moments.split(1))


def _blur(weight: Tensor, mean: Tensor, square: Tensor) -> None:
    shift, factor = torch.from_numpy(np.random.default_rng().normal(0, NOISE, (2, len(weight))))
    is_there, divisor = weight > 0, weight.double().clamp(min=1e-12)
    center = mean / divisor
    deviation = (square / divisor - center**2).clamp(min=MIN_DEVIATION**2).sqrt()
    center = (center + shift * deviation).clamp(-1, 1)
    weight.copy_(is_there)  # the share of missing cells is left out
    mean.copy_(is_there * center)
    square.copy_(is_there * (center**2 + (deviation * (factor - NOISE**2).exp()) ** 2).clamp(max=1))
