"""Limits on the sums that partners get, because enough sums over few people can be solved for their labels.

In a vertical job, members have different columns about the same people. The *label holder* has the target, and the
others are *partners*. A partner's *inputs* are the numbers that it makes of its columns for the model, such as an
indicator for each bin of a column. The job either trains a joint model, or is a *transfer*, in which a partner ends
with a regression of its own. A `Script` is one member's side of a protocol, as a generator that yields messages.

For each of its inputs, a partner learns the sum of that input times the residuals, or in a transfer times the targets.
Each such sum is one linear equation about the labels. There are four limits:

* on the number of sums. The label holder enforces it: `share_out_sums`.
* on the fewest people in a bin or level: `min_bin_people`. Each partner applies it to its own inputs.
* on how far the sums can single out one person: `whitened`. Each partner applies this, too.
* on one person's residual in a joint model: `capped_residuals`. The label holder applies it.

All count persons, and not rows or ids. They reduce the leak, and are no guarantee: the numbers are cautious choices,
and follow from no proof. Only the label holder can waive them.
"""

from collections.abc import Mapping
from typing import Annotated, NamedTuple

import numpy as np
from pydantic import Field

from p2pfl.core.errors import Malformed, RoundFailed
from p2pfl.core.settings import Settings
from p2pfl.core.text import counted
from p2pfl.crypto.draws import Array
from p2pfl.mpc.runtime.script import Script
from p2pfl.vertical.inputs import MAX_INPUTS
from p2pfl.vertical.newton import blocks, gram, with_ones
from p2pfl.vertical.products import UNIT
from p2pfl.vertical.rows.sample import Sample
from p2pfl.vertical.side import Side, receive_message, send_message

PEOPLE_FOR_A_SUM = 20
"""All partners together get one sum for so many people in training. As many sums as people would give every label by
linear algebra, and far fewer do where labels are 0 or 1. The limit is on all together, because partners can collude."""
RARE_FOR_A_SUM = 2
"""They also get only one sum for so many people with the rarer label; see `rarer_count`. If few have it, the labels are
a sparse vector, and a small multiple of their number of sums finds these people, however many others there are."""
BIN_PEOPLE = 50
"""The fewest people in a partner's bin or level. Its sum shows about how many of them have each label, and in a small
bin all may have the same."""
OWN_BIN_ROWS = 5
"""The fewest rows in a bin of the label holder, or of a partner under the waiver. This protects nobody: it only keeps a
bin from fitting single rows."""
MAX_LEVERAGE = 0.25
"""The most that a person's own residual may weigh in its best linear estimate from the sums. At 1, the sums give it
exactly; 0.25 is the weight in a bin of four. Without this limit, one extreme number would show that person's label."""
MAX_SIGNAL = 2
"""The highest signal-to-noise ratio with which a partner may estimate one person's residual from the sums.

The noise is the standard deviation that the other people's residuals cause, for a person of average leverage; see
`capped_residuals`. Among some hundred people, chance alone gives ratios of 3. Unweighted labels of two classes stay
near 1, because of `RARE_FOR_A_SUM`."""
WHITENING_RIDGE = 5
"""Is added to the diagonal of the inputs' Gram matrix, which is singular if columns repeat each other."""

Sums = Annotated[int, Field(ge=0, le=MAX_INPUTS + 1)]
"""One sum for each input, and in a transfer one for the intercept."""


class SumRange(Settings):
    """A partner's request: how many sums it needs with its coarsest bins (`least`), and with its finest (`most`)."""

    least: Sums
    most: Sums


class SumCount(Settings):
    """A number of sums. The label holder sends how many it allows (0 refuses), and the partner how many it takes."""

    sums: Sums


class Allotment(NamedTuple):
    """How many sums each partner takes in a step, and notes on those that get fewer than they want."""

    sums: dict[str, int]
    notes: list[str]


class Whitened(NamedTuple):
    """A partner's inputs as they enter the encrypted product.

    Attributes:
        whitening: the matrix W [inputs, inputs] that makes them uncorrelated.
        matrix: `UNIT` W' inputs, rounded, int16 [inputs, ids]. The partner gets its sums.
        left_out: how many people have zeros in `matrix`, because the sums would single them out.
    """

    whitening: Array
    matrix: Array
    left_out: int


def min_bin_people(side: Side) -> int:
    """Return the least number of people in a partner's bin."""
    return OWN_BIN_ROWS if side.terms.waive_label_limits else BIN_PEOPLE


def rarer_count(y: Array, weights: Array, person_of_row: Array) -> int:
    """Return how many people have the rarer label, or what corresponds to that for any target. Arrays are [rows].

    It is (Σu)² / Σu², where u is a person's weighted distance from the median target. So if all but 30 targets are 0,
    it is at most 30; and if one target or weight dwarfs all others, it is about 1.
    """
    mean_of_person = np.bincount(person_of_row, y) / np.bincount(person_of_row)
    distances = np.bincount(person_of_row, weights * np.abs(y - np.median(mean_of_person)))
    return _effective_count(distances)


def _effective_count(sizes: Array) -> int:
    """Return (Σs)² / Σs² of sizes s: their number if they are equal, and about 1 if one dwarfs the others (Kish)."""
    return round(float(sizes.sum() ** 2 / (sizes**2).sum())) if sizes.any() else 0


def share_out_sums(side: Side, sample: Sample) -> Script[Allotment]:
    """Share out the sums over the rows in training, as the label holder.

    Raises:
        RoundFailed: a partner has no input, or the limits allow too few sums for any model.
    """
    ranges = {}
    for partner in side.partners:
        ranges[partner] = yield from receive_message(partner, SumRange)
        if not 0 < ranges[partner].least <= ranges[partner].most:
            needs_bins = side.terms.action == "train" and side.terms.model == "scorecard"
            advice = "try --model regression" if needs_bins else "it must bring other columns"
            raise RoundFailed(f"{partner} has no column that is usable with so few people; {advice}")

    limit = _limit_for(sample)
    if side.terms.waive_label_limits:
        allowed = {partner: each.most for partner, each in ranges.items()}
    elif limit.sums >= sum(each.least for each in ranges.values()):
        allowed = _fair_shares(ranges, limit.sums)
    elif side.terms.action == "train" and limit.sums >= len(ranges):
        # Partners can condense their inputs into fewer principal components. (In a transfer, `least` is
        # already the condensed number.)
        allowed = _fair_shares({name: SumRange(least=1, most=each.least) for name, each in ranges.items()}, limit.sums)
    else:
        for partner in side.partners:  # Only a 0: the message below would tell them how rare a label is.
            yield send_message(partner, SumCount(sums=0))
        raise RoundFailed(
            f"{limit.text}, which is too few for a model; {limit.advice}, or accept with --waive-label-limits that "
            "partners may compute your labels"
        )

    for partner in side.partners:
        yield send_message(partner, SumCount(sums=allowed[partner]))
    taken = {}
    notes = []
    for partner, wanted in ranges.items():
        taken[partner] = (yield from receive_message(partner, SumCount)).sums
        # The label holder decrypts exactly so many sums, so this check holds also against a partner that cheats.
        if not 0 < taken[partner] <= allowed[partner]:
            raise Malformed("it takes more sums than it was allowed, or none")
        if allowed[partner] < wanted.most:
            notes.append(
                f"{limit.text}, so {partner} {fallback_text(wanted, taken[partner])}; for a finer model, "
                f"{limit.advice}, or ask it to bring only its best columns"
            )
    return Allotment(taken, notes)


class _Limit(NamedTuple):
    """The most `sums` of all partners together. `text` explains it to the label holder; `advice` how to raise it."""

    sums: int
    text: str
    advice: str


def _limit_for(sample: Sample) -> _Limit:
    y, weights = sample.y[sample.training], sample.weights[sample.training]
    person_of_row = sample.persons_in(sample.training)
    # A person whose weight dwarfs the others' would be all that the sums show, whatever its label.
    mean_weight_of_person = np.bincount(person_of_row, weights) / np.bincount(person_of_row)
    people = _effective_count(mean_weight_of_person)
    rarer = rarer_count(y, weights, person_of_row)
    limit_by_people = people // PEOPLE_FOR_A_SUM
    limit_by_rarer_label = rarer // RARE_FOR_A_SUM
    sums = min(limit_by_people, limit_by_rarer_label)

    text = f"the limits on labels allow {counted(sums, 'sum')} over {people:,} people in training"
    if limit_by_people <= limit_by_rarer_label:
        advice = "find more common people"
    elif sample.is_logistic:
        text += f" ({rarer:,} with the rarer label)"
        advice = "find more common people with that label"
    else:
        text += f", of whom about {rarer:,} make up the target's spread"
        advice = "cap the target's extreme values, take its logarithm, find more common people"
    if np.ptp(weights):
        text += ", counted by their weights"
        advice += ", make the weights more even"
    return _Limit(sums, text, advice)


def capped_residuals(residuals: Array, person_of_id: Array, sums: int) -> Array:
    """Return `residuals` [ids], with those of each person scaled down until its row would not stand out in the sums.

    The limit on leverage looks only at the inputs, and so misses a residual that is large through its sample weight or
    target. From k `sums`, a partner estimates a residual r with the signal-to-noise ratio √k r / R, where R is the
    Euclidean norm of all residuals. One weight of 30 among 1,600 of 1 can thus single out its person.

    This finds the cap c at which that ratio is `MAX_SIGNAL`. If the j largest residuals are lowered to c, and the
    squares of the others add up to S, then k c² = MAX_SIGNAL² (j c² + S), and so c² = S / (k / MAX_SIGNAL² - j).
    """
    sizes = np.bincount(person_of_id, np.abs(residuals))  # [people]
    # The formula is tried for every j at once, so the next four arrays are indexed by j.
    squares = np.sort(sizes)[::-1] ** 2  # At j stands the largest square that is not capped.
    uncapped_totals = np.cumsum(squares[::-1])[::-1]  # S, the sum of squares[j:]
    divisors = sums / MAX_SIGNAL**2 - np.arange(len(squares))  # k / MAX_SIGNAL² - j
    is_rest_below_cap = squares * divisors <= uncapped_totals  # squares[j] <= c², times the divisor
    capped_people = int(np.argmax(is_rest_below_cap))  # The least such j.
    if not capped_people:
        return residuals
    cap = np.sqrt(uncapped_totals[capped_people] / divisors[capped_people])
    factors = np.divide(cap, sizes, out=np.ones(len(sizes)), where=sizes > cap)
    return np.asarray(residuals * factors[person_of_id])


def fallback_text(wanted: SumRange, sums: int) -> str:
    """Return what a partner does if it gets fewer sums than it wants, as a sentence without subject."""
    if sums < wanted.least:
        return f"condenses its {wanted.most:,} inputs into {counted(sums, 'principal component')}"
    return f"uses coarser bins: {sums:,} inputs in place of {wanted.most:,}"


def _fair_shares(ranges: Mapping[str, SumRange], limit: int) -> dict[str, int]:
    """Give each partner its fewest sums, and each further one to whoever has the smallest share of its most."""
    shares = {partner: each.least for partner, each in ranges.items()}
    for _ in range(limit - sum(shares.values())):
        wanting = [partner for partner in ranges if shares[partner] < ranges[partner].most]
        if not wanting:
            break
        neediest = min(wanting, key=lambda partner: shares[partner] / ranges[partner].most)
        shares[neediest] += 1
    return shares


def request_sums(side: Side, wanted: SumRange) -> Script[int]:
    """Ask for sums as a partner, and return how many it may take. For a joint model, that may be below `wanted.least`.

    Raises:
        RoundFailed: the partner has no input, or the label holder refuses.
    """
    yield send_message(side.terms.holder, wanted)
    if not wanted.least:  # Only after the message, from which the label holder learns why the job ends.
        raise RoundFailed(f"no column varies, or has bins of {min_bin_people(side)} people, among the common people")
    allowed = (yield from receive_message(side.terms.holder, SumCount)).sums
    fewest = 1 if side.terms.action == "train" else wanted.least
    if allowed < fewest:
        raise RoundFailed(
            f"{counted(wanted.least, 'sum')} over so few people could show the labels of {side.terms.holder}; "
            "it has been told what would help"
        )
    return min(allowed, wanted.most)


def principal_axes(inputs: Array, count: int) -> Array:
    """Return the first principal axes [inputs, count] of centered `inputs` [inputs, rows]. They are orthonormal."""
    _, ascending_axes = np.linalg.eigh(gram(inputs))
    return ascending_axes[:, ::-1][:, :count]


def whitened(inputs: Array, person_of_id: Array, side: Side) -> Whitened:
    """Whiten `inputs` [inputs, ids], and leave out the people whose leverage exceeds `MAX_LEVERAGE`.

    Raises:
        RoundFailed: less than half of the people are left.
    """
    covariance = (gram(inputs) + WHITENING_RIDGE * np.eye(len(inputs))) / inputs.shape[1]
    variances, axes = np.linalg.eigh(covariance)
    whitening = axes / np.sqrt(variances)
    matrix = np.empty(inputs.shape, np.int16)
    for block in blocks(inputs):
        matrix[:, block] = np.rint(UNIT * whitening.T @ inputs[:, block])
    if side.terms.waive_label_limits:
        return Whitened(whitening, matrix, 0)

    # A person's leverage is that of all its ids: twelve equal rows have a twelfth each, and show as much as one.
    # Leaving people out raises the leverage of those like them, so this repeats until nobody is exposed.
    left_out = 0
    while (is_exposed := np.bincount(person_of_id, leverages(matrix)) > MAX_LEVERAGE).any():
        matrix[:, is_exposed[person_of_id]] = 0
        left_out += int(is_exposed.sum())
        if left_out > len(is_exposed) / 2:
            raise RoundFailed(
                "sums over these columns would single out most people; choose fewer with --option columns=A,B"
            )
    return Whitened(whitening, matrix, left_out)


def leverages(matrix: Array) -> Array:
    """Return the diagonal of the hat matrix, [ids]: 1 for an id whose residual follows from the sums."""
    summed = with_ones(matrix)  # The residuals of a fit add up to 0, which is one more sum that a partner knows.
    # Eigenvalues below 1e-12 of the largest are rounding errors, from inputs that depend on each other.
    inverse = np.linalg.pinv(gram(summed), rcond=1e-12, hermitian=True)
    diagonal = np.concatenate([((inverse @ summed[:, block]) * summed[:, block]).sum(0) for block in blocks(summed)])
    is_summed = matrix.any(0)  # Who is left out already cannot be left out again.
    return np.where(is_summed, diagonal, 0.0)
