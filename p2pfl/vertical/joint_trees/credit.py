"""Computes the baseline against which a partner's gain is measured, in boosted trees over several members' columns.

The *label holder* has the target and some columns, and *partners* have further columns. The label holder first grows
trees *alone*. Joint boosting then begins with a *start* model, either those trees or a constant, and each partner has a
*turn* that adds trees. A *margin* is a row's prediction before the logistic function.

Joint trees also split on the label holder's columns, so they can gain even from a partner that has only noise. To give
no credit for that, a turn is compared with a *rival*: the held-out margins before the turn, plus the best *change* that
the label holder can make by itself, if any helps. These changes compete:

* as many further ordinary trees as the turn has; or, if the start is a constant, the trees that were grown alone;
* as many trees of the joint form, which suits small tables better, grown in the clear (`clear_trees.py`);
* those two for each earlier turn, whose trees may have left the label holder's columns to a later turn;
* after the first turn, shrinking the start towards its mean, which helps once an earlier partner predicts better.
"""

from functools import partial
from typing import NamedTuple

import numpy as np

from p2pfl.crypto.draws import Array
from p2pfl.mpc.runtime.script import Script, computed
from p2pfl.vertical.evaluation.metrics import metrics_of
from p2pfl.vertical.joint import Joint
from p2pfl.vertical.joint_trees.clear_trees import ClearTrees
from p2pfl.vertical.newton import predictions_of
from p2pfl.vertical.rows.sample import Sample
from p2pfl.vertical.terms import VerticalTerms
from p2pfl.vertical.tree_models import Trees
from p2pfl.vertical.trees import OwnTrees, constant_model

SHRINKAGES = (0.25, 0.5, 0.75, 1.0)
"""The fractions by which the start may be shrunk. They are few, since each one may win by chance against a partner."""


class Rivals(NamedTuple):
    """What the label holder reaches without its partners.

    Attributes:
        alone: its ordinary trees after the last turn.
        without: by partner, the margins of its turn's rival, [held-out rows].
    """

    alone: Trees
    without: dict[str, Array]


def rivals_of(terms: VerticalTerms, joint: Joint, own_trees: OwnTrees, sample: Sample) -> Script[Rivals]:
    """Return the rival of each turn of `joint`.

    This sends no message. It is a generator only to hand long computations to its runner, with `computed`.
    """
    x = sample.x[:, sample.held_out]
    alone = own_trees.best_model()
    start = constant_model(sample, own_trees.names) if joint.starts_anew else alone
    clear_trees = yield from computed(ClearTrees, terms, sample, start, alone)
    changes = []  # They accumulate over the turns.
    start_margins = clear_trees.held_out_margins()  # It has no trees yet.
    start_deviations = start_margins - np.average(start_margins, weights=sample.weights[sample.held_out])
    earlier_margins = start_margins
    rival_margins = {}
    for turn, (partner, tree_count) in enumerate(joint.kept_trees.items()):
        before = joint.without[partner]  # the held-out margins before this turn
        if turn == 1:  # The second turn. The later ones keep these changes.
            changes += [-shrinkage * start_deviations for shrinkage in SHRINKAGES]
        if not joint.starts_anew:
            alone = yield from own_trees.grow(tree_count)
        alone_margins = yield from computed(alone.of, x)
        ordinary_change = alone_margins - earlier_margins
        earlier_margins = alone_margins
        joint_form_change = yield from clear_trees.grow(tree_count)
        changes += [ordinary_change, joint_form_change]

        is_empty_turn = tree_count == 0 and not joint.starts_anew
        candidates = [before]  # Each change does harm if an earlier partner's columns have told the same already.
        if not is_empty_turn:
            candidates += [before + change for change in changes]
        rival_margins[partner] = yield from computed(_best_margins, sample, candidates)
    return Rivals(alone, without=rival_margins)


def _best_margins(sample: Sample, candidates: list[Array]) -> Array:
    return max(candidates, key=partial(_main_metric, sample))


def _main_metric(sample: Sample, margins: Array) -> float:
    """Return the AUC or R² of the held-out rows; 0 if they define none."""
    predicted = predictions_of(margins, sample.is_logistic)
    metrics = metrics_of(sample.y[sample.held_out], predicted, sample.is_logistic, sample.weights[sample.held_out])
    return next(iter(metrics.values())) or 0.0
