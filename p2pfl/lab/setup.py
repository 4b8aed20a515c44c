"""`Setup` prepares a scenario, the settings of a simulated experiment, for any engine of the simulator.

A scenario runs once for each of its seeds. The constructor builds what all seeds have in common, such as the task, the
data and the algorithm. The methods with a `seed` draw what differs: the topology, and which peer has which examples.

In place of a built-in algorithm, partition, compressor or schedule, a scenario may name a user's class as
FILE.py:CLASS. `is_own` tests a setting for that form, and `load_own` makes an object of that class.
"""

import dataclasses
import math
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.options import options_for
from p2pfl.lab.attacks import poisoned
from p2pfl.lab.dense.kernels.optimizers import is_steered
from p2pfl.lab.dense.plugin_checks import called
from p2pfl.lab.dense.sampling import Shares, derived
from p2pfl.lab.dense.suitability import verify_suits
from p2pfl.lab.exchange.compressed import EachSeed
from p2pfl.lab.scenario_task import loop_data, metric_names, task_and_data
from p2pfl.lab.scenario_topology import topology_of
from p2pfl.lab.settings.contracts import Partition
from p2pfl.lab.settings.noise import with_noise
from p2pfl.lab.settings.plugins import OwnCompressor, attack_of, load_own, shares_of
from p2pfl.lab.settings.rates import RATES, Constant, RateSchedule
from p2pfl.lab.settings.scenario import Scenario
from p2pfl.lab.theory.compress import Compressor, Identity, compressor
from p2pfl.lab.theory.schedule import Schedule
from p2pfl.learning.algorithms import Algorithm, ChocoSgd, PartialSharing
from p2pfl.learning.algorithms.factory import make_algorithm
from p2pfl.learning.examples import joined
from p2pfl.learning.loading.class_files import is_own
from p2pfl.learning.loading.task_loader import copy_of, with_learning_rate
from p2pfl.learning.partition import by_classes, by_owner, by_quantity, dirichlet, iid
from p2pfl.learning.task import Data, LoopTask, Task, blame, make_model
from p2pfl.learning.trainers.make_trainer import learning_rate
from p2pfl.learning.vector import layout

_SUMS = {"doubly": "rows and columns", "row": "rows", "column": "columns"}
"""What sums to 1 in each kind of stochastic matrix."""


class Setup:
    """What all seeds of a scenario have in common.

    Attributes:
        task: the task.
        data: the data of all peers together.
        pool: the examples that peers train on: the training data, followed by what attackers made of their part.
        lr: the learning rate; nan if the task's optimizer has more than one.
        has_own_optimizer: whether the task's own optimizer makes the local steps, because it is not plain SGD and the
            scenario sets no learning rate.
        steps: the number of local steps that every peer makes in a round.
        metric: the metric by which runs are compared: the task's first one.
        algorithm: the training algorithm.
        shared: the positions of the model's parameters that peers exchange, int64 [m]; None: all of them.
        compress: the compressor of what is shared.
        attackers: the number of attackers. These are the last peers.
        attack: the attack; None if nobody attacks.
        strength: the strength of the attack; nan if it has none.

    Raises:
        InvalidConfig: the scenario cannot be run.
    """

    def __init__(self, scenario: Scenario) -> None:
        self._scenario = scenario
        self.task, self.data = task_and_data(scenario)
        training = scenario.training
        algorithm = _algorithm_of(scenario)
        shared_shapes, self.shared = _shared_part(self.task, algorithm)
        self.compress = _compressor_of(scenario, shared_shapes)
        if isinstance(algorithm, ChocoSgd):  # This algorithm applies the compressor itself; otherwise the engine does.
            algorithm = dataclasses.replace(algorithm, compress=EachSeed(self.compress, scenario.seeds))

        self._rate_schedule = _rate_schedule(scenario)
        self.lr, self.has_own_optimizer = _local_optimizer(scenario, self.task, algorithm, self._rate_schedule)
        self.algorithm = with_noise(algorithm, scenario)

        self.attackers = scenario.attackers.among(scenario.peers)
        self.attack = attack_of(scenario)
        default_strength = math.nan if self.attack is None else self.attack.strength
        self.strength = default_strength if scenario.attackers.strength is None else scenario.attackers.strength

        self.pool = self.data.train
        self.steps = _steps(scenario, len(self.data.train))
        if is_own(training.algorithm) and algorithm.single_step and self.steps != 1:
            raise InvalidConfig(
                f"{algorithm.name} makes one local step in a round, not {self.steps}; set local_steps to 1"
            )
        # A task's first metric is the one that matters most.
        self.metric = next((name for name in metric_names(self.task, self.data) if name != "loss"), "loss")

    def verify_stackable(self) -> None:
        """Check that the engine "dense", which stacks all peers' models in one tensor, trains the task correctly."""
        verify_suits(self.task_with_optimizer(), self.data, own_optimizer=self.has_own_optimizer)

    def task_with_optimizer(self) -> Task:
        """Return the task with the optimizer that makes the local steps, as a real peer's trainer needs it."""
        return self.task if self.has_own_optimizer else with_learning_rate(self.task, self.lr)

    def data_of_peers(self, seed: int) -> list[Data]:
        """Return the data of each peer. A task with its own loop takes its share itself, as in a demo."""
        if isinstance(self.task, LoopTask):
            return [loop_data(self._scenario, self.task, number, seed) for number in range(self._scenario.peers)]
        shares = self.shares(seed)
        parts = [shares.order[start : start + count] for start, count in zip(shares.starts, shares.counts, strict=True)]
        return [Data(self.pool.subset(torch.from_numpy(part)), self.data.test) for part in parts]

    def rate(self, round: int) -> float:
        """Return the learning rate of a round; nan if the task's optimizer has more than one."""
        with called(self._rate_schedule, "factor"):  # turns an exception in a user's schedule into a one-line error
            factor = self._rate_schedule.factor(round, self._scenario.training.rounds)
        if not isinstance(factor, int | float) or not 0 <= factor < math.inf:
            name = type(self._rate_schedule).__name__
            raise InvalidConfig(f"{name}.factor returned {factor!r} for round {round}; return a number of 0 or more")
        return self.lr * factor

    def schedule(self, seed: int) -> Schedule:
        """Draw the topology: a mixing matrix for each round, which says with which weights peers average.

        Raises:
            InvalidConfig: the topology does not work with this number of peers, or with the algorithm.
        """
        terms = self._scenario.averaging
        algorithm = self.algorithm
        topology = topology_of(self._scenario, seed)
        if not algorithm.accepts(topology.kind):
            raise InvalidConfig(
                f"{algorithm.name} needs mixing whose {_SUMS[algorithm.needs]} sum to 1, and {terms.topology} has "
                f"{_SUMS[topology.kind]} that do; take another algorithm or topology"
            )
        if algorithm.static and (topology.period != 1 or terms.global_every):
            changing = "averaging.global_every changes it" if terms.global_every else f"{terms.topology} changes"
            raise InvalidConfig(f"{algorithm.name} is for one matrix in all rounds, and {changing}")
        return topology

    def places(self, seed: int) -> NDArray[np.int64]:
        """Return each peer's place in the topology, int64 [n]: its number, or a random place if some peers attack."""
        peers = self._scenario.peers
        if not self.attackers:
            return np.arange(peers)
        return np.random.RandomState(derived(seed, "attackers") % 2**32).permutation(peers)

    def shares(self, seed: int) -> Shares:
        """Divide the examples among the peers. If attackers poison theirs, add the poisoned examples to the pool.

        Raises:
            InvalidConfig: there are too few examples, or they cannot be poisoned.
        """
        clean = self._divide(seed)
        if self.attack is None or not self.attack.poisons:
            return clean
        order = clean.order.copy()
        starts = clean.starts
        pool_size = len(self.pool)
        added = []
        peers = len(clean)
        for peer in range(peers - self.attackers, peers):
            part = slice(starts[peer], starts[peer] + clean.counts[peer])
            added.append(poisoned(self.attack, self.data.train, order[part], derived(seed, "poison", peer)))
            # The attacker's share now points to its poisoned examples, at the end of the pool.
            order[part] = pool_size + np.arange(clean.counts[peer])
            pool_size += int(clean.counts[peer])
        self.pool = joined([self.pool, *added])
        return Shares(order, starts, clean.counts)

    def _divide(self, seed: int) -> Shares:
        data = self._scenario.data
        peers = self._scenario.peers
        train = self.data.train
        seed = derived(seed, "partition") % 2**32
        if is_own(data.partition):
            return shares_of(load_own(self._scenario, "data.partition", Partition), self.data, peers, seed)
        if data.partition in ("dirichlet", "classes") and getattr(train.targets, "ndim", 0) != 1:
            raise InvalidConfig(
                f'data.partition is {data.partition}, and {data.task} has no classes; take "order" or "iid"'
            )
        match data.partition:
            case "iid":
                return Shares.of(iid(len(train), peers, seed))
            case "dirichlet":
                return Shares.of(dirichlet(train.targets.numpy(), peers, data.alpha, seed))
            case "classes":
                return Shares.of(by_classes(train.targets.numpy(), peers, data.classes, seed))
            case "quantity":
                return Shares.of(by_quantity(len(train), peers, data.alpha, seed))
            case "order":
                return Shares.of(np.array_split(np.arange(len(train)), peers))
            case "owners":
                if self.data.owners is None:
                    raise InvalidConfig(
                        f"data.partition is owners, and {data.task} does not say whose the examples are; take another "
                        "partition, or return Data(..., owners=...) from the task"
                    )
                return Shares.of(by_owner(self.data.owners, peers, seed))
            case _:  # "replacement": each peer draws `data.examples` examples with replacement.
                chosen = np.random.RandomState(seed).randint(len(train), size=(peers, data.examples))
                starts = np.arange(peers) * data.examples
                return Shares(chosen.ravel().astype(np.int64), starts, np.full(peers, data.examples))


def _shared_part(task: Task, algorithm: Algorithm) -> tuple[list[tuple[int, ...]], NDArray[np.int64] | None]:
    """Return the shapes of the tensors that peers share, and their positions in a vector; None if all are shared."""
    order = layout(make_model(task))
    if not isinstance(algorithm, PartialSharing):
        return list(order.shapes), None
    is_shared = [not algorithm.stays(name) for name in order.names]
    shapes = [shape for shape, shared in zip(order.shapes, is_shared, strict=True) if shared]
    if all(is_shared):
        return shapes, None
    sizes = [math.prod(shape) for shape in order.shapes]
    return shapes, np.flatnonzero(np.repeat(is_shared, sizes))


def _algorithm_of(scenario: Scenario) -> Algorithm:
    training = scenario.training
    if is_own(training.algorithm):
        algorithm: Algorithm = load_own(scenario, "training.algorithm", Algorithm)
        return algorithm
    return make_algorithm(training.algorithm, training.options, ChocoSgd(Identity(), scenario.compression.gamma))


def _compressor_of(scenario: Scenario, shapes: list[tuple[int, ...]]) -> Compressor:
    terms = scenario.compression
    if is_own(terms.name):
        return OwnCompressor(load_own(scenario, "compression.name", Compressor, {"shapes": tuple(shapes)}))
    return compressor(terms.name, shapes, **terms.model_dump(exclude={"name", "options"}))


def _rate_schedule(scenario: Scenario) -> RateSchedule:
    """Make the learning-rate schedule of a scenario."""
    training = scenario.training
    if is_own(training.schedule):
        own: RateSchedule = load_own(scenario, "training.schedule", RateSchedule)
        return own
    kind = RATES[training.schedule]
    return kind(**options_for(kind, training.schedule_options, "training.schedule_options", training.schedule))


class _LocalOptimizer(NamedTuple):
    """What makes the local steps: plain SGD with this learning rate, or the optimizer that the task provides."""

    rate: float
    is_from_task: bool


def _local_optimizer(scenario: Scenario, task: Task, algorithm: Algorithm, schedule: RateSchedule) -> _LocalOptimizer:
    """Choose between plain SGD and the task's optimizer.

    Raises:
        InvalidConfig: the algorithm or the schedule needs plain SGD, and no learning rate is known for that.
    """
    if scenario.training.learning_rate:
        return _LocalOptimizer(scenario.training.learning_rate, is_from_task=False)
    has_schedule = not isinstance(schedule, Constant)
    needs_plain_sgd = algorithm.plain or has_schedule
    # A built-in task may state a rate that suits it if plain SGD replaces its optimizer.
    if needs_plain_sgd and (suggested_rate := getattr(task, "plain_rate", None)):
        return _LocalOptimizer(suggested_rate, is_from_task=False)
    optimizer = _optimizer_of_task(task, algorithm)
    if optimizer.is_from_task and has_schedule:
        raise InvalidConfig("training.schedule changes the rate of plain SGD; set training.learning_rate")
    return optimizer


def _optimizer_of_task(task: Task, algorithm: Algorithm) -> _LocalOptimizer:
    """Inspect the task's optimizer. If it is nothing but plain SGD, the simulator makes the steps at its rate.

    Raises:
        InvalidConfig: it is not plain SGD, and the algorithm needs that.
    """
    if isinstance(task, LoopTask):  # The task's training loop does not show its optimizer.
        return _LocalOptimizer(math.nan, is_from_task=True)
    model = make_model(task)
    with blame(task, "optimizer"):
        optimizer = copy_of(task).optimizer([parameter for parameter in model.parameters() if parameter.requires_grad])
    try:
        sgd_rate = learning_rate(task)
    except InvalidConfig:  # The optimizer is not plain SGD.
        if algorithm.plain:
            raise
        rates = {float(group["lr"]) for group in optimizer.param_groups}
        return _LocalOptimizer(rates.pop() if len(rates) == 1 else math.nan, is_from_task=True)
    # Even plain SGD must run as the task made it if it has hooks or a scheduler, or leaves out some parameters.
    return _LocalOptimizer(sgd_rate, is_from_task=is_steered(optimizer, model))


def _steps(scenario: Scenario, examples: int) -> int:
    """Return the number of local steps that every peer makes in a round."""
    terms = scenario.training
    data = scenario.data
    steps = terms.local_steps
    if terms.epochs:
        share = data.examples if data.partition == "replacement" else examples / scenario.peers
        steps = max(1, math.ceil(terms.epochs * share / terms.batch_size))
    if terms.window:  # A round has only this many seconds for training.
        steps = min(steps, math.ceil(terms.window / scenario.cost.step_seconds))
    return steps
