"""Tells the user what to change if a regression with differential privacy fails, or may be distorted by outliers.

The advice must not reveal rows, so it rests only on the noisy histogram of each numeric column (`survey.py`). In it,
only the cells that *stand out* of the noise count, and `ends()` gives their range. The value 0 has a cell of its own,
which begins at `BELOW_ZERO`. *Far rows* are outliers, and a *rare flag* is a column of 0 and 1 with few ones.

Each function takes the histograms by name, and `plain`: the names of the columns that the formula uses without a
function. Only for these can the advice be `--levels`, which makes a column a category, or a logarithm.
"""

from collections.abc import Collection, Mapping

from p2pfl.studies.answer import Caution
from p2pfl.studies.noisy.survey import BELOW_ZERO, Histogram

LONG_TAIL = 8
"""A number with a higher kurtosis gets a note."""
_SKEWED = 1
"""A logarithm helps a number with a higher skewness."""
_MOSTLY = 0.8
"""A rare flag is 0 in more than this share of the rows."""


def advice_on_failed_fit(histograms: Mapping[str, Histogram], plain: Collection[str]) -> str:
    """Return which columns to make categories or to leave out, after a fit has failed."""
    if flags := _rare_flags(histograms, plain):
        names = ", ".join(flags)
        return f"add {_levels_of(flags)} if the only values are 0 and 1, or else leave out {names}"
    if only_zeros := [name for name, histogram in histograms.items() if histogram.ends() == (BELOW_ZERO, 0)]:
        return f"leave out {', '.join(only_zeros)}, where only zeros stand out of the noise"
    return "leave out a column that others nearly determine"


def advice_on_far_rows(histograms: Mapping[str, Histogram], plain: Collection[str]) -> str:
    """Return sentences on how to have fewer far rows, without the last period."""
    steps = []
    flags = _rare_flags(histograms, plain)
    if flags:
        steps.append(f"Add {_levels_of(flags)} if the only values are 0 and 1")
    other_numbers = [name for name in histograms if name in plain and name not in flags]
    skewed = [name for name in other_numbers if _log_helps(histograms[name])]
    # log1p() hardly shortens a tail of values near 1. But log() loses the rows with 0, and the noise hides a few.
    if positive := [name for name in skewed if _is_positive(histograms[name])]:
        steps.append(f"Take log() of {', '.join(positive)}, or log1p() if a value can be 0")
    if with_zeros := [name for name in skewed if name not in positive]:
        steps.append(f"Take log1p() of {', '.join(with_zeros)}")
    if len(flags) < len(histograms):
        steps.append("Leave out far values, or a code such as 9999, with --where")
    return ". ".join(steps)


def advice_on_lost_rows(histograms: Mapping[str, Histogram], plain: Collection[str]) -> str:
    """Return sentences on where the far rows are that a fit has lost, and what to do, without the last period."""
    names = ", ".join(histograms)
    advice = advice_on_far_rows(histograms, plain)
    if len(histograms) == 1:
        return f"Their far values are in {names}. {advice}"
    # One sum counts the lost rows of all columns, and a histogram does not show the end of a thin tail.
    steps = [f"The noise hides their column, so look for far values of {names} in your own table"]
    plain_histograms = [histogram for name, histogram in histograms.items() if name in plain]
    if any(map(_is_positive, plain_histograms)) and not any(map(_log_helps, plain_histograms)):
        steps.append("Take log() of a positive column with a long tail")
    return ". ".join([*steps, advice])


def notes_on_long_tails(histograms: Mapping[str, Histogram], plain: Collection[str]) -> list[str]:
    """Return a note that names the numbers with a long tail, if there are any."""
    long_tails = {name: histogram for name, histogram in histograms.items() if histogram.kurtosis > LONG_TAIL}
    if not long_tails:
        return []
    problem = f"A long tail can give other estimates than without noise: {', '.join(long_tails)}"
    return [Caution(f"{problem}. {advice_on_far_rows(long_tails, plain)}.")]


def _rare_flags(histograms: Mapping[str, Histogram], plain: Collection[str]) -> list[str]:
    """Return the numbers that are mostly 0, and may otherwise be 1."""
    flags = []
    for name, histogram in histograms.items():
        low, high = histogram.ends()
        lower_edges = histogram.edges[:-1]
        zeros = histogram.rows[lower_edges == BELOW_ZERO].sum()
        is_near_0_to_1 = low > -0.5 and high <= 2  # Noise can make the cell beside that of 0 or 1 stand out, too.
        if name in plain and is_near_0_to_1 and zeros > _MOSTLY * histogram.rows.sum():
            flags.append(name)
    return flags


def _log_helps(histogram: Histogram) -> bool:
    low, _ = histogram.ends()
    return low > -1 and histogram.skewness > _SKEWED


def _is_positive(histogram: Histogram) -> bool:
    low, _ = histogram.ends()
    return low >= 0  # A cell excludes its lower edge.


def _levels_of(flags: list[str]) -> str:
    return " ".join(f"--levels {name}=0,1" for name in flags)
