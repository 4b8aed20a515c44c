"""What a partner's turn is compared with, so that it gets no credit for the label holder's own columns.

Joint trees also ask about these columns. So even with a partner that has only noise, they can beat the trees that were
grown alone: they go on where `--trees` has cut those short, and their form suits small tables better. The label holder
therefore repeats each turn by itself, with as many trees, in two ways:

* it goes on with its ordinary trees, if the joint ones continue them;
* it grows trees of the joint form in the clear (`clear_trees.py`).

Each way gives a *change* of the held-out margins. A turn's *rival* is the margins before it, plus the best change, or
none if all do harm.

A later turn can also gain by taking back what the start has guessed from the label holder's columns, once an earlier
partner has told it better. So after the first turn, changes that take back a part of the start compete too.
"""

from functools import partial
from typing import NamedTuple

import numpy as np

from p2pfl.crypto.draws import Array
from p2pfl.gossip.vertical.script import Script, computed
from p2pfl.vertical.joint import Joint
from p2pfl.vertical.joint_trees.clear_trees import ClearTrees
from p2pfl.vertical.newton import predictions_of
from p2pfl.vertical.report import metrics_of
from p2pfl.vertical.sample import Sample
from p2pfl.vertical.terms import VerticalTerms
from p2pfl.vertical.tree_models import Trees
from p2pfl.vertical.trees import OwnTrees, constant_model

PARTS_TAKEN_BACK = (0.25, 0.5, 0.75, 1.0)
"""Of the start's margins, less their mean. They are few, since each try on the held-out rows errs against a partner."""


class Rivals(NamedTuple):
    """What the label holder reaches without its partners.

    Attributes:
        alone: its ordinary trees after the last turn.
        without: the rival of each partner's turn, as `Joint.without` takes it.
    """

    alone: Trees
    without: dict[str, Array]


def rivals_of(terms: VerticalTerms, joint: Joint, own_trees: OwnTrees, sample: Sample) -> Script[Rivals]:
    """Repeat the turns of `joint`, whose `without` has the margins before each. It needs no message."""
    x = sample.x[:, sample.held_out]
    alone = own_trees.best_model()
    start = constant_model(sample, own_trees.names) if joint.starts_anew else alone
    clear_trees = yield from computed(ClearTrees, terms, sample, start, alone)
    # Earlier turns may have asked only their partners, and left their work on the own columns to a later one. The label
    # holder cannot tell, since the margins in training are shared. So the changes of earlier turns compete too.
    changes = []
    margins = clear_trees.held_out_margins()
    start_deviations = margins - np.average(margins, weights=sample.weights[sample.held_out])
    without = {}
    for place, (partner, count) in enumerate(joint.kept_trees.items()):
        before = joint.without[partner]
        if place == 1:
            changes += [-part * start_deviations for part in PARTS_TAKEN_BACK]
        if not joint.starts_anew:
            alone = yield from own_trees.grow(count)
        earlier_margins = margins
        margins = yield from computed(alone.of, x)
        changes.append(margins - earlier_margins)
        changes.append((yield from clear_trees.grow(count)))

        has_changed_nothing = count == 0 and not joint.starts_anew
        candidates = [before]  # Each change does harm if an earlier partner's columns have told the same already.
        if not has_changed_nothing:
            candidates += [before + change for change in changes]
        without[partner] = yield from computed(partial(max, candidates, key=partial(_main_metric, sample)))
    return Rivals(alone, without)


def _main_metric(sample: Sample, margins: Array) -> float:
    """Return the AUC or R² of the held-out rows; 0 if they define none."""
    predicted = predictions_of(margins, sample.is_logistic)
    metrics = metrics_of(sample.y[sample.held_out], predicted, sample.is_logistic, sample.weights[sample.held_out])
    return next(iter(metrics.values())) or 0.0
