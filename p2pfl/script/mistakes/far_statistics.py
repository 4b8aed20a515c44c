"""Warns if the averaged statistics of batch norm do not describe this site's inputs, and no metric can decide.

One round cannot show that if it is short, since most of its result is still the average. So this compares the site's
own moving average. It looks only at the first layer that is trained, whose inputs depend little on the classes.
The limits were chosen with benchmarks/own_statistics.py.
"""

from collections.abc import Mapping

import numpy as np

from p2pfl.node.disk.own_statistics import Statistics
from p2pfl.script.warning import Mistake

FAR_STATISTICS = Mistake(
    "statistics-far",
    "this member's statistics of batch norm are far from the average ({how} in the layer {layer}), so the global model "
    "may do badly here",
    "check that all members scale their inputs alike, and give p2pfl.join an evaluate= that returns accuracy or loss, "
    "by which it takes this site's own statistics if they are better",
)
MAX_SCALE = 1.6
"""Of the ratio of the standard deviations. Among three members, one with far larger inputs reaches only 1.73."""
MAX_SHIFT = 0.8
"""Of the distance between the means, in the average's standard deviations."""
_FORGOTTEN = 0.005
"""The share of the initial value below which a statistic counts. With the usual momentum, that takes 51 batches."""
_SETTLED = 0.1
"""An average whose variances change by a larger share in a round may still hold the initial values of slow members."""
_EPSILON = 1e-5
"""As in torch's batch norm."""


class FarStatistics:
    """Compares each new model with the site's own statistics, and finds at most one mistake."""

    def __init__(self) -> None:
        self._before: Statistics = {}
        self._has_warned = False

    def mistake_in(self, average: Statistics, own: Statistics, initial_shares: Mapping[str, float]) -> Mistake | None:
        """Judge a model. `initial_shares` is that attribute of `NormLayers`."""
        before, self._before = self._before, average
        name = next((name for name in initial_shares if name.endswith("running_var")), None)
        if self._has_warned or name is None or initial_shares[name] > _FORGOTTEN:
            return None
        layer = name.removesuffix("running_var")
        mean = f"{layer}running_mean"
        if not all(mean in each and name in each for each in (before, own)):
            return None
        earlier, averaged, local = (each[name].numbers().astype(float) + _EPSILON for each in (before, average, own))
        is_same_model = np.array_equal(averaged, earlier)  # A model comes for its evaluation, and again for training.
        if is_same_model or abs(np.median(averaged / earlier) - 1) > _SETTLED:
            return None
        scale = np.median(np.sqrt(local / averaged))
        shift = np.median(np.abs(own[mean].numbers() - average[mean].numbers()) / np.sqrt(averaged))
        if max(scale, 1 / scale) > MAX_SCALE:
            how = f"its standard deviations are {scale:.2g} times the average's"
        elif shift > MAX_SHIFT:
            how = f"its means are {shift:.2g} standard deviations off"
        else:
            return None
        self._has_warned = True
        return FAR_STATISTICS.format(how=how, layer=layer.removesuffix("."))
