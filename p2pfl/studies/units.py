"""Warns a member whose numbers look like another unit or coding than those of the other members.

It subtracts its own part from totals that the study opens anyway. Nothing is sent, not even a masked flag: with chosen
filters, that would query one member's rows. `benchmarks/unit_warnings.py` measures the thresholds on real sites.
"""

import math
from collections.abc import Mapping, Sequence

import numpy as np

from p2pfl.mpc.study import Array, Observer, Spread
from p2pfl.studies.rows import Rows
from p2pfl.tables.advice import conversion_line
from p2pfl.tables.notes import Note
from p2pfl.tables.special_codes import codes_in, zeros_warning

MIN_ROWS = 20
"""The fewest rows on each side of a comparison."""
SMALL_FACTOR = 1.8
"""Means that differ by this factor are suspect if the values lie apart, as for pounds and kilograms."""
MIN_DISTANCE = 1.25
"""Values lie apart if their means differ by so many standard deviations."""
LARGE_FACTOR = 5.0
"""Means that differ by this factor are suspect if the deviations do, too. Skewed values overlap in any unit."""
SPREAD_FACTOR = 12.0
"""Deviations that differ by this factor are suspect also if the means do not, as with a few codes such as 9999."""
SAME_SHAPE = 1.25
"""Ratios that agree within this factor count as equal. Another unit gives means and deviations the same ratio."""
MIN_OTHER_CODES = 0.1
"""About the share of the others' rows that must lie outside a member's two codes."""
_QUARTILES = (0.25, 0.5, 0.75)
_ASK = "only you see this, so tell the proposer, and compare with the other members"


def spread_of(values: Array, weights: Array | None = None) -> Spread:
    """Return the spread of a member's values, float64 [rows]."""
    rows = len(values) if weights is None else float(weights.sum())
    if not rows:
        return Spread(0, 0.0, 0.0)
    mean = float(np.average(values, weights=weights))
    return Spread(rows, mean, float(np.average((values - mean) ** 2, weights=weights)))


class UnitCheck(Observer):
    """Collects what one run of a study opens about each column.

    Args:
        rows: the member's columns that are to be compared.
        derive: its derived columns, on which the advice builds.
        min_rows: the study's; no warning describes fewer rows of others.
    """

    def __init__(self, rows: Rows, derive: Mapping[str, str], min_rows: int) -> None:
        self._rows = rows
        self._derive = derive
        self._min_rows = max(MIN_ROWS, min_rows)
        self._spreads: dict[str, list[tuple[Spread, Spread]]] = {}
        """By column or term, the member's and the others' spread in each group."""
        self._quantile_ratios: dict[str, list[float]] = {}

    def see_spread(self, name: str, own: Spread, pooled: Spread, *, is_within: bool = False) -> None:
        """Keep the member's spread, and that of all other rows."""
        rows = pooled.rows - own.rows
        if not own.rows or rows < 1 or not all(map(math.isfinite, pooled)):
            return
        mean = pooled.mean + (pooled.mean - own.mean) * own.rows / rows
        squares = pooled.rows * pooled.variance - own.rows * own.variance
        if not is_within:
            squares -= own.rows * (own.mean - pooled.mean) ** 2 + rows * (mean - pooled.mean) ** 2
        self._spreads.setdefault(name, []).append((own, Spread(rows, mean, max(squares, 0) / rows)))

    def see_quantiles(self, name: str, own: Array, rows: int, ranks: Array, values: Array) -> None:
        """Keep the least factor by which all three quartiles differ from the others'."""
        other_rows = rows - len(own)
        if min(len(own), other_rows) < self._min_rows:
            return
        ordered = np.sort(own)
        # The others' quartiles are not opened, but lie between two of the values that are.
        most_below = (ranks - ordered.searchsorted(values, "left")) / other_rows
        least_up_to = (ranks + 1 - ordered.searchsorted(values, "right")) / other_rows
        lower = np.array([values[most_below <= share].max(initial=0) for share in _QUARTILES])
        upper = np.array([values[least_up_to >= share].min(initial=np.inf) for share in _QUARTILES])
        quartiles = np.quantile(ordered, _QUARTILES)
        if quartiles[0] <= 0 or upper[0] <= 0 or quartiles[0] == quartiles[-1]:
            return
        larger, smaller = (quartiles / upper).min(), (lower / quartiles).min()
        # Where values are close together, a smaller factor sets them apart.
        needed = np.clip((quartiles[-1] / quartiles[0]) ** 2, SMALL_FACTOR, LARGE_FACTOR)
        if max(larger, smaller) >= needed:
            self._quantile_ratios.setdefault(name, []).append(larger if larger > smaller else 1 / smaller)

    def warnings(self) -> list[Note]:
        """Return a warning for each column that differs as a unit or a coding would make it."""
        texts = {
            name: self._of_means(name) or self._of_logarithms(name) or self._of_quantiles(name) for name in self._rows
        }
        of_units = [Note("unit", text, name) for name, text in texts.items() if text]
        return [*of_units, *filter(None, map(self._of_zeros, self._rows))]

    def _of_zeros(self, name: str) -> Note | None:
        if name not in self._spreads:
            return None
        others = _joined([others for _, others in self._spreads[name]])
        warning = zeros_warning(name, self._rows[name].present(), others.mean, math.sqrt(others.variance))
        return warning.about(name) if warning and others.rows >= self._min_rows else None

    def _sides(self, name: str) -> tuple[Spread, Spread] | None:
        """Return the member's and the others' spread over all groups; None if they cannot be compared."""
        if name not in self._spreads:
            return None
        own, others = map(_joined, zip(*self._spreads[name], strict=True))
        # A constant describes the site, such as its number of beds. Subtraction leaves it a tiny variance.
        noise = 1e-14 * max(own.variance, (own.mean - others.mean) ** 2, 1e-12 * own.mean**2)
        if min(own.rows, others.rows) < self._min_rows or min(own.variance, others.variance) <= noise:
            return None
        return own, others

    def _of_means(self, name: str) -> str:
        if (sides := self._sides(name)) is None:
            return ""
        own, others = sides
        values = self._rows[name].present()
        if np.isin(values, (0, 1)).all() or np.isin(values, (1, 2)).all():
            return self._of_codes(name, int(values.min()), others)
        # A code such as 999 has its own warning. If it explains the difference, a factor would be the wrong advice.
        if codes := codes_in(values):
            measured = spread_of(values[~np.isin(values, codes)])
            if not measured.variance or not _look_unlike(measured, others):
                return ""
        if not _look_unlike(own, others):
            return ""
        ratio, spread_ratio = _ratios(own, others)
        problem = f"its mean (SD) is {_shown(own)} here, and {_shown(others)} at the other members"
        return self._unit_text(name, problem, ratio if _factor(ratio / spread_ratio) <= SAME_SHAPE else None)

    def _of_codes(self, name: str, low: int, others: Spread) -> str:
        # The mean of (x - low)(x - low - 1), to which the two codes add 0, and their neighbors 2.
        excess = others.variance + (others.mean - low) * (others.mean - low - 1)
        if excess < 2 * MIN_OTHER_CODES and low <= others.mean <= low + 1:
            return ""
        line = conversion_line(name, "- 1" if low else "+ 1", self._derive)
        problem = f"it is {low} or {low + 1} here, but other members have other values"
        return f"{problem}; codings may differ; {_ASK}; to shift yours, set {line}"

    def _of_logarithms(self, name: str) -> str:
        if (sides := self._sides(f"log({name})")) is None:
            return ""
        own, others = sides
        ratio = math.exp(np.clip(own.mean - others.mean, -100, 100))
        if _factor(ratio) < (SMALL_FACTOR if _distance(own, others) >= MIN_DISTANCE else LARGE_FACTOR):
            return ""
        return self._unit_text(name, _ratio_text(ratio), ratio)

    def _of_quantiles(self, name: str) -> str:
        if name not in self._quantile_ratios:
            return ""
        return self._unit_text(name, _ratio_text(max(self._quantile_ratios[name], key=_factor)), None)

    def _unit_text(self, name: str, problem: str, ratio: float | None) -> str:
        operation = "* FACTOR"
        if ratio is not None:
            operation = f"{'/' if ratio > 1 else '*'} {_rounded(_factor(ratio))}"
        line = conversion_line(name, operation, self._derive)
        return f"{problem}; units or codes may differ; {_ASK}; to convert yours, put the exact factor into {line}"


def _joined(groups: Sequence[Spread]) -> Spread:
    rows, means, variances = np.array(groups).T
    between = spread_of(means, rows)
    return between._replace(variance=between.variance + float(np.average(variances, weights=rows)))


def _ratios(own: Spread, others: Spread) -> tuple[float, float]:
    """Return the ratio of the means, which is 1 if their signs differ, and that of the deviations."""
    ratio = own.mean / others.mean if own.mean * others.mean > 0 else 1.0
    return ratio, math.sqrt(own.variance / others.variance)


def _look_unlike(own: Spread, others: Spread) -> bool:
    """Return whether two spreads differ as another unit or coding would make them."""
    ratio, spread_ratio = _ratios(own, others)
    factor = _factor(ratio)
    spread_factor = spread_ratio if ratio > 1 else 1 / spread_ratio
    is_apart = factor >= SMALL_FACTOR and spread_factor >= SAME_SHAPE and _distance(own, others) >= MIN_DISTANCE
    is_wide = max(own.variance, others.variance) > min(own.mean**2, others.mean**2)  # unlike a site's latitudes
    is_scattered = is_wide and _factor(spread_ratio) >= SPREAD_FACTOR
    return is_apart or is_scattered or min(factor, spread_factor) >= LARGE_FACTOR


def _distance(own: Spread, others: Spread) -> float:
    """Return the standardized mean difference, without its sign."""
    return abs(own.mean - others.mean) / math.sqrt((own.variance + others.variance) / 2)


def _factor(ratio: float) -> float:
    return max(ratio, 1 / ratio)


def _rounded(number: float) -> str:
    return np.format_float_positional(number, precision=2, fractional=False, trim="-")


def _shown(spread: Spread) -> str:
    return f"{spread.mean:.4g} ({math.sqrt(spread.variance):.4g})"


def _ratio_text(ratio: float) -> str:
    return f"its values here are roughly {_rounded(ratio)} times those of the other members"
