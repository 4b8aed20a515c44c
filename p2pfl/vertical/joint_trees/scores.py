"""Chooses the question for one level of a tree, on secret shares between the label holder and a partner.

A *question* is a yes/no split on one column, such as "is age at least 40?". Its *owner* is the member with that column.
Each question of both members gets a *score*, which says how much its answers would improve the level's nodes, and the
highest wins. Both members learn who its owner is, and only the owner learns the question. `tree.py` calls this.

G and H are sums of gradients and hessians, and a node's *step* is its Newton step (`steps.py`). A *shared* array is
split into two random parts, one at each member. A `Circuit` is a generator that both members run, and that yields where
they exchange messages; `together` runs several in the same round trips.
"""

import numpy as np

from p2pfl.core.errors import Malformed
from p2pfl.crypto.draws import Array
from p2pfl.mpc.shares.gates import Circuit, together
from p2pfl.vertical.joint_trees.columns import Columns
from p2pfl.vertical.joint_trees.losses import GRADIENT, HESSIAN, Derivatives
from p2pfl.vertical.joint_trees.questions import FACTOR_BITS
from p2pfl.vertical.joint_trees.steps import STEP_FRACTION, bits_of_steps
from p2pfl.vertical.shares.comparisons import absolute
from p2pfl.vertical.shares.openings import open_numbers
from p2pfl.vertical.shares.party import HOLDER, PARTNER
from p2pfl.vertical.shares.tournament import best
from p2pfl.vertical.shares.words import by_bits, scale, shift, widen
from p2pfl.vertical.tree_models import Question

SCORE_BITS = 22
"""The bits of a score in `_scores`, before it is multiplied by its factor. Lower bits are dropped."""


def best_question(
    columns: Columns, derivatives: Derivatives, totals: Array, side_sums: Array
) -> Circuit[tuple[int, Question | None]]:
    """Return the owner of the question with the highest score, and the question; None for it at the other member.

    Args:
        columns: both members' questions.
        derivatives: those of the tree. Only their unit and the bound on their sums count here.
        totals: each node's G and H, shared uint32 [nodes, 2].
        side_sums: the same over the rows on one side of each question, [questions, nodes, 2].

    Raises:
        Malformed: the other member's shares name a question that does not exist.
    """
    scores = yield from _scores(columns, derivatives, totals, side_sums)
    return (yield from _winner(columns, scores))


def _scores(columns: Columns, derivatives: Derivatives, totals: Array, side_sums: Array) -> Circuit[Array]:
    """Return each question's shared score, uint32 [questions].

    Let G' and H' be a node's sums over one side of a question, from `side_sums`. If that side were like the whole node,
    G' would be about step * H'. The score adds up |G' - step * H'| over the nodes, and multiplies that by the
    question's factor; see `_times_factors`.
    """
    party = columns.party
    totals, side_sums = yield from together(widen(party, totals, np.uint64), widen(party, side_sums, np.uint64))
    step_bits = yield from bits_of_steps(party, derivatives, totals)
    gradients, hessians = side_sums[..., GRADIENT].T, side_sums[..., HESSIAN].T  # [nodes, questions]
    expected = yield from by_bits(party, step_bits, hessians)  # step * H'
    # A step has `STEP_FRACTION` bits behind the point, and so has step * H'. Shift G' to match.
    differences = (gradients << np.uint64(STEP_FRACTION)) - expected

    # Steps lie between -2 and 2, so a score is at most the sum of |G'| + 2 H' over all nodes. The sums of |G'| and of
    # H' each fit into `sum_bits`, and three times as much needs two bits more.
    # Keep only a score's highest `SCORE_BITS`, which makes the comparisons cheaper.
    most_bits = derivatives.sum_bits + STEP_FRACTION + 2
    differences = shift(party, differences, most_bits - SCORE_BITS, np.uint32)
    distances = yield from absolute(party, differences, SCORE_BITS + 1)
    return (yield from _times_factors(columns, distances.sum(axis=0, dtype=np.uint32)))


def _times_factors(columns: Columns, scores: Array) -> Circuit[Array]:
    """Return the shared scores [questions], each times its question's factor.

    The factor is larger for a question that splits the rows unevenly, so that it can compete with the others. Only the
    question's owner knows it; the other member passes zeros in its place.
    """
    party = columns.party
    of_holder, of_partner = np.split(scores, [columns.sizes.questions_of(HOLDER)])
    products = []
    for owner, of_owner in ((HOLDER, of_holder), (PARTNER, of_partner)):
        if len(of_owner):
            factors = columns.factors if owner == party.place else np.zeros(len(of_owner), np.int64)
            products.append(scale(party, owner, factors, of_owner, FACTOR_BITS))
    return np.concatenate((yield from together(*products)))


def _winner(columns: Columns, scores: Array) -> Circuit[tuple[int, Question | None]]:
    """Find the highest of the shared scores, and open to both members whose it is, and to its owner which."""
    party = columns.party
    counts = [columns.sizes.questions_of(owner) for owner in (HOLDER, PARTNER)]
    # `best` returns the shared bits of the winner's tag, the lowest first. A tag has the question's owner in its lowest
    # bit, and above that the question's number among that owner's. So the two parts can be opened separately.
    tags = np.concatenate([2 * np.arange(count) + owner for owner, count in enumerate(counts)])
    tag_flags = (tags[:, None] >> np.arange(1 + max(counts).bit_length())) & 1
    winner = yield from best(party, scores, SCORE_BITS + FACTOR_BITS, tag_flags.astype(np.uint8))

    is_partners = yield from open_numbers("whose question", winner[:1], (HOLDER, PARTNER))
    owner = PARTNER if is_partners else HOLDER
    number = yield from open_numbers("own question", winner[1:], (owner,))
    if number is None:
        return owner, None
    if number >= counts[owner]:
        raise Malformed("it chooses a question that does not exist")
    return owner, columns.candidates.questions[int(number)]
