"""Transfer: a partner without labels ends with a regression of its own, from one encrypted product.

A regression on targets t needs of them only the sums X't. A target mixes the label with the prediction of a teacher
that the label holder fits on all its people: with few common people, that takes much of the labels' noise out.
"""

from functools import partial
from typing import Annotated

import numpy as np
from pydantic import Field
from scipy.special import expit

from p2pfl.core.errors import Malformed, RoundFailed
from p2pfl.core.settings import Settings
from p2pfl.core.text import printable
from p2pfl.crypto.draws import Array
from p2pfl.gossip.vertical.script import Script, Work, computed
from p2pfl.vertical import label_limits
from p2pfl.vertical.inputs import Linear, fit, fitted, gram, inputs_of, matrix_of, with_ones
from p2pfl.vertical.label_limits import Count
from p2pfl.vertical.products import ANSWERERS, ASKERS, UNIT, scale_for
from p2pfl.vertical.regression import own_inputs, within_limit
from p2pfl.vertical.sample import Sample
from p2pfl.vertical.side import Side, tell, told
from p2pfl.vertical.terms import Text

FOLDS = 5
TEACHER_PEOPLE = 150
"""The teacher's share of a target is this over the common people, and at most half. It knows nothing of the partner's
columns, so it shrinks their weights, which helps only while labels are few."""
STUDENT_L2 = 10.0
_Finite = Annotated[float, Field(gt=-1e100, lt=1e100)]


class Target(Settings):
    """What a partner is told of the target: its classes, or the mean and deviation of a number."""

    classes: tuple[Text, Text] | None = None
    mean: _Finite = 0.0
    deviation: _Finite = 1.0


def lead(side: Side, everybody: Sample, sample: Sample, classes: tuple[str, ...]) -> Script[dict[str, int]]:
    """Teach as the label holder, and return each partner's number of sums. `sample` has the common people."""
    sums = yield from label_limits.allow(side, sample.person, sample.y, sample.is_logistic)
    share = min(0.5, TEACHER_PEOPLE / sample.people)
    tasks = [partial(_taught, everybody, sample, fold) for fold in range(FOLDS)]
    taught = sum((yield Work(tasks, "training the teacher"))) if sample.levels else sample.y
    targets = np.bincount(sample.person, sample.y + share * (taught - sample.y)) / np.bincount(sample.person)
    target = (
        Target(classes=(printable(classes[0]), printable(classes[1])))
        if classes
        else Target(mean=float(targets.mean()), deviation=float(targets.std()))
    )
    asker = ASKERS[side.terms.scheme](side, sample.people, sums)
    for partner in side.partners:
        yield tell(partner, target)
    yield from asker.begin()
    vector = (targets - target.mean) / (target.deviation or 1.0)
    yield from asker.give(vector * _scale(sample.people), list(sums), "teaching")
    return sums


def _scale(people: int) -> float:
    return scale_for(people, people**0.5)


def _taught(everybody: Sample, sample: Sample, fold: int) -> Array:
    """Return the teacher's predictions for one fold of the rows of `sample`, and 0 for the others.

    It has not seen their people, whose labels it would only repeat.
    """
    is_seen = ~np.isin(everybody.places, sample.places[fold::FOLDS])[everybody.person]
    x, y, total = everybody.x[:, is_seen], everybody.y[is_seen], np.zeros(len(sample.y))
    for is_scorecard in (False, True):
        margins = fitted(own_inputs(x, sample.levels, is_scorecard), x, y, sample.is_logistic).of(sample.x)
        total += (expit(margins) if sample.is_logistic else margins) / 2
    return np.asarray(total * (sample.person % FOLDS == fold))


def follow(side: Side, everybody: Sample, sample: Sample) -> Script[tuple[Linear, Target, int]]:
    """Learn as a partner. Return its model, what that predicts, and its number of sums."""
    least = label_limits.bin_people(side)
    inputs = yield from computed(inputs_of, everybody.x, sample.levels, least, None)
    within_limit(inputs, everybody.people)
    sums = yield from label_limits.allowed(side, 2 * bool(inputs), len(inputs) + 1)
    if sums > len(inputs):  # Each level gets a sum of its own, so it must hold enough of the common people.
        large = yield from computed(inputs_of, sample.x, sample.levels, least, None)
        # Everybody gives the better centers and scales, but may have another level as the reference.
        known = {(each.column, each.kind, each.at): each for each in inputs}
        inputs = tuple(known.get((each.column, each.kind, each.at), each) for each in large[: len(inputs)])
        sums = len(inputs) + 1
        if not inputs:
            raise RoundFailed(f"no column varies, or has levels of {least} people, among the common people")
    yield tell(side.terms.holder, Count(sums=sums))
    target = yield from told(side.terms.holder, Target)

    def reduced() -> tuple[Array, Array]:
        # With fewer sums than inputs, the principal components of all this partner's people stand in for them.
        basis = np.linalg.eigh(gram(matrix_of(inputs, everybody.x)))[1][:, ::-1][:, : sums - 1]
        return basis, with_ones(basis.T @ matrix_of(inputs, sample.x))

    basis, matrix = yield from computed(reduced, text="preparing the columns")
    _, integers = yield from computed(label_limits.whitened, matrix, side)
    answerer = ANSWERERS[side.terms.scheme](side, integers)
    yield from answerer.begin()
    products = (yield from answerer.take("learning")) / _scale(sample.people)
    if np.abs(products).max() > 2 * UNIT * sample.people:
        raise Malformed("the decrypted sums are larger than any targets allow")

    def student() -> Linear:
        # Any targets with the same sums give the same regression, so take the shortest.
        kept = integers.any(0)
        targets = np.linalg.lstsq(gram(integers), products)[0] @ integers[:, kept]
        w = fit(matrix[:, kept], targets, target.classes is not None, l2=STUDENT_L2)[0] * target.deviation
        return Linear(inputs=inputs, weights=tuple((basis @ w[1:]).tolist()), intercept=float(w[0]) + target.mean)

    return (yield from computed(student)), target, sums
