"""One tree on shares. It asks one question at each level, so the question's owner knows every row's answer.

A *node* is a shared pair of vectors over all rows in training: gradients and hessians, with zeros outside the node.
Bit k of a node's number is the answer at level k. G and H are a node's sums, and its *step* is G / (H + `PENALTY`),
rounded to one of `STEPS`. A leaf is the learning rate times its node's step.

Two things are opened for each level: whose the question is, and to that member which one.
"""

from typing import NamedTuple

import numpy as np

from p2pfl.core.errors import Malformed
from p2pfl.crypto.draws import Array
from p2pfl.crypto.shares.gates import Circuit, together
from p2pfl.vertical.joint_trees.columns import Answers, Columns
from p2pfl.vertical.joint_trees.losses import GRADIENT, HESSIAN, Derivatives
from p2pfl.vertical.joint_trees.questions import FACTOR_BITS
from p2pfl.vertical.models import LEAF_FRACTION, Question
from p2pfl.vertical.shares.comparisons import absolute, best, stair
from p2pfl.vertical.shares.openings import open_numbers
from p2pfl.vertical.shares.party import HOLDER, PARTNER, Party
from p2pfl.vertical.shares.words import by_bits, scale, shift, widen

PENALTY = 5
"""On the size of a leaf, as XGBoost's `lambda`. It is high because nothing else keeps a node from being tiny."""
STEP_FRACTION = 10
"""Bits of a step behind the point."""
STEP_BITS = STEP_FRACTION + 2
"""With the sign, since steps lie between -2 and 2."""
MAX_STEP = 2
"""No step has this size."""
_SIZES = np.unique(np.rint(np.geomspace(2, 2 ** (STEP_BITS - 1) - 1, 64))).astype(np.int64)
STEPS = np.concatenate([-_SIZES[::-1], [0], _SIZES])
"""What a step may be. But for the smallest, each size is about 12 % above the one before."""
_EDGES = (STEPS[:-1] + STEPS[1:] + 1) // 2
"""From each of these on, the next step is the nearest."""
GAP_BITS = 44
"""Of G - edge * H with its sign and the bits of a step, since G and H are below 2^30."""
LEAF_BITS = LEAF_FRACTION + 3
"""With the sign, and with room for a leaf that is rounded up to 2."""
SCORE_BITS = 22
"""Of a question's score before its factor. The highest possible score is scaled to this, and lower bits are dropped."""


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
    """Return a tree of so many levels."""
    party = columns.party
    nodes = derivatives.pairs[:, None]  # [rows in training, nodes, 2]
    side_sums = yield from columns.side_sums(nodes)  # [questions, nodes, 2]
    questions = []
    answers_by_level = []
    for level in range(depth):
        scores = yield from _scores(columns, derivatives, nodes.sum(axis=0, dtype=np.uint32), side_sums)
        owner, question = yield from _winner(columns, scores)
        answers = yield from columns.answers_to(owner, question)
        questions.append(question)
        answers_by_level.append(answers)

        # Only the children that say yes take gates. The others are their parents less these.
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

    It is the question's factor times the sum over the nodes of |G' - step * H'|. Here G' and H' are the node's sums
    over one side of the question, so this says how far that side differs from the whole node.
    """
    party = columns.party
    totals, side_sums = yield from together(widen(party, totals, np.uint64), widen(party, side_sums, np.uint64))
    step_bits = yield from _steps(party, derivatives, totals, STEPS, STEP_BITS)
    gradients, hessians = side_sums[..., GRADIENT].T, side_sums[..., HESSIAN].T  # [nodes, questions]
    expected = yield from by_bits(party, step_bits, hessians)
    differences = (gradients << np.uint64(STEP_FRACTION)) - expected

    # Over all nodes, |G'| + 2 H' is below four times the bound on one sum.
    most_bits = derivatives.sum_bits + STEP_FRACTION + 2
    differences = shift(party, differences, most_bits - SCORE_BITS, np.uint32)
    distances = yield from absolute(party, differences, SCORE_BITS + 1)
    plain_scores = distances.sum(axis=0, dtype=np.uint32)

    scaling = []
    for owner, of_owner in enumerate(np.split(plain_scores, [columns.sizes.questions_of(HOLDER)])):
        if len(of_owner):
            factors = columns.factors if owner == party.place else np.zeros(len(of_owner), np.int64)
            scaling.append(scale(party, owner, factors, of_owner, FACTOR_BITS))
    return np.concatenate((yield from together(*scaling)))


def _steps(party: Party, derivatives: Derivatives, totals: Array, values: Array, width: int) -> Circuit[Array]:
    """Return as shared flags [nodes, width] the one of `values` that stands at the place of each node's step.

    `totals` are shared uint64 [nodes, 2].
    """
    penalty = party.public(max(round(PENALTY * derivatives.mean_unit), 1), np.uint64)
    above = totals[:, GRADIENT] << np.uint64(STEP_FRACTION)
    below = totals[:, HESSIAN] + penalty
    return stair(party, above, below, _EDGES, values, width, gap_width=GAP_BITS)


def _winner(columns: Columns, scores: Array) -> Circuit[tuple[int, Question | None]]:
    """Return the owner of the question with the highest score, and to that member the question.

    Raises:
        Malformed: the other member's shares name a question that does not exist.
    """
    party = columns.party
    counts = [columns.sizes.questions_of(owner) for owner in (HOLDER, PARTNER)]
    # A question's tag is its owner in the lowest bit, and above that its number at the owner.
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
    leaf_bits = yield from _steps(party, derivatives, totals, possible_leaves, LEAF_BITS)
    return (yield from by_bits(party, leaf_bits, party.public(np.ones(len(totals), np.int64), np.uint32)))


def leaf_of_each_row(party: Party, leaves: Array, answers_by_level: list[Answers]) -> Circuit[Array]:
    """Return shared uint32 [rows], from the shared `leaves` [2 ** levels]: one round for each level."""
    rows = len(answers_by_level[0].flags)
    possible = np.broadcast_to(leaves, (rows, len(leaves)))
    for answers in reversed(answers_by_level):  # The last level's answer is the highest bit, and chooses a half.
        if_no, if_yes = np.split(possible, 2, axis=1)
        change = yield from answers.where_yes(party, if_yes - if_no)
        possible = if_no + change
    return possible[:, 0]
