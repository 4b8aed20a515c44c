"""Joint trees differ from trees in the clear only by the roundings that their design states, in each of seven turns.

The sigmoid rounds each margin at random. On a small table, that noise can reorder questions that tell little. So the
comparison has two steps: the shared derivatives against exact ones, and each tree against the derivatives that it got.
"""

from functools import cache
from typing import NamedTuple

import numpy as np
import pytest
from scipy.special import expit

from p2pfl.vertical.joint_trees import turn
from p2pfl.vertical.joint_trees.questions import MAX_CUTS, candidates_of, factors_of
from p2pfl.vertical.joint_trees.steps import EDGES, STEP_FRACTION, STEPS
from p2pfl.vertical.label_limits import BIN_PEOPLE, OWN_BIN_ROWS
from p2pfl.vertical.shares.party import HOLDER, PARTNER
from tests.vertical.grown_trees import grow, joined_trees, node_numbers, steps_of
from tests.vertical.members import made_up
from tests.vertical.pair import error_deviation, joined

pytestmark = pytest.mark.long
RATE = 0.5
UNIT = 127 * 16
"""The whole number that stands for a derivative of 1."""


class SeenTree(NamedTuple):
    """A tree with both members' shares joined. Rows are those in training.

    Attributes:
        exact: the gradients and hessians in the clear, [2, rows].
        rounded: those that the members computed in shares.
        possible: the answers to all questions of the turn, [questions, rows].
        answers: those to the chosen questions, [levels, rows].
        leaves: as margins.
    """

    exact: np.ndarray
    rounded: np.ndarray
    possible: np.ndarray
    answers: np.ndarray
    leaves: np.ndarray


@cache
def trees_of_eight_members():
    shares = {HOLDER: [], PARTNER: []}
    grown_tree = turn.grown_tree

    def noting(columns, derivatives, *arguments):
        shares[columns.party.place].append(derivatives.pairs.copy())
        return grown_tree(columns, derivatives, *arguments)

    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr(turn, "grown_tree", noting)
        played, samples = grow(made_up(3000, (1,) * 8), trees=14, rate=RATE)

    joint, bank = played["bank"], samples["bank"]
    rows = bank.training
    rounded = (joined(pair).T / UNIT for pair in zip(shares[HOLDER], shares[PARTNER], strict=True))
    own_answers = [each.of(bank.x) for each in candidates_of(bank, OWN_BIN_ROWS).questions]
    margins = joint.model.of(bank.x)
    trees = []
    for partner in joint.given:
        its_answers = [each.of(samples[partner].x) for each in candidates_of(samples[partner], BIN_PEOPLE).questions]
        possible = np.array(own_answers + its_answers)
        before = margins
        for answers, leaves in joined_trees(played, samples, partner):
            p = expit(margins)
            exact = np.array([bank.y - p, p * (1 - p)])
            trees.append(SeenTree(exact[:, rows], next(rounded), possible[:, rows], answers[:, rows], leaves))
            margins = margins + leaves[node_numbers(answers)]
        assert joint.given[partner][0] == pytest.approx((margins - before)[bank.held_out], abs=1e-9)
    assert len(trees) == 14
    return trees


def rounded_steps(tree, levels):
    """Return each row's node after so many levels, and each node's step among `STEPS`."""
    nodes = node_numbers(tree.answers[:levels])
    steps = steps_of(nodes, *tree.rounded, 2**levels)
    return nodes, STEPS[np.searchsorted(EDGES, steps * 2**STEP_FRACTION, side="right")] / 2**STEP_FRACTION


def scores_and_errors(tree, level, answers):
    """Return the scores of questions with these `answers`, and how far the encrypted product may move each."""
    nodes, steps = rounded_steps(tree, level)
    gradients, hessians = tree.rounded
    residuals = gradients - hessians * steps[nodes]
    yes_shares = answers.mean(1)
    smaller_sides = np.where(yes_shares[:, None] > 0.5, ~answers, answers)
    by_node = smaller_sides @ (residuals[:, None] * (nodes[:, None] == np.arange(len(steps))))
    # A side's sum adds up to `MAX_CUTS` lines of the product. Each node has one sum for G, and one for H.
    sum_deviation = np.sqrt(MAX_CUTS) * error_deviation(len(nodes) / MAX_CUTS) / UNIT
    score_deviation = sum_deviation * np.sqrt((1 + steps**2).sum())
    factors = factors_of(yes_shares)
    return factors * np.abs(by_node).sum(1), factors * 4 * score_deviation


def test_derivatives_have_only_the_noise_of_the_sigmoid_however_many_turns_came_before():
    for tree in trees_of_eight_members():
        errors = tree.rounded - tree.exact
        assert np.abs(errors).max() < 0.25  # What the sigmoid rises over one step of its table.
        assert errors.std(axis=1).max() < 0.1
        assert np.abs(errors.mean(axis=1)).max() < 0.008  # Four standard errors.


def test_each_question_is_the_best_for_these_derivatives_within_the_error_of_the_product():
    for tree in trees_of_eight_members():
        for level, chosen in enumerate(tree.answers):
            scores, errors = scores_and_errors(tree, level, tree.possible)
            (score,), (error,) = scores_and_errors(tree, level, chosen[None])
            assert score + error >= (scores - errors).max()


def test_each_leaf_is_exactly_the_rounded_step_of_these_derivatives():
    for tree in trees_of_eight_members():
        _, steps = rounded_steps(tree, len(tree.answers))
        assert tree.leaves.tolist() == (RATE * steps).tolist()
