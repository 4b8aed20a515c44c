"""Chooses what makes the local steps of a simulated experiment, and at which learning rate. `Setup` calls this.

A task brings its own optimizer. *Plain SGD*, without momentum or weight decay, replaces it if the scenario sets
`training.learning_rate`. Some algorithms work only with plain SGD (`Algorithm.plain`), and so does a *schedule* that
changes the rate from round to round. In place of a built-in schedule, a scenario may name a user's *own* class as
FILE.py:CLASS.
"""

import math
from typing import NamedTuple

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.options import options_for
from p2pfl.lab.dense.kernels.optimizers import is_customized
from p2pfl.lab.settings.plugins import load_own
from p2pfl.lab.settings.rates import RATES, Constant, RateSchedule
from p2pfl.lab.settings.scenario import Scenario
from p2pfl.learning.algorithms import Algorithm
from p2pfl.learning.loading.class_files import is_own
from p2pfl.learning.loading.task_loader import copy_of
from p2pfl.learning.task import LoopTask, Task, blame, make_model
from p2pfl.learning.trainers.make_trainer import learning_rate


class LocalOptimizer(NamedTuple):
    """What makes the local steps: plain SGD with this learning rate, or the optimizer that the task provides.

    The rate is NaN if the task hides its optimizer, or has several rates.
    """

    rate: float
    is_from_task: bool


def rate_schedule_of(scenario: Scenario) -> RateSchedule:
    """Make the learning-rate schedule of a scenario."""
    training = scenario.training
    if is_own(training.schedule):
        own: RateSchedule = load_own(scenario, "training.schedule", RateSchedule)
        return own
    kind = RATES[training.schedule]
    return kind(**options_for(kind, training.schedule_options, "training.schedule_options", training.schedule))


def local_optimizer(scenario: Scenario, task: Task, algorithm: Algorithm, schedule: RateSchedule) -> LocalOptimizer:
    """Choose between plain SGD and the task's optimizer.

    Raises:
        InvalidConfig: the algorithm or the schedule needs plain SGD, and no learning rate is known for that.
    """
    if scenario.training.learning_rate:
        return LocalOptimizer(scenario.training.learning_rate, is_from_task=False)
    has_schedule = not isinstance(schedule, Constant)
    needs_plain_sgd = algorithm.plain or has_schedule
    # A built-in task may state a rate that suits it if plain SGD replaces its optimizer.
    if needs_plain_sgd and (suggested_rate := getattr(task, "plain_rate", None)):
        return LocalOptimizer(suggested_rate, is_from_task=False)
    optimizer = _optimizer_of_task(task, algorithm)
    if optimizer.is_from_task and has_schedule:
        raise InvalidConfig("training.schedule changes the rate of plain SGD; set training.learning_rate")
    return optimizer


def _optimizer_of_task(task: Task, algorithm: Algorithm) -> LocalOptimizer:
    """Inspect the task's optimizer. If it is nothing but plain SGD, the simulator makes the steps at its rate.

    Raises:
        InvalidConfig: the optimizer is not plain SGD, and the algorithm needs that.
    """
    if isinstance(task, LoopTask):  # The task's training loop does not show its optimizer.
        return LocalOptimizer(math.nan, is_from_task=True)
    model = make_model(task)
    with blame(task, "optimizer"):
        optimizer = copy_of(task).optimizer([parameter for parameter in model.parameters() if parameter.requires_grad])
    try:
        sgd_rate = learning_rate(task)
    except InvalidConfig:  # The optimizer is not plain SGD.
        if algorithm.plain:
            raise
        rates = {float(group["lr"]) for group in optimizer.param_groups}
        return LocalOptimizer(rates.pop() if len(rates) == 1 else math.nan, is_from_task=True)
    # Even plain SGD must run as the task made it if it has hooks or a scheduler, or leaves out some parameters.
    return LocalOptimizer(sgd_rate, is_from_task=is_customized(optimizer, model))
