"""Local training of many peers at once, in three implementations ("tiers").

vmap takes any module, stacked takes common layers, and fused takes perceptrons and is the fastest. All compute the same
steps up to rounding, so the name of the tier belongs to every result.
"""

from collections.abc import Callable, Mapping

from p2pfl.core.errors import InvalidConfig
from p2pfl.lab.dense.kernels.base import Kernel, Pulls
from p2pfl.lab.dense.kernels.fused import FusedKernel, fits
from p2pfl.lab.dense.kernels.optimizers import OPTIMIZER_PREFIX, OwnOptimizer
from p2pfl.lab.dense.kernels.stacked import StackedKernel
from p2pfl.lab.dense.kernels.stacked_layers import layers
from p2pfl.lab.dense.kernels.vmap import VmapKernel
from p2pfl.learning.task import Examples, Task, make_model

__all__ = ["OPTIMIZER_PREFIX", "TIERS", "Kernel", "OwnOptimizer", "Pulls", "kernel_for"]

TIERS: Mapping[str, Callable[[Task, Examples], Kernel]] = {
    "fused": FusedKernel,
    "stacked": StackedKernel,
    "vmap": VmapKernel,
}
"""The tiers by name, the fastest first."""


def kernel_for(task: Task, pool: Examples, tier: str | None = None) -> Kernel:
    """Return a kernel of the named tier, or of the fastest one that supports the task and its examples.

    Raises:
        InvalidConfig: there is no such tier, or it does not support them.
    """
    if tier is None:
        tier = _fastest_tier(task, pool)
    if tier not in TIERS:
        raise InvalidConfig(f"there is no tier {tier!r}; use one of {', '.join(TIERS)}")
    return TIERS[tier](task, pool)


def _fastest_tier(task: Task, pool: Examples) -> str:
    model = make_model(task)
    if fits(task, model, pool):
        return "fused"
    return "stacked" if layers(model, pool.inputs) else "vmap"
