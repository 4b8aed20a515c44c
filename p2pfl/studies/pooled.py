"""Counts, quantiles, means and ranks over all members' rows, under the rules on small cells.

Each function takes many samples at once, because a sum costs a network delay whatever its length.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from p2pfl.core.study import Array, StudyMember, SumRequest, Sums
from p2pfl.crypto.small_cells import few, has_rows
from p2pfl.studies.boosting.bins import cut_ranks, cuts_from

MAX_RANK_BINS = 1024


def split_like(total: Array, parts: Sequence[Array]) -> list[Array]:
    """Return the pieces of a flat array in the shapes of `parts`."""
    pieces = np.split(total, np.cumsum([part.size for part in parts], dtype=int))
    return [piece.reshape(part.shape) for piece, part in zip(pieces, parts, strict=False)]


def joined(parts: Sequence[Array], kind: type = np.int64) -> Array:
    """Return arrays as one flat array."""
    return np.concatenate([np.zeros(0, kind), *(part.ravel().astype(kind) for part in parts)])


def add_up(label: str, *parts: Any, kind: type = float) -> Sums[list[Array]]:
    """Add up several arrays in one sum, as reals or with `kind=np.int64` as counts."""
    arrays = [np.asarray(part) for part in parts]
    return split_like((yield SumRequest(label, joined(arrays, kind))), arrays)


def counts_shown(seat: StudyMember, counts: Array) -> Sums[Array]:
    """Return pooled counts, with -1 for small ones. These never enter a sum."""
    is_hidden = yield from few(seat, counts)
    return np.where(is_hidden, -1, (yield SumRequest("counts", counts * ~is_hidden)))


def few_differ(seat: StudyMember, samples: Sequence[Array]) -> Sums[Array]:
    """Return for each sample whether it has few rows, or few that differ from the others. No value enters a sum."""

    def counts(sample: Array) -> list[Any]:
        # If few differ, the median of the first values is the usual one. A flag's usual value may depend on the member.
        first, flags = np.sort(sample[: 2 * seat.min_rows]), [np.count_nonzero(sample != each) for each in (0, 1)]
        if sum(flags) == len(sample):  # Its rows still count if they are many: the column may be no flag elsewhere.
            return [len(sample), *flags, min(flags) * (min(flags) >= seat.min_rows)]
        return [len(sample), *flags, np.count_nonzero(sample != first[len(first) // 2])]

    return np.asarray((yield from few(seat, np.array([*map(counts, samples)], np.int64).reshape(-1, 4))).any(1))


def parts_hidden(seat: StudyMember, wholes: Sequence[Array], closed: Sequence[Array]) -> Sums[list[Array]]:
    """Return which parts of wholes to hide if their totals are known. `closed` parts are hidden, and not tested.

    The total gives away what is hidden together. So further parts are hidden until that is not small.
    """
    is_closed = joined(closed, bool)
    hidden = split_like(is_closed | (yield from few(seat, joined(wholes) * ~is_closed)), wholes)
    filled = split_like((yield from has_rows(seat, joined(wholes) * ~is_closed)), wholes)
    while True:
        together = np.array([own[each].sum() for own, each in zip(wholes, hidden, strict=True)], np.int64)
        is_short = yield from few(seat, together)
        more = [(at, np.flatnonzero(filled[at] & ~hidden[at])) for at in np.flatnonzero(is_short)]
        if not (more := [(at, places) for at, places in more if len(places)]):
            return hidden
        for at, places in more:
            hidden[at][places[np.searchsorted(places, hidden[at].argmax()) % len(places)]] = True


def sums_by(groups: Array, values: Array) -> Array:
    """Return the sums of `values` [cells, ...] for each group; `groups` [cells] numbers them from 0."""
    sums = np.zeros((groups.max(initial=-1) + 1, *values.shape[1:]), values.dtype)
    np.add.at(sums, groups, values)
    return sums


def merge_until_enough(seat: StudyMember, tables: Sequence[Array]) -> Sums[list[Array]]:
    """Join neighbors among the ordered cells of each table, int64 [cells, classes], and return each cell's group.

    No group is small, unless it is the only one. Cells are first joined by their rows alone: a cell that is small in
    one class and empty in the other would show the class of its rows.
    """
    groups = [np.arange(len(table)) for table in tables]
    for own in ([table.sum(1, keepdims=True) for table in tables], tables):
        waiting = [at for at, table in enumerate(tables) if own is not tables or table.shape[1] > 1]
        while waiting := [at for at in waiting if groups[at].any()]:
            counts = [sums_by(groups[at], own[at]) for at in waiting]
            verdicts = split_like((yield from few(seat, joined(counts))), counts)
            for at, verdict in zip(waiting, verdicts, strict=True):
                begins = np.ones(len(verdict), bool)
                for cell in np.flatnonzero(verdict.any(1)).tolist():
                    if begins[cell]:  # A cell that has just got a neighbor is tested again first.
                        begins[min(cell + 1, len(begins) - 1)] = False
                groups[at] = (np.cumsum(begins) - 1)[groups[at]]
            waiting = [at for at, verdict in zip(waiting, verdicts, strict=True) if verdict.any()]
    return groups


def without_extremes(seat: StudyMember, values: Array) -> Array:
    """Return a member's values in order, with the `min_rows` - 1 outermost at each end set to the next one.

    Otherwise the totals of `at_ranks` would show single extreme rows. With too few values, all become their median.
    """
    ordered = np.sort(values)
    if seat.members == 1 or not len(ordered):
        return ordered
    if len(ordered) < 2 * seat.min_rows:
        return np.full_like(ordered, ordered[(len(ordered) - 1) // 2])
    return np.asarray(ordered.clip(ordered[seat.min_rows - 1], ordered[-seat.min_rows]))


def at_ranks(samples: Sequence[Array], ranks: Sequence[Array], bits: int = 64) -> Sums[list[Array]]:
    """Return the values that have these pooled ranks, counted from 0, by one sum for each bit of a float."""
    whole, real, top = np.dtype(f"u{bits // 8}"), np.dtype(f"f{bits // 8}"), 1 << bits - 1
    raws = ((sample.astype(real) + 0).view(whole) for sample in samples)
    keys = [np.sort(np.where(raw >= top, ~raw, raw | top)) for raw in raws]  # In the order of the floats.
    wanted = joined(ranks)
    found, ends = np.zeros(len(wanted), whole), np.cumsum([each.size for each in ranks]).tolist()
    for bit in reversed(range(bits)):
        tried = found | (1 << bit)
        own = [each.searchsorted(tried[begin:end]) for each, begin, end in zip(keys, [0, *ends], ends, strict=False)]
        found = np.where((yield SumRequest("ranks", joined(own))) <= wanted, tried, found)
    return split_like(np.where(found >= top, found ^ top, ~found).view(real), ranks)


def quantile_cuts(seat: StudyMember, samples: Sequence[Array], rows: Array, bins: Any) -> Sums[list[Array]]:
    """Return cuts for at most `bins` bins of about equal size, for samples of so many pooled `rows`."""
    seat.tell("finds quantiles", 0, 0)
    sizes = np.broadcast_to(bins, len(samples))
    ranks = [cut_ranks(np.array([n]), size)[0][: size * (n > 0)] for n, size in zip(rows, sizes, strict=True)]
    return [*map(cuts_from, (yield from at_ranks([without_extremes(seat, each) for each in samples], ranks)))]


def twice_ranks(seat: StudyMember, samples: Sequence[Array], rows: Array) -> Sums[list[tuple[Array, Array]]]:
    """Return for each sample twice the pooled rank of each own row, and the pooled sizes of the ties.

    Rows tie if they share a bin of about 2 `min_rows` rows. The histogram of these bins holds no labels. Bins below
    `min_rows` join a neighbor: a sum of ranks would show the label of the only row with the worst grade.
    """
    cuts = yield from quantile_cuts(seat, samples, rows, np.clip(rows // (2 * seat.min_rows), 2, MAX_RANK_BINS))
    slots = [each.searchsorted(sample, "right") for each, sample in zip(cuts, samples, strict=True)]
    own = [np.bincount(slot, minlength=len(each) + 1) for slot, each in zip(slots, cuts, strict=True)]
    found = []
    for sizes, slot in zip((yield from add_up("ties", *own, kind=np.int64)), slots, strict=True):
        # Not by `few`: beside a large member, that would tie whole grades, and change the result.
        group = ((sizes >= seat.min_rows).cumsum() - 1).clip(0)
        ties = sums_by(group, sizes)
        found.append(((2 * ties.cumsum() - ties + 1)[group[slot]], ties))
    return found


class Moments(NamedTuple):
    """Of each sample: its count, -1 if hidden; mean, variance and quantiles [samples, shares], NaN if hidden."""

    rows: Array
    mean: Array
    variance: Array
    quantiles: Array


def moments(
    seat: StudyMember, samples: Sequence[Array], shares: Sequence[float] = (), closed: Any = False
) -> Sums[Moments]:
    """Describe samples without missing values. Quantiles are interpolated as in pandas and R.

    The means and variances of `closed` samples are hidden, and not tested.
    """
    is_open = ~np.broadcast_to(np.asarray(closed, bool), len(samples))
    counts = yield from counts_shown(seat, np.array([len(each) for each in samples], np.int64))
    samples, rows = [each[: len(each) * (n > 0)] for each, n in zip(samples, counts, strict=True)], counts.clip(1)
    seat.tell("finds quantiles", 0, 0)
    position = (rows[:, None] - 1) * np.array(shares)
    low, high, middle = np.floor(position).astype(int), np.ceil(position).astype(int), rows[:, None] // 2
    is_shown = (low >= seat.min_rows - 1) & (high <= counts[:, None] - seat.min_rows)
    ranks = np.c_[middle, np.where(np.tile(is_shown, 2), np.c_[low, high], middle)]
    found = np.array((yield from at_ranks([without_extremes(seat, each) for each in samples], [*ranks])))
    found = found.reshape(ranks.shape)
    below, above = np.split(found[:, 1:], 2, axis=1)
    # If nearly all rows have one value, the mean would show the few others: the one patient with a rare diagnosis.
    differing = [(each != median).sum() for each, median in zip(samples, found[:, 0], strict=True)]
    has_mean = ~(yield from few(seat, np.array(differing, np.int64) * is_open)) & (counts > 0) & is_open
    samples = [each[: len(each) * known] for each, known in zip(samples, has_mean, strict=True)]
    centers = np.where(has_mean, found[:, 0], 0.0)  # From the median, a constant sample has a variance of exactly 0.
    samples = [each - center for each, center in zip(samples, centers, strict=True)]
    mean = (yield from add_up("means", [each.sum() for each in samples]))[0] / rows
    (squares,) = yield from add_up("squares", [((s - m) ** 2).sum() for s, m in zip(samples, mean, strict=True)])
    with np.errstate(all="ignore"):
        quantiles = np.where(is_shown, below + (above - below) * (position - low), np.nan)
        variance = np.where(has_mean, squares / (rows - 1), np.nan)
    return Moments(counts, np.where(has_mean, centers + mean, np.nan), variance, quantiles)
