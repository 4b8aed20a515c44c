"""Limits on the sums that partners get, because enough sums over few people can be solved for their labels.

They reduce the leak, and are no guarantee. Only the label holder can waive them.
"""

from typing import Annotated

import numpy as np
from pydantic import Field

from p2pfl.core.errors import Malformed, RoundFailed
from p2pfl.core.settings import Settings
from p2pfl.crypto.draws import Array
from p2pfl.gossip.vertical.script import Script
from p2pfl.vertical.inputs import MAX_INPUTS, blocks, gram, with_ones
from p2pfl.vertical.products import UNIT
from p2pfl.vertical.side import Side, tell, told

PEOPLE_FOR_A_SUM, RARE_FOR_A_SUM = 20, 2
"""All partners together get one sum for so many people in training, and for so many with the rarer label."""
BIN_PEOPLE, OWN_BIN_ROWS = 50, 5
"""The least that a partner's bin or level holds; and one of the label holder, or of a partner under the waiver."""
MAX_LEVERAGE = 0.25
Sums = Annotated[int, Field(ge=0, le=MAX_INPUTS + 1)]


class Wish(Settings):
    """The fewest and the most sums that a partner can use."""

    least: Sums
    most: Sums


class Count(Settings):
    """The sums that the label holder allows a partner, 0 if it refuses; then those that the partner takes."""

    sums: Sums


def bin_people(side: Side) -> int:
    """Return the least number of people in a partner's bin."""
    return OWN_BIN_ROWS if side.terms.waive_label_limits else BIN_PEOPLE


def allow(side: Side, person: Array, y: Array, is_logistic: bool) -> Script[dict[str, int]]:
    """Share out the sums, as the label holder, and return how many each partner takes.

    `person` and `y` are those of its training rows.

    Raises:
        RoundFailed: the partners need more sums than the limits allow.
    """
    wishes = {}
    for partner in side.partners:
        wishes[partner] = yield from told(partner, Wish)
        if not 0 < wishes[partner].least <= wishes[partner].most:
            raise RoundFailed(f"{partner} has no column that is usable with so few people; try --model regression")
    people = len(np.unique(person))
    rare = min(len(np.unique(person[y == label])) for label in (0, 1)) if is_logistic else people
    limit = min(people // PEOPLE_FOR_A_SUM, rare // RARE_FOR_A_SUM)
    needed, allowed = sum(wish.least for wish in wishes.values()), {name: wish.least for name, wish in wishes.items()}
    if side.terms.waive_label_limits:
        limit = sum(wish.most for wish in wishes.values())
    for _ in range(limit - needed):
        if wanting := [name for name in wishes if allowed[name] < wishes[name].most]:
            allowed[min(wanting, key=lambda name: allowed[name] / wishes[name].most)] += 1
    for partner in side.partners:
        yield tell(partner, Count(sums=allowed[partner] if needed <= limit else 0))
    if needed > limit:
        raise RoundFailed(
            f"the partners need {needed:,} sums, and more than {limit:,} over {people:,} people"
            f"{f' ({rare:,} with the rarer label)' * is_logistic} could show them your labels; "
            "ask them to bring fewer columns, or accept that with --waive-label-limits"
        )
    taken = {}
    for partner in side.partners:
        taken[partner] = (yield from told(partner, Count)).sums
        if not 0 < taken[partner] <= allowed[partner]:
            raise Malformed("it takes more sums than it was allowed, or none")
    return taken


def allowed(side: Side, least: int, most: int) -> Script[int]:
    """Return how many sums this partner may take."""
    yield tell(side.terms.holder, Wish(least=least, most=most))
    if not least:
        raise RoundFailed(f"no column varies, or has bins of {bin_people(side)} people, among the common people")
    sums = (yield from told(side.terms.holder, Count)).sums
    if sums < least:
        raise RoundFailed(
            f"{least:,} sums over so few people could show the labels of {side.terms.holder}; "
            "choose fewer columns with --option columns=A,B when it proposes the job again"
        )
    return min(sums, most)


def whitened(inputs: Array, side: Side) -> tuple[Array, Array]:
    """Return the whitening W, and the partner's matrix M: `UNIT` W' `inputs` as int16 [inputs, people].

    People whose leverage exceeds `MAX_LEVERAGE` are zeroed in M until nobody's does: the sums would single them out.

    Raises:
        RoundFailed: that leaves less than half of the people.
    """
    people = inputs.shape[1]
    values, vectors = np.linalg.eigh((gram(inputs) + 5 * np.eye(len(inputs))) / people)
    white, matrix = vectors / np.sqrt(values), np.empty(inputs.shape, np.int16)
    for block in blocks(inputs):
        matrix[:, block] = np.rint(UNIT * white.T @ inputs[:, block])
    zeroed = 0
    while not side.terms.waive_label_limits and (exposed := leverages(matrix) > MAX_LEVERAGE).any():
        matrix[:, exposed], zeroed = 0, zeroed + exposed.sum()
        if zeroed > people / 2:
            raise RoundFailed("sums over these columns would single out most people; choose fewer columns")
    return white, matrix


def leverages(matrix: Array) -> Array:
    """Return the diagonal of the hat matrix: 1 for a person whose entry of a vector follows from the sums.

    The sum of all residuals is known to be 0, so it counts as one more. People whose inputs are all 0 get 0.
    """
    known = with_ones(matrix)
    inverse = np.linalg.pinv(gram(known), rcond=1e-12, hermitian=True)
    parts = [((inverse @ known[:, block]) * known[:, block]).sum(0) for block in blocks(known)]
    return np.asarray(np.concatenate(parts) * matrix.any(0))
