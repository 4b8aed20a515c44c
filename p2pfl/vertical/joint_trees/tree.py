"""Grows one gradient-boosted tree between the label holder and a partner, on secret shares.

A *shared* array is split into two random-looking parts that add up to it, one at each member. Each adds and subtracts
its parts alone; products and comparisons need messages. A function that needs them is a `Circuit`: a generator that
both members run, and that is called with `yield from`. `together` runs several in the same round trips. `party` is this
member's side of the computation.

A *question* is a yes/no split on one column, such as "is age at least 40?". Its *owner* is the member with that column.
All nodes of a level ask the same question, so the owner knows every row's answer without knowing the row's node. For
each level, both members learn who the owner is, and only the owner learns the question.

A *node* is kept as the shared gradients and hessians of all training rows, with zeros for rows outside the node. Bit k
of a node's number is the answer at level k. G and H are the sums of a node's gradients and hessians. Its *step* is the
Newton step G / (H + `PENALTY`), and its leaf is the learning rate times that step. Division on shares is dear, so the
step is instead rounded to one of the public values in `STEPS`, by comparisons.
"""

from typing import NamedTuple

import numpy as np

from p2pfl.core.errors import Malformed
from p2pfl.crypto.draws import Array
from p2pfl.crypto.shares.gates import Circuit, together
from p2pfl.vertical.joint_trees.columns import Answers, Columns
from p2pfl.vertical.joint_trees.losses import GRADIENT, HESSIAN, Derivatives
from p2pfl.vertical.joint_trees.questions import FACTOR_BITS
from p2pfl.vertical.shares.comparisons import absolute, best, stair
from p2pfl.vertical.shares.openings import open_numbers
from p2pfl.vertical.shares.party import HOLDER, PARTNER, Party
from p2pfl.vertical.shares.words import by_bits, scale, shift, widen
from p2pfl.vertical.tree_models import LEAF_FRACTION, Question

PENALTY = 5
"""The L2 penalty on leaves, as XGBoost's `lambda`. It is high because nothing else keeps a node from being tiny."""
STEP_FRACTION = 10
"""A step is a fixed-point number with this many bits behind the point."""
STEP_BITS = STEP_FRACTION + 2
"""All bits of a step. Steps lie between -2 and 2, so they need a sign and one bit before the point."""
MAX_STEP = 2
"""The absolute value of every step is below this."""
_MAGNITUDES = np.unique(np.rint(np.geomspace(2, 2 ** (STEP_BITS - 1) - 1, 64))).astype(np.int64)
"""The positive steps. Except among the smallest, each is about 12 % above the one before."""
STEPS = np.concatenate([-_MAGNITUDES[::-1], [0], _MAGNITUDES])
"""All values that a step may have, ascending, as fixed-point numbers."""
_EDGES = (STEPS[:-1] + STEPS[1:] + 1) // 2
"""The midpoints between neighboring steps. A quotient that reaches k of them is rounded to `STEPS[k]`."""
GAP_BITS = 44
"""The bits of G - edge * H, whose sign says whether G / H reaches an edge. G and H are below 2^30."""
LEAF_BITS = LEAF_FRACTION + 3
"""All bits of a leaf: a sign, and two before the point, since a leaf may be rounded up to 2."""
SCORE_BITS = 22
"""The bits of a score in `_scores`, before it is multiplied by its factor. Lower bits are dropped."""


class Tree(NamedTuple):
    """One member's part of a tree.

    Attributes:
        questions: one for each level; None where it is the other member's.
        leaves: shared uint32 [2 ** levels], with `LEAF_FRACTION` bits behind the point.
        values: each row's leaf, shared uint32 [rows]; also for the held-out rows.
    """

    questions: tuple[Question | None, ...]
    leaves: Array
    values: Array


def grown_tree(columns: Columns, derivatives: Derivatives, depth: int, rate: float) -> Circuit[Tree]:
    """Return a tree with `depth` levels and the learning rate `rate`. Each level asks the best-scoring question.

    Args:
        columns: both members' questions, and the circuits that apply them to rows.
        derivatives: the shared gradient and hessian of each training row.
        depth: the number of levels.
        rate: the factor from a step to a leaf.
    """
    party = columns.party
    nodes = derivatives.pairs[:, None]  # [rows in training, nodes, 2]
    # For each question and node, G and H over the rows on one side of the question: [questions, nodes, 2].
    side_sums = yield from columns.side_sums(nodes)
    questions = []
    answers_by_level = []
    for level in range(depth):
        scores = yield from _scores(columns, derivatives, nodes.sum(axis=0, dtype=np.uint32), side_sums)
        owner, question = yield from _winner(columns, scores)
        answers = yield from columns.answers_to(owner, question)
        questions.append(question)
        answers_by_level.append(answers)

        # Split each node. Only the yes-child needs messages: the no-child is the parent minus the yes-child.
        yes_nodes = yield from answers.where_yes(party, nodes)
        nodes = np.concatenate([nodes - yes_nodes, yes_nodes], axis=1)
        if level < depth - 1:
            yes_sums = yield from columns.side_sums(yes_nodes)
            side_sums = np.concatenate([side_sums - yes_sums, yes_sums], axis=1)

    leaves = yield from _leaves(party, derivatives, nodes.sum(axis=0, dtype=np.uint32), rate)
    values = yield from leaf_of_each_row(party, leaves, answers_by_level)
    return Tree(tuple(questions), leaves, values)


def _scores(columns: Columns, derivatives: Derivatives, totals: Array, side_sums: Array) -> Circuit[Array]:
    """Return each question's shared score, uint32 [questions], from each node's G and H in `totals` [nodes, 2].

    Let G' and H' be a node's sums over one side of a question, from `side_sums`. If that side were like the whole node,
    G' would be about step * H'. The score adds up |G' - step * H'| over the nodes, and multiplies that by the
    question's factor; see `_times_factors`.
    """
    party = columns.party
    totals, side_sums = yield from together(widen(party, totals, np.uint64), widen(party, side_sums, np.uint64))
    step_bits = yield from _look_up_by_step(party, derivatives, totals, STEPS, STEP_BITS)
    gradients, hessians = side_sums[..., GRADIENT].T, side_sums[..., HESSIAN].T  # [nodes, questions]
    expected = yield from by_bits(party, step_bits, hessians)  # step * H'
    differences = (gradients << np.uint64(STEP_FRACTION)) - expected

    # A score is at most the sum of |G'| + 2 H' over all nodes, so it needs two bits more than one sum.
    # Keep only its highest `SCORE_BITS`, which makes the comparisons cheaper.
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


def _look_up_by_step(
    party: Party, derivatives: Derivatives, totals: Array, values: Array, width: int
) -> Circuit[Array]:
    """Return `values[k]` for each node whose step rounds to `STEPS[k]`, as shared bits [nodes, width].

    `totals` has each node's G and H, shared uint64 [nodes, 2]. `values` is a public table with an entry for each of
    `STEPS`, of `width` bits each.
    """
    # `mean_unit` is the integer that stands for a hessian of 1.
    penalty = party.public(max(round(PENALTY * derivatives.mean_unit), 1), np.uint64)
    numerators = totals[:, GRADIENT] << np.uint64(STEP_FRACTION)
    denominators = totals[:, HESSIAN] + penalty
    return stair(party, numerators, denominators, _EDGES, values, width, gap_width=GAP_BITS)


def _winner(columns: Columns, scores: Array) -> Circuit[tuple[int, Question | None]]:
    """Return the owner of the question with the highest score, and the question; None for it at the other member.

    Raises:
        Malformed: the other member's shares name a question that does not exist.
    """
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


def _leaves(party: Party, derivatives: Derivatives, totals: Array, rate: float) -> Circuit[Array]:
    """Return the shared leaves, uint32 [nodes], from each node's G and H in `totals` [nodes, 2]."""
    possible_leaves = np.rint(rate * STEPS * 2 ** (LEAF_FRACTION - STEP_FRACTION)).astype(np.int64)
    totals = yield from widen(party, totals, np.uint64)
    leaf_bits = yield from _look_up_by_step(party, derivatives, totals, possible_leaves, LEAF_BITS)
    # Multiplying by 1 turns the shared bits of a number into a shared integer.
    ones = party.public(np.ones(len(totals), np.int64), np.uint32)
    return (yield from by_bits(party, leaf_bits, ones))


def leaf_of_each_row(party: Party, leaves: Array, answers_by_level: list[Answers]) -> Circuit[Array]:
    """Return the leaf that each row reaches, shared uint32 [rows], from the shared `leaves` [2 ** levels].

    Each row begins with all leaves as candidates, and each of its answers discards half of them, in one round trip.
    """
    rows = len(answers_by_level[0].flags)
    possible = np.broadcast_to(leaves, (rows, len(leaves)))
    for answers in reversed(answers_by_level):  # The last level's answer is the highest bit, and chooses a half.
        if_no, if_yes = np.split(possible, 2, axis=1)
        change = yield from answers.where_yes(party, if_yes - if_no)
        possible = if_no + change
    return possible[:, 0]
