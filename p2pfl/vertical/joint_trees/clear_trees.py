"""Grows boosted trees of the same form as the joint trees, but without secret shares and without a partner.

The *label holder*, the member with the target, grows *joint trees* with a partner that has further columns. To measure
what the partner adds, `credit.py` compares them with these trees, which see only the label holder's columns. Only their
*margins*, the raw predictions, are kept.

All nodes of a level ask the same *question*, a yes/no split on one column. A node's *step* is its Newton step. Both are
chosen by the rules of `scores.py` and `steps.py`.
"""

import numpy as np

from p2pfl.crypto.draws import Array
from p2pfl.mpc.runtime.script import Script, Work
from p2pfl.vertical.joint_trees.columns import sums_to_end_of_run
from p2pfl.vertical.joint_trees.questions import best_candidates, factors_of
from p2pfl.vertical.joint_trees.steps import MAX_STEP, PENALTY
from p2pfl.vertical.joint_trees.targets import Targets
from p2pfl.vertical.label_limits import OWN_BIN_ROWS
from p2pfl.vertical.newton import predictions_of
from p2pfl.vertical.rows.sample import Sample
from p2pfl.vertical.terms import VerticalTerms
from p2pfl.vertical.tree_models import Question, Trees


class ClearTrees:
    """Grows one tree after the other.

    Args:
        terms: the job's settings, with the trees' depth and learning rate.
        sample: the label holder's rows, for training and held out.
        start: the model that the joint trees continue, and so these too.
        alone: the label holder's ordinary trees. If not all columns fit, those most useful there are taken.
    """

    def __init__(self, terms: VerticalTerms, sample: Sample, start: Trees, alone: Trees) -> None:
        self._terms = terms
        self._sample = sample
        self._candidates, _ = best_candidates(sample, OWN_BIN_ROWS, alone.gains())
        self._side_differences = self._candidates.matrix().astype(np.float32)
        """Sparse [questions, training rows]: the rows on a question's smaller side, minus those of the next question in
        its *run*. A run is a list of related questions, such as the rising cuts of one column."""
        self._score_factors = factors_of(self._candidates.yes_shares)
        """[questions]: lets a question that splits off few rows compete with an even split."""
        self._start_margins = start.of(sample.x)
        self._targets = Targets.of(sample, self._start_margins)
        self._leaf_sums = np.zeros(len(sample.y))
        """[rows]: the sum of each row's leaves in the trees so far. Times `Targets.unit`, it adds to the margin."""

    def held_out_margins(self) -> Array:
        """Return the margins of the held-out rows, under the start and the trees so far."""
        margins = self._start_margins + self._targets.unit * self._leaf_sums
        return np.asarray(margins[self._sample.held_out])

    def grow(self, count: int) -> Script[Array]:
        """Grow so many more trees, and return what they add to `held_out_margins`."""
        before = self.held_out_margins()
        if self._candidates.questions:
            for done in range(count):
                yield Work([self._add_tree], "measuring what partners add", done, count)
        return np.asarray(self.held_out_margins() - before)

    def _add_tree(self) -> None:
        targets, training = self._targets, self._sample.training
        # For two classes, `targets.start` is the start's log odds. For a number it is 0, and `targets.y` is what the
        # start leaves unexplained.
        predicted = predictions_of((targets.start + self._leaf_sums)[training], targets.is_logistic)
        slopes = predicted * (1 - predicted) if targets.is_logistic else 1
        gradients = targets.weights[training] * (targets.y[training] - predicted)
        hessians = targets.weights[training] * slopes

        node_of_row = np.zeros(len(targets.y), int)
        for level in range(self._terms.depth):
            nodes = node_of_row[training]
            steps = _steps(nodes, gradients, hessians, 2**level)
            residuals = gradients - steps[nodes] * hessians  # what is left of the gradients after the nodes' steps
            question = self._best_question(nodes, residuals)
            # A node's number has one bit for each level: the answer to that level's question.
            node_of_row += question.of(self._sample.x).astype(int) << level
        steps = _steps(node_of_row[training], gradients, hessians, 2**self._terms.depth)
        self._leaf_sums += self._terms.rate * steps[node_of_row]

    def _best_question(self, nodes: Array, residuals: Array) -> Question:
        """Return the question that best separates the residuals within the nodes. Both are [training rows]."""
        # A node's residuals add up to about 0. So the other side has the opposite sum, and one side suffices.
        separation = np.abs(self._side_sums(nodes, residuals)).sum(axis=1)  # [questions]
        scores = self._score_factors * separation
        return self._candidates.questions[int(scores.argmax())]

    def _side_sums(self, nodes: Array, residuals: Array) -> Array:
        """Return the sum of each node's residuals on the smaller side of each question, [questions, nodes]."""
        by_node = np.zeros((len(nodes), nodes.max() + 1), np.float32)  # [training rows, nodes]
        by_node[np.arange(len(nodes)), nodes] = residuals
        differences_from_next = (self._side_differences @ by_node).astype(float)  # [questions, nodes]
        return sums_to_end_of_run(differences_from_next, np.array(self._candidates.run_lengths))


def _steps(nodes: Array, gradients: Array, hessians: Array, count: int) -> Array:
    """Return the step of each of `count` nodes. The other arguments have an entry for each row in training."""
    steps = np.bincount(nodes, gradients, count) / (np.bincount(nodes, hessians, count) + PENALTY)
    return np.asarray(steps.clip(-MAX_STEP, MAX_STEP))
