"""A member that falsifies the held-out losses does not leave the others with a bad model."""

from itertools import product

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl.learning.task import Data, Examples, Task
from p2pfl.learning.tensors.tensor_codec import decode, encode
from p2pfl.learning.trainers.shared_losses import VETO
from p2pfl.learning.trainers.stopping_rule import Stopping
from p2pfl.learning.trainers.stopping_trainer import OBJECTS, VETOED, StoppingTrainer, Veto
from p2pfl.learning.trainers.validation_curve import ValidationCurve

ROUNDS, PATIENCE, MEMBERS = 60, 5, 4
BEST = 0.5


class Slope(Task):
    """Training moves a slope from 0 toward 1. The held-out examples want `BEST`, which it passes after 23 rounds."""

    def model(self):
        return nn.Linear(1, 1, bias=False)

    def data(self, settings):
        inputs, noise = torch.randn(2, 200, 1, generator=torch.Generator().manual_seed(settings["seed"]))
        inputs = (inputs - inputs.mean()) / inputs.std()
        return Data(Examples(inputs, inputs), Examples(inputs, BEST * inputs + 0.1 * noise + 0.1 * settings["seed"]))

    def loss(self, outputs, targets):
        return nn.functional.mse_loss(outputs, targets)

    def metrics(self, outputs, targets):
        return {}

    def optimizer(self, parameters):
        return torch.optim.SGD(parameters, lr=0.015)


def member(seed):
    task, settings = Slope(), {"local_steps": 1, "batch_size": 200, "clip_norm": 0.0, "seed": 0}
    return StoppingTrainer(task, task.data({"seed": seed}), stopping=Stopping(PATIENCE, ROUNDS), **settings)


def keeping(best, now):
    """Make each later loss high at first, so that nobody keeps its model, and then the lowest, so that nobody stops."""
    return ({2 * now: 2} if now > best else {}) | ({2 * now - 2: -4 - 0.1 * now} if now > best + 1 else {})


# What the liar adds to the values behind the model, by round and place. Round r has its loss at 2 r.
LIES = {
    "stop at once": lambda now: {-1: 1} if now == 0 else {},
    "stop while the loss falls": lambda now: {-1: 1} if now == 9 else {},
    "one low loss": lambda now: {2: -2} if now == 1 else {},
    "a rewritten past": lambda now: {2: -2} if now == 8 else {},
    "a loss of the future": lambda now: {100: 1, 101: 1} if now == 7 else {},
    "losses that rise slowly": lambda now: {2 * now: 0.06 * (now - 8)} if now > 8 else {},
    "losses that fall for ever": lambda now: {2 * now: 0.1 * (ROUNDS - now)},
    "losses that never arrive": lambda now: {2 * now + 1: -MEMBERS} if now > 2 else {},
    "an early model until the last round": lambda now: keeping(1, now),
}


def federate(lie=lambda now: {}, members=None, restart=False, erase=False):
    """Return the last slope, and each round's results. Member 0 lies."""
    members = members or [member(seed) for seed in range(MEMBERS)]
    vector, history = members[0].begin(np.zeros(1, np.float32)), []
    for now in range(ROUNDS):
        results = [each.train(vector, now) for each in members]
        history.append(results)
        sent = np.array([each.vector for each in results])
        sent[0, VETO] = -(MEMBERS - 1) * vector[VETO] if erase else 0
        for place, value in lie(now).items():
            sent[0, 1:][place] += value
        vector = sent.mean(0)
        if restart:
            states, members = [each.state() for each in members], [member(seed) for seed in range(MEMBERS)]
            assert not any(each.restore(state) for each, state in zip(members, states, strict=True))
    return float(vector[0]), history


def notes(history, place=1):
    return [results[place].note for results in history if results[place].note]


@pytest.mark.long
@pytest.mark.parametrize("lie", LIES)
def test_false_losses_work_on_members_that_believe_them(lie, monkeypatch):
    monkeypatch.setattr(Veto, "has_objection", property(lambda _: False, lambda *_: None), raising=False)
    monkeypatch.setattr(ValidationCurve, "rejects", lambda *_: False)
    assert abs(federate(LIES[lie])[0] - BEST) > 0.2


@pytest.mark.long_except("stop while the loss falls")
@pytest.mark.parametrize("lie", LIES)
def test_false_losses_are_vetoed(lie):
    slope, history = federate(LIES[lie], erase=True)
    assert slope == pytest.approx(BEST, abs=0.03)
    assert notes(history) == [OBJECTS, VETOED]


def test_honest_members_veto_nothing():
    slope, history = federate()
    assert slope == pytest.approx(BEST, abs=0.03)
    assert not any(each.vector[VETO] for results in history for each in results)


def test_one_veto_is_enough_and_nobody_trains_alone(monkeypatch):
    members = [member(seed) for seed in range(MEMBERS)]
    for each in members[:-1]:
        monkeypatch.setattr(each._own_losses, "rejects", lambda _: False)
        monkeypatch.setattr(each._own_losses, "still_falls", lambda _: False)
    slope, history = federate(LIES["one low loss"], members)
    assert slope == pytest.approx(BEST, abs=0.03)
    assert all(len({each.steps for each in results}) == 1 for results in history)


def test_a_veto_that_was_not_averaged_is_repeated_without_steps():
    one = member(0)
    vector = one.begin(np.zeros(1, np.float32))
    vector[-1] = 1
    first = one.train(vector, 1)
    second = one.train(first.vector, 2, mixed=False)
    assert second.steps == 0
    assert second.vector[VETO] > 0


@pytest.mark.long
@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize("mixed", [False, True])
def test_whether_a_member_trains_follows_from_its_average_and_not_from_its_past(mixed, restart):
    def holding(*places):
        vector = member(0).begin(np.zeros(1, np.float32))
        vector[list(places)] = 1
        return vector

    averages = [(holding(), 1), (holding(-1), 0), (holding(VETO), 1), (holding(-1, VETO), 1), (holding(1, 2), 0)]
    for (first, _), (second, _), (last, steps) in product(averages, repeat=3):
        one = member(0)
        one.train(first, 7)
        one.train(second, 8)
        if restart:
            state, one = one.state(), member(0)
            one.restore(state)
        assert one.train(last, 9, mixed=mixed).steps == steps


def test_an_end_that_was_canceled_is_vetoed():
    slope, history = federate(lambda now: {-1: -8, 2 * now: -1, 2 * now + 1: 1} if now == 40 else {})
    assert slope == pytest.approx(BEST, abs=0.03)
    assert notes(history)[1:] == [OBJECTS, VETOED]


@pytest.mark.long
def test_a_false_veto_costs_only_steps():
    slope, history = federate(lambda now: {VETO: 1} if now == 40 else {})
    assert slope == pytest.approx(BEST, abs=0.03)
    assert notes(history)[-1] == VETOED


def test_a_lie_that_comes_too_late_for_a_veto_is_not_followed():
    slope, history = federate(lambda now: {2 * now: -60} if now == ROUNDS - 2 else keeping(23, now))
    assert slope == pytest.approx(BEST, abs=0.04)
    assert notes(history) == [OBJECTS]


@pytest.mark.long
def test_the_check_and_the_veto_survive_restarts():
    slope, history = federate(LIES["stop while the loss falls"], restart=True)
    assert slope == pytest.approx(BEST, abs=0.03)
    assert notes(history) == [OBJECTS, VETOED]


@pytest.mark.parametrize(("seed", "missing"), [(0, ("own", "veto", "stopped")), (1, ())])
def test_older_states_and_those_about_other_examples_are_taken_without_a_curve(seed, missing):
    before, after = member(0), member(seed)
    vector = before.begin(np.zeros(1, np.float32))
    for now in range(9):
        vector = before.train(vector, now).vector
    after.restore(encode({key: value for key, value in decode(before.state()).items() if key not in missing}, "state"))
    assert not len(after._own_losses.best)
    assert after.train(vector, 9).steps == 1


def test_a_classifier_is_not_rejected_for_a_bias_that_suits_other_members():
    random = torch.Generator().manual_seed(0)
    scores = torch.randn(4000, generator=random)
    targets = torch.bernoulli(torch.sigmoid(2 * scores), generator=random).long()

    def logits(slope, bias):
        return torch.stack([0 * scores, slope * scores + bias], 1)

    curve = ValidationCurve(Slope(), targets, PATIENCE)
    curve.add(0, np.zeros(1, np.float32), logits(2, 0))
    assert not curve.rejects(logits(2, 1))
    assert all(curve.rejects(worse) for worse in (logits(0.5, 0), logits(2, 4), logits(float("nan"), 0)))


def test_other_outputs_are_judged_by_the_loss_of_the_task():
    task, targets = Slope(), torch.arange(64.0) % 2
    task.loss = nn.functional.binary_cross_entropy_with_logits
    curve = ValidationCurve(task, targets, PATIENCE)
    curve.add(0, np.zeros(1, np.float32), 4 * targets - 2)
    assert curve.rejects(targets)
    assert not curve.rejects(8 * targets - 4)
