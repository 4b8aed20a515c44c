"""Limits on the sums that partners get, because enough sums over few people can be solved for their labels.

For each of its inputs, a partner learns the sum of that input times the residuals, or in a transfer times the targets.
Each such sum is one linear equation about the labels. There are three limits:

* on the number of sums. The label holder enforces it: `share_out_sums`.
* on the fewest people in a bin or level: `min_bin_people`. Each partner applies it to its own inputs.
* on how far the sums can single out one person: `whitened`. Each partner applies this, too.

They reduce the leak, and are no guarantee: the numbers are cautious choices, and follow from no proof. Only the label
holder can waive them.
"""

from collections.abc import Mapping
from typing import Annotated

import numpy as np
from pydantic import Field

from p2pfl.core.errors import Malformed, RoundFailed
from p2pfl.core.settings import Settings
from p2pfl.crypto.draws import Array
from p2pfl.gossip.vertical.script import Script
from p2pfl.vertical.inputs import MAX_INPUTS
from p2pfl.vertical.newton import blocks, gram, with_ones
from p2pfl.vertical.products import UNIT
from p2pfl.vertical.side import Side, receive_message, send_message

PEOPLE_FOR_A_SUM = 20
"""All partners together get one sum for so many people in training. As many sums as people would give every label by
linear algebra, and far fewer do where labels are 0 or 1. The limit is on all together, because partners can collude."""
RARE_FOR_A_SUM = 2
"""They also get only one sum for so many people with the rarer label. If few have it, the labels are a sparse vector,
and a small multiple of their number of sums finds these people, however many others there are."""
BIN_PEOPLE = 50
"""The fewest people in a partner's bin or level. Its sum shows about how many of them have each label, and in a small
bin all may have the same."""
OWN_BIN_ROWS = 5
"""The fewest rows in a bin of the label holder, or of a partner under the waiver. This protects nobody: it only keeps a
bin from fitting single rows."""
MAX_LEVERAGE = 0.25
"""The most that a person's own residual may weigh in its best linear estimate from the sums. At 1, the sums give it
exactly; 0.25 is the weight in a bin of four. Without this limit, one extreme number would show that person's label."""
WHITENING_RIDGE = 5
"""Is added to the diagonal of the inputs' Gram matrix, which is singular if columns repeat each other."""

Sums = Annotated[int, Field(ge=0, le=MAX_INPUTS + 1)]
"""One sum for each input, and in a transfer one for the intercept."""


class SumRange(Settings):
    """A partner's message with the fewest and the most sums that it can use."""

    least: Sums
    most: Sums


class SumCount(Settings):
    """The label holder's message with the sums that it allows, or 0; then the partner's with those that it takes."""

    sums: Sums


def min_bin_people(side: Side) -> int:
    """Return the least number of people in a partner's bin."""
    return OWN_BIN_ROWS if side.terms.waive_label_limits else BIN_PEOPLE


def share_out_sums(side: Side, person: Array, y: Array, is_logistic: bool) -> Script[dict[str, int]]:
    """Share out the sums, as the label holder, and return how many each partner takes.

    `person` and `y` are those of its training rows.

    Raises:
        RoundFailed: the partners need more sums than the limits allow.
    """
    ranges = {}
    for partner in side.partners:
        ranges[partner] = yield from receive_message(partner, SumRange)
        if not 0 < ranges[partner].least <= ranges[partner].most:
            raise RoundFailed(f"{partner} has no column that is usable with so few people; try --model regression")

    # People count, and not rows: a person's rows are summed before they are encrypted, and make one unknown.
    people = len(np.unique(person))
    rare = min(len(np.unique(person[y == label])) for label in (0, 1)) if is_logistic else people
    if side.terms.waive_label_limits:
        limit = sum(each.most for each in ranges.values())
    else:
        limit = min(people // PEOPLE_FOR_A_SUM, rare // RARE_FOR_A_SUM)

    needed = sum(each.least for each in ranges.values())
    if needed > limit:
        for partner in side.partners:  # Only a 0: the message below would tell them how rare a label is.
            yield send_message(partner, SumCount(sums=0))
        whom = f"{people:,} people ({rare:,} with the rarer label)" if is_logistic else f"{people:,} people"
        raise RoundFailed(
            f"the partners need {needed:,} sums, and more than {limit:,} over {whom} could show them your labels; "
            "ask them to bring fewer columns, or accept that with --waive-label-limits"
        )

    allowed = _fair_shares(ranges, limit)
    for partner in side.partners:
        yield send_message(partner, SumCount(sums=allowed[partner]))
    taken = {}
    for partner in side.partners:
        taken[partner] = (yield from receive_message(partner, SumCount)).sums
        # The label holder decrypts exactly so many sums, so this check holds also against a partner that cheats.
        if not 0 < taken[partner] <= allowed[partner]:
            raise Malformed("it takes more sums than it was allowed, or none")
    return taken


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


def request_sums(side: Side, least: int, most: int) -> Script[int]:
    """Ask for `least` to `most` sums, as a partner, and return how many it may take.

    Raises:
        RoundFailed: it has no input, or the label holder refuses.
    """
    yield send_message(side.terms.holder, SumRange(least=least, most=most))
    if not least:  # Only after the message, from which the label holder learns why the job ends.
        raise RoundFailed(f"no column varies, or has bins of {min_bin_people(side)} people, among the common people")
    allowed = (yield from receive_message(side.terms.holder, SumCount)).sums
    if allowed < least:
        raise RoundFailed(
            f"{least:,} sums over so few people could show the labels of {side.terms.holder}; "
            "choose fewer columns with --option columns=A,B when it proposes the job again"
        )
    return min(allowed, most)


def whitened(inputs: Array, side: Side) -> tuple[Array, Array]:
    """Return the whitening W [inputs, inputs], and the matrix whose sums the partner gets, int16 [inputs, people].

    That matrix is `UNIT` W' `inputs`, rounded. People whose leverage exceeds `MAX_LEVERAGE` have zeros in it, so they
    are in no sum.

    Raises:
        RoundFailed: that leaves less than half of the people.
    """
    people = inputs.shape[1]
    covariance = (gram(inputs) + WHITENING_RIDGE * np.eye(len(inputs))) / people
    variances, axes = np.linalg.eigh(covariance)
    whitening = axes / np.sqrt(variances)
    matrix = np.empty(inputs.shape, np.int16)
    for block in blocks(inputs):
        matrix[:, block] = np.rint(UNIT * whitening.T @ inputs[:, block])
    if side.terms.waive_label_limits:
        return whitening, matrix

    # Leaving people out raises the leverage of those like them, so this repeats until nobody is exposed.
    left_out = 0
    while (is_exposed := leverages(matrix) > MAX_LEVERAGE).any():
        matrix[:, is_exposed] = 0
        left_out += is_exposed.sum()
        if left_out > people / 2:
            raise RoundFailed("sums over these columns would single out most people; choose fewer columns")
    return whitening, matrix


def leverages(matrix: Array) -> Array:
    """Return the diagonal of the hat matrix, [people]: 1 for a person whose residual follows from the sums."""
    summed = with_ones(matrix)  # The residuals of a fit add up to 0, which is one more sum that a partner knows.
    # Eigenvalues below 1e-12 of the largest are rounding errors, from inputs that depend on each other.
    inverse = np.linalg.pinv(gram(summed), rcond=1e-12, hermitian=True)
    diagonal = np.concatenate([((inverse @ summed[:, block]) * summed[:, block]).sum(0) for block in blocks(summed)])
    is_summed = matrix.any(0)  # Who is left out already cannot be left out again.
    return np.where(is_summed, diagonal, 0.0)
