"""`best_splits` on open sums, from its formulas alone. It must give the same bits as the circuit."""

import numpy as np

from p2pfl.mpc.study import SumRequest
from p2pfl.studies.boosting.hidden_splits import Winners

LOG_OF_SUM = np.rint(16 * np.log2(1 + 2 ** -((np.arange(16) + 0.4) / 4))).astype(int)


def logarithm(x):
    """Return 16 times the place of the highest 1, plus the next four bits. A negative number counts inverted."""
    fraction, exponent = np.frexp(np.where(x < 0, ~x, x).clip(1))
    return 16 * (exponent - 1) + (16 * (2 * fraction - 1)).astype(int)


def plain_best_splits(roles, own, directions, floor, width, see=lambda *_: None):
    marks = np.where(own.counts < floor, 2 * own.counts, 2 * floor + 1)
    gradients, hessians, marks = yield SumRequest("open", np.stack([own.gradients, own.hessians, marks]))
    assert max(np.abs(gradients).max(), hessians.max()) < 2 ** (width - 1)
    colluders = max(roles.holders - 1, 1)
    is_allowed = ((marks == 2 * floor + 1) | (marks >= colluders * (2 * floor + 1) + 2 * floor - 1)).all(0)
    is_allowed &= (directions == 0) | ((gradients < 0) == [directions < 0, directions > 0]).all(0)
    is_allowed[0] = True

    log_g, log_h = logarithm(gradients), logarithm(hessians)
    left, right = 2 * log_g - log_h
    distance = np.where(left > right, left - right - 1, right - left)
    worth = np.maximum(left, right) + np.where(distance < 64, LOG_OF_SUM[distance // 4 % 16], 0)
    places = np.where(is_allowed, worth, -np.inf).argmax(0)
    see(gradients, hessians, is_allowed, places)
    winners = (slice(None), places, np.arange(len(places)))
    return Winners(places, gradients[winners] < 0, (log_g - log_h - 1)[winners] // 16, log_h[winners] // 8)
