"""A trainer says what its steps have changed, whatever the algorithm adds to the vector that is sent."""

import math
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl.core.moved import Moved
from p2pfl.core.terms import AveragingTerms, TrainingTerms
from p2pfl.learning.steps.local_steps import RoundMoments
from p2pfl.learning.trainers.make_trainer import make_trainer
from p2pfl.learning.trainers.movement import Movement
from p2pfl.learning.vector import layout
from tests.learning.corrected_trainer import Still, corrected
from tests.learning.pinned import Small


def first_round(task, **training):
    trainer = make_trainer(task, task.data({}), TrainingTerms(**training), AveragingTerms(masks="off"), 0)
    return trainer.train(trainer.begin(trainer.start()), 0, mixed=False)


@pytest.mark.parametrize("algorithm", ["d-psgd", "spectral", "diloco", "exact-diffusion"])
@pytest.mark.parametrize(
    ("task", "has_buffers", "moved"),
    [(Small, False, Moved.PARAMETERS), (Still, True, Moved.STATISTICS), (Still, False, Moved.NOTHING)],
)
def test_a_rate_of_0_moves_at_most_the_buffers(algorithm, task, has_buffers, moved):
    assert first_round(task(has_buffers=has_buffers), algorithm=algorithm).moved is moved


class Flat(Small):
    def loss(self, outputs, targets):
        return 0 * super().loss(outputs, targets)


@pytest.mark.parametrize(
    ("task", "moved"), [(Small, Moved.PARAMETERS), (Still, Moved.STATISTICS), (Flat, Moved.NOTHING)]
)
def test_an_algorithm_that_steps_itself_needs_a_rate_and_a_gradient(task, moved):
    assert first_round(task(has_buffers=False), algorithm="gradient-tracking", local_steps=1).moved is moved


def test_a_correction_of_drift_is_no_training():
    trainer, average = corrected()
    trained = trainer.train(average, 1)
    assert not np.array_equal(trained.vector, average)
    assert trained.moved is Moved.NOTHING


def test_a_held_out_loss_is_a_statistic():
    assert first_round(Still(has_buffers=False), patience=2).moved is Moved.STATISTICS


def steps_of_two_layers():
    model = nn.Sequential(nn.Linear(1, 1, bias=False), nn.Linear(1, 1, bias=False))
    return Mock(model=model, untrained=frozenset(), moments=RoundMoments())


def test_personal_layers_and_an_ema_are_no_update():
    steps = steps_of_two_layers()
    start, last_moved = np.zeros(2, np.float32), np.float32([0, 1])
    assert Movement(steps).of(start, last_moved, 1.0) is Moved.PARAMETERS
    assert Movement(steps, stays="1.weight".__eq__).of(start, last_moved, 1.0) is Moved.NOTHING
    steps.untrained = frozenset({"1.weight"})
    assert Movement(steps).of(start, last_moved, 1.0) is Moved.STATISTICS


def test_adams_moments_count_only_if_steps_have_changed_them():
    steps = steps_of_two_layers()
    movement, model = Movement(steps), np.zeros(2, np.float32)

    def moved(own, loss, average=None):
        steps.moments = RoundMoments(own=torch.tensor([own]).numpy(), average=average)
        return movement.of(model, model, loss)

    assert moved(1.0, math.nan) is Moved.STATISTICS
    assert moved(1.0, math.nan) is Moved.NOTHING
    assert moved(2.0, math.nan, average=model) is Moved.NOTHING
    assert moved(3.0, 0.5, average=model) is Moved.STATISTICS


def test_a_model_without_trainable_parameters_is_trained_in_its_buffers():
    steps = steps_of_two_layers()
    steps.model.register_buffer("prototype", torch.zeros(1))
    start = np.zeros(3, np.float32)
    buffer_moved = np.float32([name == "prototype" for name in layout(steps.model).names])
    assert Movement(steps).of(start, buffer_moved, 1.0) is Moved.STATISTICS
    steps.model.requires_grad_(False)
    assert Movement(steps).of(start, buffer_moved, 1.0) is Moved.PARAMETERS
    assert Movement(steps).of(start, start, 1.0) is Moved.NOTHING


def test_a_script_that_trains_without_autograd_has_an_update():
    steps = steps_of_two_layers()
    steps.model.register_buffer("mean", torch.zeros(1))
    steps.untrained = frozenset({"0.weight", "1.weight"})
    start = np.zeros(3, np.float32)
    buffer_moved = np.float32([name == "mean" for name in layout(steps.model).names])
    assert Movement(steps).of(start, 1 - buffer_moved, 1.0) is Moved.PARAMETERS
    assert Movement(steps).of(start, buffer_moved, 1.0) is Moved.STATISTICS


@pytest.mark.parametrize("algorithm", ["d-psgd", "spectral", "fedavgm", "fedadam"])
@pytest.mark.parametrize("is_late", [False, True])
def test_a_trainer_says_whether_it_has_dropped_a_kept_update(algorithm, is_late):
    def after_miss(kept):
        trainer, average = corrected({"algorithm": algorithm})
        if is_late:
            trainer.note_late_average(0, average)
        return trainer.train(average + np.float32(kept), 1, mixed=False)

    trained = after_miss(0.25)
    assert trained.drops_kept == np.array_equal(trained.vector, after_miss(0.5).vector)
