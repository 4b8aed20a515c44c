"""Finds the levels of categories that *separate* a model's outcome: it is the same in all their rows.

Such a level has no finite coefficient, and Newton's method diverges. `FormulaStudy.advised` in `terms.py` then names
these levels in its error. A *factor* is a variable of the formula, its values are its *levels*, and the first of them,
the *reference*, has no coefficient.
"""

import itertools
from collections.abc import Mapping

import numpy as np

from p2pfl.mpc.study import Array
from p2pfl.studies.expressions.formula import Factor
from p2pfl.studies.fitting.coefficients import INTERCEPT
from p2pfl.studies.fitting.design import Design

NEGLIGIBLE_CHANGE = 0.1
"""A smaller change of a coefficient in a step of Newton's method counts as 0; see `separating_levels`."""


def separating_levels(changes: Mapping[str, float], design: Design) -> dict[Factor, list[str]]:
    """Return the levels that separate the outcome, by factor; none if levels alone do not explain the separation.

    `changes` is the last step of Newton's method, by coefficient. The linear predictor has converged in the rows of an
    *ordinary* level, but changes by about 1 in each step in those of a separating one. With the reference a:

        separating level   intercept   b    c    change of an ordinary level's coefficient
        b                   0          -1   0    0
        a                  -1           1   1    1, which cancels the intercept's

    So a level separates if its coefficient changes otherwise than an ordinary level's. The reference's change is 0.
    """
    all_levels = {name for names in design.levels.values() for name in names}
    if not set(changes) <= {INTERCEPT, *all_levels}:
        return {}
    intercept_change = changes.get(INTERCEPT)
    ordinary_total = 0.0
    separating = {}
    for factor, names in design.levels.items():
        level_changes = np.array([changes.get(name, 0.0) for name in names])
        ordinary_change = _ordinary_change(level_changes, intercept_change)
        ordinary_total += ordinary_change
        is_separating = np.abs(level_changes - ordinary_change) > NEGLIGIBLE_CHANGE
        if is_separating.any():
            separating[factor] = list(itertools.compress(names, is_separating))
    # A row whose levels are all ordinary must have converged.
    is_explained = intercept_change is None or abs(ordinary_total + intercept_change) < NEGLIGIBLE_CHANGE
    return separating if is_explained else {}


def _ordinary_change(level_changes: Array, intercept_change: float | None) -> float:
    """Return by how much the coefficient of a factor's ordinary levels changes, given the changes of all its levels."""
    if intercept_change is None:
        # Most levels are taken to be ordinary. Of two it is the upper one: without events, a coefficient falls.
        upper_median = np.sort(level_changes)[len(level_changes) // 2]
        return float(upper_median)
    predictor_changes = level_changes + intercept_change
    steadiest_level = np.abs(predictor_changes).argmin()
    return float(level_changes[steadiest_level])
