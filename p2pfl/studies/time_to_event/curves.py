"""The survival curve of a life table (Kaplan and Meier 1958), with the standard errors of Greenwood (1926)."""

from typing import NamedTuple

import numpy as np

from p2pfl.core.study import Array
from p2pfl.studies.distributions import critical_value
from p2pfl.studies.time_to_event.life_tables import LifeTable


class Curve(NamedTuple):
    """A life table with the share that is without the event at each time, its standard error and its 95 % interval."""

    times: Array
    events: Array
    at_risk: Array
    survival: Array
    error: Array
    low: Array
    high: Array


def curve_of(table: LifeTable) -> Curve:
    """Return the curve of a life table. Its intervals are on the scale log(-log), and so stay between 0 and 1."""
    times, events, at_risk = table
    with np.errstate(all="ignore"):  # A curve that has reached 0 has no error.
        survival = np.cumprod(1 - events / at_risk)
        error_of_log = np.sqrt(np.cumsum(events / at_risk / (at_risk - events)))
        power = np.exp(-critical_value() * error_of_log / np.log(survival))
        low, high = survival**power, survival ** (1 / power)
        return Curve(times, events, at_risk, survival, survival * error_of_log, low, high)


def median_time(curve: Curve, *, has_steps: bool) -> float | None:
    """Return when a curve reaches 0.5, or None if it does not. Without steps, it is linear between its points."""
    if curve.survival[-1] > 0.5:
        return None
    if has_steps:
        return float(curve.times[(curve.survival <= 0.5).argmax()])
    # `interp` needs ascending points, so the signs are turned.
    return float(np.interp(-0.5, -np.r_[1, curve.survival], np.r_[0, curve.times]))
