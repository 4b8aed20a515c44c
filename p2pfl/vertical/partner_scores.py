"""What a partner tells of a person under a joint linear model: a rounded score, and if it agrees, reasons.

In vertical learning, members have different columns about the same people. The *label holder* has the target, and each
other member is a *partner*. A partner's *score* is the weighted sum of its own columns `x`, [columns, rows].
`models.py` uses these functions to predict, and `linear/partner_regression.py` to train.
"""

import numpy as np

from p2pfl.crypto.draws import Array
from p2pfl.vertical.inputs import Linear

SCORE_STEPS = 32
"""Scores are rounded to their standard deviation in training, divided by this. Exact ones would reveal the columns."""
NAMED_COLUMNS = 3
"""A partner may agree to give *reasons*: up to this many of its columns that raise a person's score most."""
CODE_BASE = 1024
"""These columns travel as the digits of one number in this base: each one's place plus 1, or 0 for none."""


def score_unit(scores: Array) -> float:
    """Return the unit to which these scores of the people in training are rounded."""
    return float(scores.std()) / SCORE_STEPS or 1.0


def rounded(scores: Array, unit: float) -> Array:
    """Return the nearest multiples of `unit`. Adding 0 turns -0 into 0, whose sign would tell one more bit."""
    return np.asarray(np.rint(scores / unit) * unit + 0.0)


def column_effects(model: Linear, x: Array) -> Array:
    """Return how far each column moves each row's sum from that of an average row, float64 [columns, rows]."""
    effects = np.zeros(x.shape)
    for input, weight in zip(model.inputs, model.weights, strict=True):
        effects[input.column] += weight * input.of(x)  # Inputs are centered.
    return effects


def code_of_columns(effects: Array) -> Array:
    """Return for each row the code of the columns that raise its sum most, float64 [rows]."""
    strongest = np.argsort(-effects, axis=0, kind="stable")[:NAMED_COLUMNS]
    digits = np.where(np.take_along_axis(effects, strongest, 0) > 0, strongest + 1, 0)
    digit_values = float(CODE_BASE) ** np.arange(len(digits))
    return np.asarray(digit_values @ digits)


def columns_in_code(code: float) -> list[int]:
    """Return the places of the columns in one row's `code_of_columns`, the strongest first."""
    digits = [int(code) // CODE_BASE**rank % CODE_BASE for rank in range(NAMED_COLUMNS)]
    return [digit - 1 for digit in digits if digit]
