"""Grows one gradient-boosted tree between the label holder and a partner, on secret shares.

A *shared* array is split into two random-looking parts that add up to it, one at each member. Each adds and subtracts
its parts alone; products and comparisons need messages. A function that needs them is a `Circuit`: a generator that
both members run, and that is called with `yield from`. `party` is this member's side of the computation.

A *question* is a yes/no split on one column, such as "is age at least 40?". Its *owner* is the member with that column.
All nodes of a level ask the same question, so the owner knows every row's answer without knowing the row's node.
`scores.py` chooses the questions.

A *node* is kept as the shared gradients and hessians of all training rows, with zeros for rows outside the node. Bit k
of a node's number is the answer at level k. G and H are the sums of a node's gradients and hessians. `steps.py`
computes the leaves from them.
"""

from typing import NamedTuple

import numpy as np

from p2pfl.crypto.draws import Array
from p2pfl.mpc.shares.gates import Circuit
from p2pfl.vertical.joint_trees.columns import Answers, Columns
from p2pfl.vertical.joint_trees.losses import Derivatives
from p2pfl.vertical.joint_trees.scores import best_question
from p2pfl.vertical.joint_trees.steps import leaves_of
from p2pfl.vertical.shares.party import Party
from p2pfl.vertical.tree_models import Question


class Tree(NamedTuple):
    """One member's part of a tree.

    Attributes:
        questions: one for each level; None where it is the other member's.
        leaves: shared uint32 [2 ** levels], with `tree_models.LEAF_FRACTION` bits behind the point.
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
        totals = nodes.sum(axis=0, dtype=np.uint32)
        owner, question = yield from best_question(columns, derivatives, totals, side_sums)
        answers = yield from columns.answers_to(owner, question)
        questions.append(question)
        answers_by_level.append(answers)

        # Split each node. Only the yes-child needs messages: the no-child is the parent minus the yes-child.
        yes_nodes = yield from answers.where_yes(party, nodes)
        nodes = np.concatenate([nodes - yes_nodes, yes_nodes], axis=1)
        if level < depth - 1:
            yes_sums = yield from columns.side_sums(yes_nodes)
            side_sums = np.concatenate([side_sums - yes_sums, yes_sums], axis=1)

    leaves = yield from leaves_of(party, derivatives, nodes.sum(axis=0, dtype=np.uint32), rate)
    values = yield from leaf_of_each_row(party, leaves, answers_by_level)
    return Tree(tuple(questions), leaves, values)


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
