"""Turns jointly grown trees into an ordinary XGBoost model, if all partners have given `--consent trees`.

The *label holder*, who has the target, grows trees with one partner after the other; each such part is a *turn*. A tree
asks one yes/no *question* at each level, such as "age >= 40", and only the owner of that column knows it. The values
of the leaves are secret shares.

With consent, the leaves are *opened*, or revealed, to the label holder. A partner's questions stay secret: each
distinct one becomes a nameless yes/no column of the model. The partner runs `show_turn` while the label holder runs
`see_turn`, and `open_model` then builds the model.
"""

import math
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from p2pfl.core.errors import Malformed
from p2pfl.core.trees.forest import Forest
from p2pfl.core.trees.nodes import Node
from p2pfl.crypto.draws import Array
from p2pfl.mpc.runtime.script import Script, computed
from p2pfl.vertical.rows.sample import Sample
from p2pfl.vertical.shares.openings import open_words
from p2pfl.vertical.shares.party import HOLDER
from p2pfl.vertical.shares.session import Session
from p2pfl.vertical.side import receive_array, send_array
from p2pfl.vertical.tree_models import LEAF_FRACTION, Question, Trees, Turn


class OpenTurn(NamedTuple):
    """What the label holder knows of a turn whose leaves are open.

    Attributes:
        questions: [trees][levels], with None where the question is the partner's.
        answer_numbers: for each None in `questions`, tree by tree, the column of `answers` that stands for it.
        leaves: int32 [trees, 2 ** levels], with `LEAF_FRACTION` bits behind the point.
        answers: the partner's yes/no columns for the rows that are held out for testing, bool [columns, rows].
    """

    questions: tuple[tuple[Question | None, ...], ...]
    answer_numbers: list[int]
    leaves: Array
    answers: Array


def distinct_questions(turn: Turn) -> tuple[Question, ...]:
    """Return a member's questions in the order in which they are first asked. That shows nothing of columns or cuts."""
    return tuple(dict.fromkeys(_asked_in(turn)))


def _asked_in(turn: Turn) -> list[Question]:
    return [question for of_tree in turn.questions for question in of_tree if question is not None]


def show_turn(session: Session, holder: str, turn: Turn, sample: Sample) -> Script[tuple[Question, ...]]:
    """Open a turn as its partner, and return the distinct questions that scoring will ask.

    After the leaves, the partner sends the number of the yes/no column for each of its levels, and then the values
    of these columns for each held-out id. An *id* is the key by which the members match their rows.
    """
    yield from _open_leaves(session, turn)
    numbers = {question: number for number, question in enumerate(distinct_questions(turn))}
    yield send_array(holder, np.array([numbers[question] for question in _asked_in(turn)]), "<u2")
    packed = yield from computed(_packed_answers, tuple(numbers), sample.x[:, sample.held_out])
    yield send_array(holder, packed, np.uint8)
    return tuple(numbers)


def _packed_answers(questions: tuple[Question, ...], x: Array) -> Array:
    """Return the answers for the rows of `x` [columns, rows] as packed bits, uint8 [questions, rows / 8]."""
    return np.array([np.packbits(question.of(x)) for question in questions], np.uint8)


def see_turn(session: Session, partner: str, turn: Turn, sample: Sample) -> Script[OpenTurn]:
    """Receive what `show_turn` sends, as the label holder.

    Raises:
        Malformed: the partner's columns are not numbered from 0 without gaps.
    """
    leaves = yield from _open_leaves(session, turn)
    partner_levels = sum(question is None for of_tree in turn.questions for question in of_tree)
    numbers = (yield from receive_array(partner, "<u2", partner_levels)).tolist()
    columns = len(set(numbers))
    if set(numbers) != set(range(columns)):
        raise Malformed("the numbers of its questions have gaps")

    # The partner answers once for each id, but an id may have several rows here. The held-out ids are numbered last.
    held_out_ids = sample.ids - sample.training_ids
    packed = yield from receive_array(partner, np.uint8, columns, math.ceil(held_out_ids / 8))
    by_id = np.unpackbits(packed, axis=1, count=held_out_ids).astype(bool)
    held_out_id_of_row = sample.id_of_row[sample.held_out] - sample.training_ids
    answers = by_id[:, held_out_id_of_row]
    return OpenTurn(turn.questions, numbers, np.asarray(leaves), answers)


def _open_leaves(session: Session, turn: Turn) -> Script[Array | None]:
    if not turn.leaves:
        return np.empty((0, 0), np.int32)
    return (yield from session.run(open_words("leaves", np.array(turn.leaves, np.uint32), (HOLDER,))))


def open_model(start: Trees, columns: int, turns: dict[str, OpenTurn], unit: float) -> Trees:
    """Return one model with the trees of `start` and of all turns.

    Args:
        start: the trees that the label holder had before the turns.
        columns: the number of its columns. In the model, each partner's yes/no columns follow them.
        turns: each partner's turn.
        unit: what a leaf with the value 1 adds to a prediction, before the link function.
    """
    forest = Forest.from_xgboost(start.xgboost)
    # If the label holder has no columns, `start` has an unused placeholder column. The slices drop it.
    names, categories = list(forest.names[:columns]), list(forest.categories[:columns])
    trees = list(forest.trees)
    for partner, turn in turns.items():
        first_column = len(names)
        # The partner's questions, in the order of the gaps (None) that they fill in `turn.questions`.
        partner_questions = (_is_yes(first_column + number) for number in turn.answer_numbers)
        for questions, leaves in zip(turn.questions, turn.leaves, strict=True):
            splits = [question or next(partner_questions) for question in questions]
            trees.append(_nodes(splits, leaves * (unit / 2**LEAF_FRACTION)))
        names += [f"{partner} #{number + 1}" for number in range(len(turn.answers))]
        categories += [False] * len(turn.answers)
    if not names:
        return start
    return Trees(xgboost=replace(forest, names=tuple(names), categories=tuple(categories), trees=trees).to_xgboost())


def _is_yes(column: int) -> Question:
    """Return the question whether a yes/no column has a 1."""
    return Question(column=column, at=0.5, is_level=False, if_missing=True)


def _nodes(questions: list[Question], leaves: Array) -> list[Node]:
    """Return the nodes, level by level, of a tree that asks one of the `questions` at each level.

    Bit k of an index into `leaves` is the answer at level k. So with two levels, "no" at the root leads to the leaves 0
    and 2, and "yes" to 1 and 3.

    Gains and the nodes' sizes were never opened. So gains are 0, and the children of a node count as equally large.
    """
    nodes: list[Node] = []
    reachable = [leaves]  # For each node of the level, the leaves below it.
    for question in questions:
        first_child = len(nodes) + len(reachable)
        for place, below in enumerate(reachable):
            size = float(len(below))  # XGBoost takes a node's `hessian` for its size.
            node = Node(value=float(below.mean()), hessian=size, left=first_child + 2 * place)
            nodes.append(replace(node, column=question.column, cut=question.at, missing_left=not question.if_missing))
        # Each node passes its even leaves to its child for "no", and its odd leaves to that for "yes".
        reachable = [half for below in reachable for half in (below[0::2], below[1::2])]
    return nodes + [Node(value=float(leaf), hessian=1.0) for (leaf,) in reachable]
