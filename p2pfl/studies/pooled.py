"""Quantiles, ranks, means and variances over all members' rows, under the rules on small cells.

A sample is this member's values of one number, float64 [rows], without missing ones. Each function takes many samples
at once, because a sum costs a network delay whatever its length.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from p2pfl.core.study import Array, StudyMember, SumRequest, Sums
from p2pfl.crypto.small_cells import small_cells
from p2pfl.studies.boosting.bins import cut_ranks, cuts_from
from p2pfl.studies.disclosure import counts_shown, without_extremes
from p2pfl.studies.sums import add_up, joined, split_like, sums_by, total_of

MAX_RANK_BINS = 1024
"""Bounds the sums of a search. With so many equal bins, a rank is off by less than a thousandth of the rows."""


def order_statistics(samples: Sequence[Array], ranks: Sequence[Array], bits: int = 64) -> Sums[list[Array]]:
    """Return for each sample the values that have these pooled ranks, counted from 0.

    All are found at once by bisection, with one sum for each bit of a float. The totals say how many rows lie below
    each value that is tried, so they show extreme rows unless the samples are `without_extremes`.

    Args:
        samples: this member's.
        ranks: for each sample, integers of any shape. Its result has the same shape.
        bits: 64, or 32 to round all values to float32.
    """
    own_keys = [np.sort(_sortable_keys(sample, bits)) for sample in samples]
    wanted_ranks = joined(ranks)
    ends = np.cumsum([each.size for each in ranks]).tolist()
    spans = [slice(begin, end) for begin, end in zip([0, *ends], ends, strict=False)]
    keys = np.zeros(len(wanted_ranks), f"u{bits // 8}")
    for bit in reversed(range(bits)):
        tried = keys | (1 << bit)
        own_below = [own.searchsorted(tried[span]) for own, span in zip(own_keys, spans, strict=True)]
        below = yield SumRequest("ranks", joined(own_below))
        keys = np.where(below <= wanted_ranks, tried, keys)
    return split_like(_floats_of(keys, bits), ranks)


def _sortable_keys(values: Array, bits: int) -> Array:
    """Return unsigned integers in the order of the floats: a negative float has all bits flipped, another its sign."""
    floats = values.astype(f"f{bits // 8}") + 0  # Adding 0 turns -0.0 into 0.0.
    words = floats.view(f"u{bits // 8}")
    sign = 1 << (bits - 1)
    return np.where(words >= sign, ~words, words | sign)


def _floats_of(keys: Array, bits: int) -> Array:
    """Return the floats that have these `_sortable_keys`."""
    sign = 1 << (bits - 1)
    return np.where(keys >= sign, keys ^ sign, ~keys).view(f"f{bits // 8}")


def quantile_cuts(member: StudyMember, samples: Sequence[Array], rows: Array, bins: Any) -> Sums[list[Array]]:
    """Return for each sample the ascending cuts between bins of about equal size.

    Args:
        member: this member.
        samples: its samples.
        rows: the pooled size of each sample. One that is empty or hidden gets no cut.
        bins: the most bins; one number, or one for each sample.
    """
    member.tell("finds quantiles", 0, 0)
    ranks = []
    for size, most_bins in zip(rows, np.broadcast_to(bins, len(samples)), strict=True):
        if size > 0:
            ranks.append(cut_ranks(np.array([size]), most_bins)[0])
        else:
            ranks.append(np.zeros(0, np.int64))
    quantiles = yield from order_statistics([without_extremes(member, sample) for sample in samples], ranks)
    return [cuts_from(each) for each in quantiles]


class Ranks(NamedTuple):
    """The pooled ranks of a sample, counted from 1. Rows that tie have their mean rank.

    Attributes:
        doubled: twice the rank of each own row, so that it is an integer; int64 [rows].
        ties: the pooled size of each group of tied rows, in ascending order of their values.
    """

    doubled: Array
    ties: Array


def doubled_midranks(ties: Array) -> Array:
    """Return twice the mean rank in each group of tied rows, given the groups' sizes in ascending order of value."""
    return np.asarray(2 * ties.cumsum() - ties + 1)


def pooled_ranks(member: StudyMember, samples: Sequence[Array], rows: Array) -> Sums[list[Ranks]]:
    """Return the ranks of samples with so many pooled `rows`. Rows tie if they share a bin of about 2 `min_rows` rows.

    Exact ranks would need every row's value. The histogram of the bins is summed without labels.
    """
    # Twice min_rows leaves most bins large enough although they are uneven. A ranking needs at least 2 bins.
    bins = np.clip(rows // (2 * member.min_rows), 2, MAX_RANK_BINS)
    all_cuts = yield from quantile_cuts(member, samples, rows, bins)
    row_bins = [cuts.searchsorted(sample, "right") for cuts, sample in zip(all_cuts, samples, strict=True)]
    own_sizes = [np.bincount(own, minlength=len(cuts) + 1) for own, cuts in zip(row_bins, all_cuts, strict=True)]
    pooled_sizes = yield from add_up("ties", *own_sizes, kind=np.int64)
    ranks = []
    for sizes, bin_of_row in zip(pooled_sizes, row_bins, strict=True):
        # A bin below min_rows joins a neighbor: a sum of ranks would show the label of the only row with the worst
        # grade. The pooled size decides. Beside a large member, `small_cells` would tie whole grades.
        tie_of_bin = ((sizes >= member.min_rows).cumsum() - 1).clip(0)
        ties = sums_by(tie_of_bin, sizes)
        ranks.append(Ranks(doubled_midranks(ties)[tie_of_bin[bin_of_row]], ties))
    return ranks


class Moments(NamedTuple):
    """The pooled description of samples. A number that is hidden, or does not exist, is NaN.

    Attributes:
        rows: int64 [samples]; `HIDDEN_COUNT` if hidden.
        mean: [samples].
        variance: [samples], with rows - 1 in the denominator.
        quantiles: [samples, shares].
    """

    rows: Array
    mean: Array
    variance: Array
    quantiles: Array


def moments(
    member: StudyMember, samples: Sequence[Array], shares: Sequence[float] = (), closed: Any = False
) -> Sums[Moments]:
    """Return the pooled count, mean, variance and quantiles of each sample.

    Args:
        member: this member.
        samples: its samples.
        shares: of the quantiles, between 0 and 1. They are interpolated as in pandas, and by default in R (type 7).
        closed: whether mean and variance are hidden in any case, and not tested; one flag, or one for each sample.
    """
    is_open = ~np.broadcast_to(np.asarray(closed, bool), len(samples))
    counts = yield from counts_shown(member, np.array([len(sample) for sample in samples], np.int64))
    # The values of a sample whose count is hidden enter no sum: they are those of a few rows.
    samples = emptied_unless(counts > 0, samples)
    medians, quantiles = yield from _medians_and_quantiles(member, samples, counts, shares)

    # If nearly all rows have one value, the mean would show the few others: the one patient with a rare diagnosis.
    differing = np.array([(sample != median).sum() for sample, median in zip(samples, medians, strict=True)], np.int64)
    few_differ = yield from small_cells(member, np.where(is_open, differing, 0))
    has_mean = is_open & (counts > 0) & ~few_differ
    samples = emptied_unless(has_mean, samples)
    means, variances = yield from _means_and_variances(samples, counts.clip(1), np.where(has_mean, medians, 0.0))
    return Moments(counts, np.where(has_mean, means, np.nan), np.where(has_mean, variances, np.nan), quantiles)


def emptied_unless(is_kept: Array, samples: Sequence[Array]) -> list[Array]:
    """Return the samples, with an empty one in the place of each that is not kept."""
    return [sample if keep else sample[:0] for sample, keep in zip(samples, is_kept, strict=True)]


def _medians_and_quantiles(
    member: StudyMember, samples: Sequence[Array], counts: Array, shares: Sequence[float]
) -> Sums[tuple[Array, Array]]:
    """Return the upper medians [samples], and the quantiles [samples, shares] with NaN for hidden ones."""
    member.tell("finds quantiles", 0, 0)
    rows = counts.clip(1)[:, None]
    position = (rows - 1) * np.array(shares)
    lower_rank = np.floor(position).astype(int)
    upper_rank = np.ceil(position).astype(int)
    middle_rank = rows // 2
    # A quantile near an end would be the value of one of the few most extreme rows. The search for it would show that
    # value too, so the median is searched in its place.
    is_shown = (lower_rank >= member.min_rows - 1) & (upper_rank <= counts[:, None] - member.min_rows)
    ranks = np.c_[middle_rank, np.where(is_shown, lower_rank, middle_rank), np.where(is_shown, upper_rank, middle_rank)]
    searched = yield from order_statistics([without_extremes(member, sample) for sample in samples], list(ranks))
    values = np.array(searched).reshape(ranks.shape)
    lower, upper = np.split(values[:, 1:], 2, axis=1)
    with np.errstate(all="ignore"):  # The search in an empty sample ends at NaN.
        quantiles = lower + (upper - lower) * (position - lower_rank)
    return values[:, 0], np.where(is_shown, quantiles, np.nan)


def _means_and_variances(samples: Sequence[Array], rows: Array, centers: Array) -> Sums[tuple[Array, Array]]:
    """Return means and variances in two passes. With its median as center, a constant has a variance of exactly 0."""
    centered = [sample - center for sample, center in zip(samples, centers, strict=True)]
    totals = yield from total_of("means", [sample.sum() for sample in centered])
    means = totals / rows
    own_squares = [((sample - mean) ** 2).sum() for sample, mean in zip(centered, means, strict=True)]
    squares = yield from total_of("squares", own_squares)
    with np.errstate(all="ignore"):  # One row has no variance.
        return centers + means, squares / (rows - 1)
