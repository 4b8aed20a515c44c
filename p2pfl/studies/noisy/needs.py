"""Checks that a study with differential privacy has enough rows for its noise, and else advises the user.

Such a *noisy* study adds noise to each total. The noise depends on epsilon, and not on the number of rows, so it drowns
small counts. A study states its `Need`s, such as 200 rows with the event. If one is not met, `verify_needs` raises
`TooNoisy`, which says how many rows or which epsilon would do.

All counts here have noise themselves. A *deviation* is the standard deviation of that noise.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

from p2pfl.core.privacy import epsilon_of, rho_for
from p2pfl.core.verdict import SAFE_DELTA
from p2pfl.mpc.study import NoAnswer

MAX_EPSILON = 10
LIST_TEXT = "text counts as missing in a column without --levels, so list the values of each category"
"""Advice for the usual reason why a study finds no rows: a column of text was read as numbers, so all are missing."""
_NOISE_DEVIATIONS = 3.5
"""A count below this many deviations may be nothing but noise."""
_CAUTION_DEVIATIONS = 2
"""To be safe, advice assumes that the true count is this many deviations below the noisy one."""
_MARGIN = 1.4
"""Advice asks for this factor more than is needed, because the next study has new noise."""


class Need(NamedTuple):
    """How many rows of some kind a study needs, and how many it has.

    Attributes:
        what: their name in a message, such as "rows with the event".
        rows: their noisy number.
        deviation: the standard deviation of the noise in `rows`.
        enough: how many are enough at this epsilon.
        is_met: whether the study can go on. Usually that is `rows >= enough`, but a need may have a test of its own.
            `enough` then serves only the message and its advice.
    """

    what: str
    rows: float
    deviation: float
    enough: float
    is_met: bool


def at_least(least: float, what: str, rows: float, deviation: float) -> Need:
    """Return the need for `least` rows of a kind, given their noisy number and its deviation."""
    return Need(what, float(rows), deviation, least, is_met=bool(rows >= least))


class TooNoisy(NoAnswer):
    """The noise would make the answer worthless.

    Attributes:
        rows: how many rows like the present ones would give an answer; None if that cannot be estimated.
        epsilon: an epsilon that would give an answer with the present rows; None if it is unknown or too large.
    """

    rows: int | None = None
    epsilon: float | None = None


def verify_needs(needs: Sequence[Need], all_rows: float, epsilon: float) -> None:
    """Raise `TooNoisy` unless all needs are met. The message names the worst need, but its advice meets all of them.

    Args:
        needs: what the study needs.
        all_rows: the noisy number of all rows in the study.
        epsilon: the study's present epsilon.
    """
    unmet = [need for need in needs if not need.is_met]
    if not unmet:
        return
    worst = max(unmet, key=_shortfall)
    counted = f"{max(worst.rows, 0):,.0f} give or take {worst.deviation:,.0f}"
    enough = _rounded_up(worst.enough)
    problem = f"too few {worst.what} for epsilon {epsilon:g}: {counted}, where it takes {enough:,.0f}"
    factor = max(map(_shortfall, needs))
    if math.isinf(factor) or all_rows <= 0:  # There may be no such rows at all, so no number can be advised.
        raise TooNoisy(problem, advice=f"{LIST_TEXT}. Otherwise check --where and --levels, or bring so many rows")
    may_all_be_noise = all(need.rows < _NOISE_DEVIATIONS * need.deviation for need in needs)
    raise too_noisy(problem, factor, all_rows, epsilon, other_advice=LIST_TEXT if may_all_be_noise else "")


def too_noisy(problem: str, factor: float, all_rows: float, epsilon: float, other_advice: str = "") -> TooNoisy:
    """Return the error for a study that needs `factor` times as many rows, or its noise divided by `factor`.

    `other_advice` is for another cause than the noise, which the noisy totals cannot rule out.
    """
    needed_rows = round(_rounded_up(factor * all_rows))
    # The budget is accounted as rho (zero-concentrated differential privacy), and noise falls with the root of rho.
    needed_rho = rho_for(epsilon) * factor**2
    needed_epsilon = _rounded_up(epsilon_of(needed_rho, SAFE_DELTA))
    is_epsilon_allowed = needed_epsilon <= MAX_EPSILON

    advice = f"bring about {needed_rows:,} rows like these"
    if is_epsilon_allowed:
        advice += f", or use --epsilon {needed_epsilon:g}"
    if other_advice:
        advice = f"{other_advice}. If only the noise is to blame, {advice}"
    refusal = TooNoisy(problem, advice=advice)
    refusal.rows = needed_rows
    refusal.epsilon = needed_epsilon if is_epsilon_allowed else None
    return refusal


def rows_to_bring(need: Need, all_rows: float) -> int | None:
    """Return with how many rows a further study meets a need, in spite of its new noise; None if the noise hides it."""
    factor = _shortfall(need)
    return None if math.isinf(factor) else round(_rounded_up(factor * all_rows))


def _shortfall(need: Need) -> float:
    """Return by which factor the rows must grow to meet a need safely; infinite if there may be none."""
    sure_rows = need.rows - _CAUTION_DEVIATIONS * need.deviation
    return _MARGIN * need.enough / sure_rows if sure_rows > 0 else math.inf


def _rounded_up(number: float) -> float:
    """Round a positive number up to two significant digits."""
    step = 10.0 ** (math.floor(math.log10(number)) - 1)
    return float(f"{math.ceil(number / step) * step:.2g}")
