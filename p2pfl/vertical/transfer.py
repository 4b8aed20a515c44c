"""Transfer: a partner without labels ends with a regression of its own, from one encrypted product.

In a vertical job, members have different columns about partly the same people, the *common* ones. Only the *label
holder* has the labels; it runs `lead`, and each other member, a *partner*, runs `follow`. The *encrypted product* gives
a partner X't, for its matrix X and the label holder's vector t, without showing it t. Each entry of X't is called a
*sum*. Sums tell about the labels, so `label_limits.py` limits how many a partner gets.

A regression on targets t needs of them only the sums X't. A target mixes the label with the prediction of a *teacher*
that the label holder fits on all its people: with few common people, that takes much of the labels' noise out. The
partner's regression is the *student*.
"""

from functools import partial
from typing import Annotated

import numpy as np
from pydantic import Field

from p2pfl.core.errors import Malformed
from p2pfl.core.settings import Settings
from p2pfl.core.text import printable
from p2pfl.crypto.draws import Array
from p2pfl.gossip.vertical.script import Script, Work, computed
from p2pfl.vertical import label_limits
from p2pfl.vertical.inputs import Input, Linear, inputs_of, matrix_of, verify_input_count
from p2pfl.vertical.label_limits import SumCount, SumRange
from p2pfl.vertical.newton import Targets, fit, fitted, gram, predictions_of, with_ones
from p2pfl.vertical.products import ANSWERERS, ASKERS, UNIT, scale_for
from p2pfl.vertical.regression import own_inputs
from p2pfl.vertical.sample import Sample
from p2pfl.vertical.side import MAX_NUMBER, Side, receive_message, send_message
from p2pfl.vertical.term_types import Text

FOLDS = 5
"""Of the cross-validation in which the teacher predicts, as is customary."""
TEACHER_PEOPLE = 150
"""The teacher's share of a target is this divided by the number of common people, and at most half. The teacher knows
nothing of the partner's columns, so it shrinks their weights, which helps only while labels are few."""
STUDENT_L2 = 10.0
"""The penalty on the student's weights: ten times the usual one, because a transfer is for few common people."""
_Finite = Annotated[float, Field(gt=-MAX_NUMBER, lt=MAX_NUMBER)]


class Target(Settings):
    """What a partner is told of the target: its classes, or the mean and deviation of a number."""

    classes: tuple[Text, Text] | None = None
    mean: _Finite = 0.0
    deviation: _Finite = 1.0


def lead(side: Side, everybody: Sample, common: Sample, classes: tuple[str, ...]) -> Script[dict[str, int]]:
    """Teach as the label holder, and return each partner's number of sums.

    `everybody` has all of this member's people, and `common` those that all members have.
    """
    sums = (yield from label_limits.share_out_sums(side, common)).sums
    tasks = [partial(_teacher_predictions, everybody, common, fold) for fold in range(FOLDS)]
    has_columns = bool(common.levels)
    # Each fold's predictions are 0 outside the fold, so their sum has one prediction for each row.
    predictions = sum((yield Work(tasks, "training the teacher"))) if has_columns else common.y
    teacher_share = min(0.5, TEACHER_PEOPLE / common.people_in(common.training))
    by_row = common.y + teacher_share * (predictions - common.y)
    targets = np.bincount(common.id_of_row, by_row) / np.bincount(common.id_of_row)  # Each id's mean.

    if classes:
        target = Target(classes=(printable(classes[0]), printable(classes[1])))
    else:
        target = Target(mean=float(targets.mean()), deviation=float(targets.std()))
    for partner in side.partners:
        yield send_message(partner, target)
    asker = ASKERS[side.terms.scheme](side, common.ids, sums)
    yield from asker.begin()
    standardized = (targets - target.mean) / (target.deviation or 1.0)
    yield from asker.give(standardized * _scale(common.ids), list(sums), "teaching")
    return sums


def _scale(ids: int) -> float:
    """Return the factor of the encrypted targets, which both sides know: their mean square is at most 1."""
    return scale_for(ids, ids**0.5)


def _teacher_predictions(everybody: Sample, common: Sample, fold: int) -> Array:
    """Return the teacher's predictions for one fold of the common rows, and 0 for the others.

    The teacher is the mean of a regression and a scorecard. It has not seen the fold's people, whose labels it would
    only repeat.
    """
    is_id_in_fold = common.person_of_id % FOLDS == fold
    # The two samples number their persons differently, so the fold's are found by their ids.
    unseen_persons = everybody.person_of_id[np.isin(everybody.places, common.places[is_id_in_fold])]
    is_seen = ~np.isin(everybody.person_of_id, unseen_persons)[everybody.id_of_row]
    x = everybody.x[:, is_seen]
    targets = Targets(everybody.y[is_seen], common.is_logistic, everybody.weights[is_seen])
    mean = np.zeros(len(common.y))
    for is_scorecard in (False, True):
        model = fitted(own_inputs(x, common.levels, is_scorecard), x, targets)
        mean += predictions_of(model.of(common.x), common.is_logistic) / 2
    return np.where(is_id_in_fold[common.id_of_row], mean, 0.0)


def follow(side: Side, everybody: Sample, common: Sample) -> Script[tuple[Linear, Target, int]]:
    """Learn as a partner. Return its model, what that predicts, and its number of sums.

    Raises:
        RoundFailed: it has no usable column, or the label holder allows too few sums.
        Malformed: the sums cannot be those of targets.
    """
    inputs, sums = yield from _agree_on_inputs(side, everybody, common)
    target = yield from receive_message(side.terms.holder, Target)

    def principal_components() -> tuple[Array, Array]:
        """Return the first axes of all this partner's people, and the common people on them, after a row of ones."""
        axes = label_limits.principal_axes(matrix_of(inputs, everybody.x), sums - 1)  # One sum is for the intercept.
        return axes, with_ones(axes.T @ matrix_of(inputs, common.x))

    # With fewer sums than inputs, the components stand in for them. With enough sums, they are only a rotation.
    axes, matrix = yield from computed(principal_components, text="preparing the columns")
    whitened = yield from computed(label_limits.whitened, matrix, common.persons_in(common.training), side)
    integers = whitened.matrix  # [sums, common ids]: the X' of the encrypted product
    answerer = ANSWERERS[side.terms.scheme](side, integers)
    yield from answerer.begin()
    products = (yield from answerer.take("learning")) / _scale(common.ids)
    # By Cauchy and Schwarz, a sum is at most `UNIT` times the people. The 2 leaves room for rounding.
    if np.abs(products).max() > 2 * UNIT * common.ids:
        raise Malformed("the decrypted sums are larger than any targets allow")

    def student() -> Linear:
        # The partner does not know the targets. But any with the same sums give the same regression, so it takes the
        # solution of `integers @ y = products` with the least norm. An id whose column is all zeros is in no sum.
        is_summed = integers.any(0)
        y = np.linalg.lstsq(gram(integers), products)[0] @ integers[:, is_summed]
        weights, _ = fit(matrix[:, is_summed], Targets(y, target.classes is not None, np.ones(len(y))), l2=STUDENT_L2)
        weights = weights * target.deviation
        intercept = float(weights[0]) + target.mean
        return Linear(inputs=inputs, weights=tuple((axes @ weights[1:]).tolist()), intercept=intercept)

    return (yield from computed(student)), target, sums


def _agree_on_inputs(side: Side, everybody: Sample, common: Sample) -> Script[tuple[tuple[Input, ...], int]]:
    """Return a partner's inputs, and the number of sums that it takes.

    An *input* is one feature of the regression, such as a standardized number or the flag for one level of a category.
    """
    # A sum over few people would show their labels. So a level becomes an input only if enough common people have it.
    min_people = label_limits.min_bin_people(side)
    persons = common.persons_in(common.training)
    of_common = yield from computed(inputs_of, common.x, common.levels, min_people, None, persons)
    # All of the partner's people give better centers and scales, so an input that both lists have is taken from theirs.
    # The lists can differ, for example in the level that serves as a category's reference.
    of_everybody = yield from computed(inputs_of, everybody.x, common.levels, min_people, None)
    better = {(each.column, each.kind, each.at): each for each in of_everybody}
    inputs = tuple(better.get((each.column, each.kind, each.at), each) for each in of_common)
    verify_input_count(inputs, everybody.ids)
    fewest = 2 if inputs else 0  # The intercept, and one principal component.
    sums = yield from label_limits.request_sums(side, SumRange(least=fewest, most=len(inputs) + 1))
    yield send_message(side.terms.holder, SumCount(sums=sums))
    return inputs, sums
