"""`p2pfl vertical transfer`: a member without labels gets a regression of its own, without seeing the labels.

Members have different columns about partly the same people. Only the *label holder* has the labels; it runs `lead`.
Each other member, a *partner*, runs `follow`. Both are `Script`s: generators that yield their messages and slow
computations. They get the job's settings in `side`, and two `Sample`s: `everybody` has all of this member's people, and
`common` those whom all members have. Members match rows by an id. A person may have several ids, and at the label
holder an id may have several rows.

1. The label holder makes a *target* t for each common id. It mixes the label with the prediction of a *teacher*, a
   model of all its people. With few common people, that takes much of the labels' noise out.
2. A partner gets X't for its matrix X. The product is computed under encryption, so that it does not see t. The entries
   of X't are called *sums*. They tell about the labels, so `label_limits.py` limits their number.
3. A regression depends on t only through X't. So the partner can now fit one, the *student*.
"""

from functools import partial
from typing import Annotated, NamedTuple

import numpy as np
from pydantic import Field

from p2pfl.core.errors import Malformed
from p2pfl.core.settings import Settings
from p2pfl.core.text import printable
from p2pfl.crypto.draws import Array
from p2pfl.mpc.runtime.script import Script, Work, computed
from p2pfl.vertical import label_limits
from p2pfl.vertical.inputs import Input, Linear, inputs_of, matrix_of, verify_input_count
from p2pfl.vertical.label_limits import SumCount, SumRange
from p2pfl.vertical.linear.regression import own_inputs
from p2pfl.vertical.newton import Targets, fit, fitted, gram, predictions_of, with_ones
from p2pfl.vertical.products import ANSWERERS, ASKERS, UNIT, scale_for
from p2pfl.vertical.rows.sample import Sample
from p2pfl.vertical.side import MAX_NUMBER, Side, receive_message, send_message
from p2pfl.vertical.term_types import Text

FOLDS = 5
"""The teacher predicts by cross-validation with this many folds."""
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


class _Components(NamedTuple):
    """A partner's inputs, reduced to as many principal components as it may get sums.

    Attributes:
        inputs: the features of its regression, such as a standardized number or the flag for one level of a category.
        axes: their principal axes among all the partner's people, [inputs, sums - 1].
        matrix: a row of ones for the intercept, then the common ids' components, [sums, common ids].
    """

    inputs: tuple[Input, ...]
    axes: Array
    matrix: Array


def lead(side: Side, everybody: Sample, common: Sample, classes: tuple[str, ...]) -> Script[dict[str, int]]:
    """Teach as the label holder, and return each partner's number of sums. `classes` is empty for a numeric label."""
    allotment = yield from label_limits.share_out_sums(side, common)
    sum_counts = allotment.sums
    targets = yield from _targets(everybody, common)
    if classes:
        summary = Target(classes=(printable(classes[0]), printable(classes[1])))
    else:
        summary = Target(mean=float(targets.mean()), deviation=float(targets.std()))
    for partner in side.partners:
        yield send_message(partner, summary)
    asker = ASKERS[side.terms.scheme](side, common.ids, sum_counts)  # the side of the encrypted product that has t
    yield from asker.begin()
    standardized = (targets - summary.mean) / (summary.deviation or 1.0)
    yield from asker.give(standardized * _scale(common.ids), list(sum_counts), "teaching")
    return sum_counts


def _targets(everybody: Sample, common: Sample) -> Script[Array]:
    """Return the target of each common id: the mean of its labels, moved toward the teacher's predictions."""
    predictions = common.y
    if common.levels:  # This list has an entry for each column. Without columns, there is no teacher.
        tasks = [partial(_teacher_predictions, everybody, common, fold) for fold in range(FOLDS)]
        by_fold = yield Work(tasks, "training the teacher")
        predictions = np.sum(by_fold, axis=0)  # Each is 0 outside its fold.
    teacher_share = min(0.5, TEACHER_PEOPLE / common.people_in(common.training))
    by_row = common.y + teacher_share * (predictions - common.y)
    return np.bincount(common.id_of_row, by_row) / np.bincount(common.id_of_row)


def _scale(id_count: int) -> float:
    """Return the factor by which targets are multiplied before they are rounded and encrypted."""
    # The standardized targets have a mean square of at most 1. So both sides know this bound on their Euclidean length.
    return scale_for(id_count, length=id_count**0.5)


def _teacher_predictions(everybody: Sample, common: Sample, fold: int) -> Array:
    """Return the teacher's predictions for one fold of the common rows, and 0 for the others.

    The teacher is the mean of a regression and a scorecard (a regression on binned columns). It has not seen the fold's
    people, whose labels it would only repeat.
    """
    is_id_in_fold = common.person_of_id % FOLDS == fold
    # The two samples number their ids and persons differently. Only `places` identifies an id in both.
    places_in_fold = common.places[is_id_in_fold]
    unseen_persons = everybody.person_of_id[np.isin(everybody.places, places_in_fold)]
    is_id_seen = ~np.isin(everybody.person_of_id, unseen_persons)
    is_seen = is_id_seen[everybody.id_of_row]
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
        RoundFailed: the partner has no usable column, or the label holder allows too few sums.
        Malformed: the sums cannot be those of targets.
    """
    inputs, sum_count = yield from _agree_on_inputs(side, everybody, common)
    summary = yield from receive_message(side.terms.holder, Target)
    components = yield from computed(_components, inputs, sum_count, everybody, common, text="preparing the columns")
    whitened = yield from computed(label_limits.whitened, components.matrix, common.persons_in(common.training), side)
    integers = whitened.matrix  # X', [sums, common ids]: the components, uncorrelated, times `UNIT`, and rounded

    answerer = ANSWERERS[side.terms.scheme](side, integers)  # the side of the encrypted product that has X
    yield from answerer.begin()
    sums = (yield from answerer.take("learning")) / _scale(common.ids)
    # With n common ids, a row of X' has a length of at most `UNIT` sqrt(n), and t of at most sqrt(n). So by Cauchy and
    # Schwarz, a sum is at most `UNIT` n. The 2 leaves room for rounding.
    if np.abs(sums).max() > 2 * UNIT * common.ids:
        raise Malformed("the decrypted sums are larger than any targets allow")
    student = yield from computed(_student, components, integers, sums, summary)
    return student, summary, sum_count


def _agree_on_inputs(side: Side, everybody: Sample, common: Sample) -> Script[tuple[tuple[Input, ...], int]]:
    """Return a partner's inputs, and the number of sums that it takes."""
    # A sum over few people would show their labels. So a level becomes an input only if enough common people have it.
    min_people = label_limits.min_bin_people(side)
    persons = common.persons_in(common.training)
    max_cuts = None  # A regression does not cut numbers into bins.
    of_common = yield from computed(inputs_of, common.x, common.levels, min_people, max_cuts, persons)
    # All of the partner's people give better centers and scales, so an input that both lists have is taken from theirs.
    # The lists can differ, for example in the level that serves as a category's reference.
    of_everybody = yield from computed(inputs_of, everybody.x, common.levels, min_people, max_cuts)
    better = {_meaning(each): each for each in of_everybody}
    inputs = tuple(better.get(_meaning(each), each) for each in of_common)
    verify_input_count(inputs, everybody.ids)
    fewest = 2 if inputs else 0  # The intercept, and one principal component.
    sum_count = yield from label_limits.request_sums(side, SumRange(least=fewest, most=len(inputs) + 1))
    yield send_message(side.terms.holder, SumCount(sums=sum_count))
    return inputs, sum_count


def _meaning(feature: Input) -> tuple[int, str, float]:
    """Return what an input measures, without its center and scale."""
    return feature.column, feature.kind, feature.at


def _components(inputs: tuple[Input, ...], sum_count: int, everybody: Sample, common: Sample) -> _Components:
    axes = label_limits.principal_axes(matrix_of(inputs, everybody.x), sum_count - 1)
    return _Components(inputs, axes, with_ones(axes.T @ matrix_of(inputs, common.x)))


def _student(components: _Components, integers: Array, sums: Array, summary: Target) -> Linear:
    """Return the regression on the unknown targets t, given `sums`, which is `integers @ t`."""
    # Any targets with the same sums give the same regression. So take the y with X'y = sums that has the least norm.
    # That is y = X multipliers, where X'X multipliers = sums. `integers` is X'.
    is_summed = integers.any(0)  # An id whose column is all zeros is in no sum.
    multipliers, *_ = np.linalg.lstsq(gram(integers), sums)
    y = multipliers @ integers[:, is_summed]
    targets = Targets(y, summary.classes is not None, np.ones(len(y)))
    weights, _ = fit(components.matrix[:, is_summed], targets, l2=STUDENT_L2)
    # Undo the standardizing of the targets, and convert the weights of components into those of inputs.
    weights = weights * summary.deviation
    intercept = float(weights[0]) + summary.mean
    input_weights = components.axes @ weights[1:]
    return Linear(inputs=components.inputs, weights=tuple(input_weights.tolist()), intercept=intercept)
