"""Grows boosted trees between two members with different columns, until the held-out loss no longer falls.

The *label holder* has the target. It takes one such *turn* with each *partner*, one after the other. In a turn, both
members run the same code on additive secret shares. A `Circuit` is a generator that computes on shares, and
`session.run` runs it within a `Script`, the generator that exchanges the messages. To *open* a shared value is to let a
member see it. A *question* is a split of a tree, and a row's *joint sum* is the sum of its leaves so far.

After every tenth tree and after the last, both learn one bit: whether that loss is the lowest so far. The trees up to
the lowest loss stay, which may be none. In the end the label holder learns each held-out row's sum of their leaves.
"""

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from p2pfl.crypto.draws import Array
from p2pfl.mpc.runtime.script import Script
from p2pfl.mpc.shares.gates import Circuit
from p2pfl.vertical.joint_trees.columns import Columns, Sizes, columns_of
from p2pfl.vertical.joint_trees.losses import derivatives_at, held_out_loss
from p2pfl.vertical.joint_trees.questions import Candidates
from p2pfl.vertical.joint_trees.steps import MAX_STEP
from p2pfl.vertical.joint_trees.targets import Targets
from p2pfl.vertical.joint_trees.tree import Tree, grown_tree
from p2pfl.vertical.rows.sample import Sample
from p2pfl.vertical.shares.comparisons import is_negative
from p2pfl.vertical.shares.openings import open_numbers, open_words
from p2pfl.vertical.shares.party import HOLDER, PARTNER, Party
from p2pfl.vertical.shares.session import Session
from p2pfl.vertical.shares.words import reshare
from p2pfl.vertical.side import Side
from p2pfl.vertical.terms import VerticalTerms
from p2pfl.vertical.tree_models import Question, Turn
from p2pfl.vertical.trees import PATIENCE

TREES_BETWEEN_CHECKS = 10


@dataclass(frozen=True)
class Inputs:
    """What a member brings to a turn.

    Attributes:
        sizes: the numbers of rows and of questions, which both members know.
        sample: its rows of the common people.
        candidates: the splits on its columns from which trees may choose.
        targets: what the trees predict. Only the label holder has the values; a partner knows just the shapes.
        joint_sums: its shares of each row's sum of leaves in the earlier turns, uint32 [rows]; zeros in the first.
        earlier_turns: the number of earlier turns.
    """

    sizes: Sizes
    sample: Sample
    candidates: Candidates
    targets: Targets
    joint_sums: Array
    earlier_turns: int


class Grown(NamedTuple):
    """What a member has after a turn.

    Attributes:
        turn: its part of the trees that stay.
        joint_sums: as in `Inputs`, but with these trees added.
        held_out_sums: each held-out row's sum of this turn's leaves, int32; None at the partner.
    """

    turn: Turn
    joint_sums: Array
    held_out_sums: Array | None


def take_turn(side: Side, session: Session, inputs: Inputs) -> Script[Grown]:
    """Grow a turn's trees. Both members run this, each with its own `inputs`."""
    # `reshare` replaces shares by fresh random ones of the same values. In the first turn they are all zero, and only
    # random shares are rounded without bias.
    sums_before = yield from session.run(reshare(inputs.joint_sums))
    trees, sums_after = Turn(), sums_before  # A `Turn` holds a member's part of the trees; this one is empty.
    # If the partner has no split to offer, no tree is grown: the label holder has already boosted on its own columns.
    if inputs.sizes.questions_of(PARTNER):
        trees, sums_after = yield from _best_trees(side, session, inputs, sums_before)

    held_out = slice(inputs.sizes.training_rows, None)
    of_this_turn = sums_after[held_out] - sums_before[held_out]
    held_out_sums = yield from session.run(open_words("held-out scores", of_this_turn, (HOLDER,)))
    # The next partner gets this partner's shares. They are renewed, so that they tell nothing of this turn's messages.
    sums_after = yield from session.run(reshare(sums_after))
    return Grown(trees, sums_after, held_out_sums)


def _best_trees(side: Side, session: Session, inputs: Inputs, joint_sums: Array) -> Script[tuple[Turn, Array]]:
    """Return the trees up to the lowest held-out loss, and the joint sums after them."""
    party = session.party
    targets = inputs.targets
    most_trees = side.terms.trees_of_a_turn(len(side.partners))
    preparing = columns_of(party, inputs.sizes, inputs.sample, inputs.candidates)
    columns = yield from session.run(preparing, "preparing the columns")

    largest_leaf = side.terms.rate * MAX_STEP
    # A public bound on the size of the secret joint sums, from which the circuits see whether these could overflow.
    sum_bound = inputs.earlier_turns * most_trees * largest_leaf
    lowest_loss = yield from session.run(held_out_loss(party, targets, joint_sums, sum_bound))
    best_count = 0
    best_sums = joint_sums
    questions: list[tuple[Question | None, ...]] = []
    leaves: list[tuple[int, ...]] = []
    for count in range(1, most_trees + 1):
        growing = _next_tree(side.terms, columns, targets, joint_sums, sum_bound)
        tree = yield from session.run(growing, "growing trees", count - 1, most_trees)  # shows the progress
        questions.append(tree.questions)
        leaves.append(tuple(tree.leaves.tolist()))
        joint_sums = joint_sums + tree.values
        sum_bound += largest_leaf
        is_check_due = count % TREES_BETWEEN_CHECKS == 0 or count == most_trees
        if not is_check_due:
            continue

        loss = yield from session.run(held_out_loss(party, targets, joint_sums, sum_bound))
        if (yield from session.run(_is_lower(party, loss, lowest_loss))):
            lowest_loss = loss
            best_count = count
            best_sums = joint_sums
        elif count - best_count >= PATIENCE:
            break
    return Turn(questions=tuple(questions[:best_count]), leaves=tuple(leaves[:best_count])), best_sums


def _next_tree(
    terms: VerticalTerms, columns: Columns, targets: Targets, joint_sums: Array, sum_bound: float
) -> Circuit[Tree]:
    derivatives = yield from derivatives_at(columns.party, targets, joint_sums, sum_bound)
    return (yield from grown_tree(columns, derivatives, terms.depth, terms.rate))


def _is_lower(party: Party, loss: Array, lowest_loss: Array) -> Circuit[bool]:
    """Open to both members whether one shared loss, uint64 [1], is below another."""
    flags = yield from is_negative(party, loss - lowest_loss, np.iinfo(np.uint64).bits)
    return bool((yield from open_numbers("loss is lowest", flags, (HOLDER, PARTNER))))
