"""Quantiles, ranks, means and variances over the rows of all members, which are called *pooled*.

No member sees another's rows. The functions are generators, and each `yield from` computes masked sums with the other
members. A figure that would describe fewer than `member.min_rows` rows is *hidden*; `small_cells` tests for that
without revealing the count.

A *sample* is this member's values of one number, float64 [rows], without missing ones. Each function takes many samples
at once, because a sum costs a network delay whatever its length.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from p2pfl.mpc.small_cells import has_rows, small_cells
from p2pfl.mpc.study import Array, Spread, StudyMember, Sums
from p2pfl.studies.disclosure import counts_shown
from p2pfl.studies.quantiles import quantile_cuts, values_at
from p2pfl.studies.sums import add_up, sums_by, total_of
from p2pfl.studies.units import spread_of

MAX_RANK_BINS = 1024
"""Bounds the sums of a search. With so many equal bins, a rank is off by less than a thousandth of the rows."""


class Ranks(NamedTuple):
    """The pooled ranks of a sample, counted from 1. Rows that tie have their mean rank.

    Attributes:
        doubled: twice the rank of each own row, so that it is an integer; int64 [rows].
        ties: the pooled size of each group of tied rows, in ascending order of their values.
        is_one_value: for each group, whether its rows are known to have the same value, and so really tie.
    """

    doubled: Array
    ties: Array
    is_one_value: Array


def doubled_midranks(ties: Array) -> Array:
    """Return twice the mean rank in each group of tied rows, given the groups' sizes in ascending order of value."""
    last_ranks = ties.cumsum()
    # A group's first rank is last - size + 1, and twice its mean rank is first + last.
    return np.asarray(2 * last_ranks - ties + 1)


def pooled_ranks(member: StudyMember, samples: Sequence[Array], rows: Array) -> Sums[list[Ranks]]:
    """Return approximate pooled ranks for each sample. `rows` has each sample's pooled number of rows.

    Exact ranks would need every row's value. So values are put into bins of about 2 `min_rows` rows, only the sizes of
    the bins are summed, and the rows of a bin count as tied.
    """
    # Twice min_rows leaves most bins large enough although they are uneven. A ranking needs at least 2 bins.
    bins = np.clip(rows // (2 * member.min_rows), 2, MAX_RANK_BINS)
    all_cuts = yield from quantile_cuts(member, samples, rows, bins)
    row_bins = [cuts.searchsorted(sample, "right") for cuts, sample in zip(all_cuts, samples, strict=True)]
    own_sizes = [np.bincount(own, minlength=len(cuts) + 1) for own, cuts in zip(row_bins, all_cuts, strict=True)]
    pooled_sizes = yield from add_up("ties", *own_sizes, kind=np.int64)
    return [_ranks(member, all_cuts[at], pooled_sizes[at], row_bins[at]) for at in range(len(samples))]


def _ranks(member: StudyMember, cuts: Array, sizes: Array, bin_of_row: Array) -> Ranks:
    """Return the ranks of one sample, given the cuts between its bins and their pooled sizes.

    A *group* is a run of neighboring bins whose rows all get the same rank.
    """
    # Each bin with at least min_rows rows begins a group. A smaller bin joins the group before it, or else the first.
    # Otherwise a sum of ranks by class would show the class of, say, the only row with the lowest value.
    # `small_cells` is too strict for this: it would also merge a large bin if one member has nearly all its rows.
    begins_group = sizes >= member.min_rows
    group_of_bin = (begins_group.cumsum() - 1).clip(0)
    group_sizes = sums_by(group_of_bin, sizes)
    group_of_row = group_of_bin[bin_of_row]
    is_one_value = _has_one_value(cuts, sizes, group_of_bin)
    return Ranks(doubled_midranks(group_sizes)[group_of_row], group_sizes, is_one_value)


def _has_one_value(cuts: Array, sizes: Array, group_of_bin: Array) -> Array:
    """Return for each group whether all its rows are in one bin that is too narrow for two different floats.

    `quantile_cuts` makes such a bin for a value that is at several quantiles: it cuts there, and at the next float.
    """
    is_narrow = np.zeros(len(sizes), bool)  # The first and the last bin have an open end.
    is_narrow[1:-1] = np.nextafter(cuts[:-1], np.inf) == cuts[1:]
    has_one_filled_bin = sums_by(group_of_bin, sizes.clip(0, 1)) == 1
    rows_in_narrow_bins = sums_by(group_of_bin, np.where(is_narrow, sizes, 0))
    return np.asarray(has_one_filled_bin & (rows_in_narrow_bins == sums_by(group_of_bin, sizes)))


class Moments(NamedTuple):
    """The pooled description of samples. A number that is hidden, or does not exist, is NaN.

    Attributes:
        rows: int64 [samples]; `HIDDEN_COUNT` if hidden.
        mean: [samples].
        variance: [samples], with rows - 1 in the denominator.
        quantiles: [samples, quantiles], in the order in which they were asked for.
    """

    rows: Array
    mean: Array
    variance: Array
    quantiles: Array


def moments(
    member: StudyMember,
    samples: Sequence[Array],
    shares: Sequence[float] = (),
    hides_mean: Any = False,
    weights: Sequence[Array] | None = None,
    names: Sequence[str] = (),
) -> Sums[Moments]:
    """Return the pooled count, mean, variance and quantiles of each sample. Each is exact, or hidden.

    Args:
        member: this member.
        samples: its samples.
        shares: for each quantile to return, the share of the rows below it, such as 0.25 and 0.75. Quantiles are
            interpolated as in pandas and R (type 7).
        hides_mean: true to hide a sample's mean and variance whatever its values are; one flag, or one for each sample.
        weights: of each sample's rows, above 0. Only mean and variance are weighted, as by `svyvar` in R.
        names: each sample's column, for the member's observer.
    """
    may_show_mean = ~np.broadcast_to(np.asarray(hides_mean, bool), len(samples))
    counts = yield from counts_shown(member, np.array([len(sample) for sample in samples], np.int64))
    # The values of a sample whose count is hidden enter no sum: they are those of a few rows.
    has_shown_rows = counts > 0  # `HIDDEN_COUNT` is negative.
    samples = emptied_unless(has_shown_rows, samples)
    medians, quantiles = yield from _medians_and_quantiles(member, samples, counts, shares)

    # If nearly all rows have one value, the mean would show the few others: the one patient with a rare diagnosis.
    differing = np.array([(sample != median).sum() for sample, median in zip(samples, medians, strict=True)], np.int64)
    few_differ = yield from small_cells(member, np.where(may_show_mean, differing, 0))
    has_mean = may_show_mean & has_shown_rows & ~few_differ
    if weights is None:
        weight_totals = counts
        weights = [np.broadcast_to(1.0, len(sample)) for sample in samples]
    else:
        weight_totals = yield from total_weights(member, emptied_unless(has_mean, weights))
        has_mean &= ~np.isnan(weight_totals)  # NaN marks a sample that one heavy row dominates.
    # A sample without a mean takes part in the sums as an empty one, with harmless placeholders.
    means, variances = yield from _means_and_variances(
        emptied_unless(has_mean, samples),
        emptied_unless(has_mean, weights),
        np.where(has_mean, weight_totals, 1),
        np.where(has_mean, medians, 0.0),
    )
    for at, name in enumerate(names):
        if has_mean[at]:
            own = spread_of(samples[at], weights[at] * (counts[at] / weight_totals[at]))
            member.observer.see_spread(name, own, Spread(counts[at], means[at], variances[at]))
    with np.errstate(all="ignore"):  # One row has no variance.
        variances = variances * counts / (counts - 1)
    return Moments(counts, np.where(has_mean, means, np.nan), np.where(has_mean, variances, np.nan), quantiles)


def total_weights(member: StudyMember, weights: Sequence[Array]) -> Sums[Array]:
    """Return the pooled sum of each sample's weights.

    It is NaN if one row has more than half of it, because the weighted mean would then be close to that row's value.
    """
    totals = yield from total_of("weights", [each.sum() for each in weights])
    own_heavy = [(2 * each > total).sum() for each, total in zip(weights, totals, strict=True)]
    has_heavy_row = yield from has_rows(member, np.array(own_heavy, np.int64))
    return np.where(has_heavy_row & (member.min_rows > 1), np.nan, totals)


def emptied_unless(is_kept: Array, samples: Sequence[Array]) -> list[Array]:
    """Return the samples, with an empty one in the place of each that is not kept."""
    return [sample if keep else sample[:0] for sample, keep in zip(samples, is_kept, strict=True)]


def _medians_and_quantiles(
    member: StudyMember, samples: Sequence[Array], counts: Array, probabilities: Sequence[float]
) -> Sums[tuple[Array, Array]]:
    """Return the upper medians [samples], and the quantiles [samples, probabilities] with NaN for hidden ones."""
    rows = counts.clip(1)[:, None]
    position = (rows - 1) * np.array(
        probabilities
    )  # [samples, probabilities]: a rank from 0, which may have a fraction
    lower_rank = np.floor(position).astype(int)
    upper_rank = np.ceil(position).astype(int)
    middle_rank = rows // 2
    # A quantile near an end would be the value of one of the few most extreme rows. The search for it would show that
    # value too, so the median is searched in its place.
    is_shown = (lower_rank >= member.min_rows - 1) & (upper_rank <= counts[:, None] - member.min_rows)
    searched_lower = np.where(is_shown, lower_rank, middle_rank)
    searched_upper = np.where(is_shown, upper_rank, middle_rank)

    # All ranks go into one search. These are their columns in `ranks`, `values` and `is_exact`.
    median, lower, upper = 0, slice(1, 1 + len(probabilities)), slice(1 + len(probabilities), None)
    ranks = np.hstack([middle_rank, searched_lower, searched_upper])
    results = yield from values_at(member, samples, list(ranks))
    values = np.array([searched.values for searched in results]).reshape(ranks.shape)
    is_exact = np.array([searched.is_exact for searched in results], bool).reshape(ranks.shape)
    # The search clips extreme rows, which may move a value by some ranks. Such a quantile is hidden. The median in
    # column 0 may be inexact: it is not reported, and only serves `moments` as a central value.
    is_shown &= is_exact[:, lower] & is_exact[:, upper]
    with np.errstate(all="ignore"):  # The search in an empty sample ends at NaN.
        quantiles = values[:, lower] + (values[:, upper] - values[:, lower]) * (position - lower_rank)
    return values[:, median], np.where(is_shown, quantiles, np.nan)


def _means_and_variances(
    samples: Sequence[Array], weights: Sequence[Array], totals: Array, centers: Array
) -> Sums[tuple[Array, Array]]:
    """Return the weighted means, and the mean squared deviations from them. `totals` are the sums of the weights.

    The `centers`, the medians, are subtracted first. So a constant sample gets a variance of exactly 0.
    """
    centered = [sample - center for sample, center in zip(samples, centers, strict=True)]
    sums = yield from total_of("means", [(w * x).sum() for w, x in zip(weights, centered, strict=True)])
    means = sums / totals
    own_squares = [(w * (x - mean) ** 2).sum() for w, x, mean in zip(weights, centered, means, strict=True)]
    squares = yield from total_of("squares", own_squares)
    return centers + means, squares / totals
