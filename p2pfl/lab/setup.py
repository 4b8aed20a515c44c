"""Prepares a scenario: loads its task and data, and makes its algorithm and topology. Checks that they fit together.

`is_own` and `load_own` are about a user's class, which a scenario names as FILE.py:CLASS. A `LoopTask` is a task with
its own training loop: it reads each peer's data itself, and only the engine simnet can run it.
"""

import dataclasses
import math
from collections.abc import Mapping
from pathlib import Path

import networkx as nx
import numpy as np
import torch
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.options import options_for
from p2pfl.gossip.theory.graphs import parse
from p2pfl.lab.attacks import poisoned
from p2pfl.lab.dense.kernels.optimizers import is_steered
from p2pfl.lab.dense.plugin_checks import called
from p2pfl.lab.dense.sampling import Shares, derived
from p2pfl.lab.dense.suitability import verify_suits
from p2pfl.lab.exchange.exchanges import EachSeed
from p2pfl.lab.settings.contracts import Partition, Topology
from p2pfl.lab.settings.matrix_file import MATRIX, read_matrices
from p2pfl.lab.settings.noise import with_noise
from p2pfl.lab.settings.own_table import TARGET, table_of
from p2pfl.lab.settings.plugins import OwnCompressor, attack_of, load_own, schedule_of, shares_of
from p2pfl.lab.settings.rates import RATES, Constant, RateSchedule
from p2pfl.lab.settings.scenario import Averaging, Scenario
from p2pfl.lab.theory.catalog import schedule as make_schedule
from p2pfl.lab.theory.compress import Compressor, Identity, compressor
from p2pfl.lab.theory.schedule import Schedule
from p2pfl.learning.algorithms import Algorithm, ChocoSgd, PartialSharing
from p2pfl.learning.algorithms.factory import make_algorithm
from p2pfl.learning.constants import float_buffers, hold
from p2pfl.learning.evaluation import score
from p2pfl.learning.loading.built_in import BUILT_IN
from p2pfl.learning.loading.class_files import is_own
from p2pfl.learning.loading.task_loader import copy_of, evaluate_in_batches, with_learning_rate
from p2pfl.learning.partition import by_classes, by_owner, by_quantity, dirichlet, iid
from p2pfl.learning.task import Data, Examples, LoopTask, Task, blame, load_task, make_model, read_data
from p2pfl.learning.trainers.loop_steps import refusal
from p2pfl.learning.trainers.make_trainer import learning_rate
from p2pfl.learning.trainers.trainer import Trainer
from p2pfl.learning.trainers.trial import constant_buffers, verify_copies
from p2pfl.learning.vector import layout, untrained
from p2pfl.node.disk.store import read_text


class Setup:
    """What all seeds of a scenario have in common.

    Attributes:
        task: the task.
        data: the data of all peers together.
        pool: the examples that peers train on: the training data, followed by what attackers made of their part.
        lr: the learning rate; nan if the task's optimizer has more than one.
        own: whether the task's own optimizer makes the local steps, because it is not plain SGD and the scenario sets
            no learning rate.
        steps: the number of local steps that every peer makes in a round.
        metric: the metric by which runs are compared: the task's first one.
        algorithm: the training algorithm.
        shared: the positions in a vector that are shared, int64 [m]; None: all of them.
        compress: the compressor of what is shared.
        attackers: the number of attackers. These are the last peers.
        attack: the attack; None if nobody attacks.
        strength: the strength of the attack; nan if it has none.

    Raises:
        InvalidConfig: the scenario cannot be run.
    """

    def __init__(self, scenario: Scenario) -> None:
        self._scenario = scenario
        self.task, self.data = _task_and_data(scenario)
        training = scenario.training
        algorithm = _algorithm_of(scenario)
        shared_shapes, self.shared = _shared_part(self.task, algorithm)
        self.compress = _compressor_of(scenario, shared_shapes)
        if isinstance(algorithm, ChocoSgd):  # It compresses by itself; for the others, the exchange does.
            algorithm = dataclasses.replace(algorithm, compress=EachSeed(self.compress, scenario.seeds))
        self._schedule = _rate_schedule(scenario)
        sgd_rate = training.learning_rate or _plain_rate(self.task, algorithm, self._schedule)
        if sgd_rate:  # Plain SGD replaces the task's optimizer.
            self.lr = sgd_rate
            self.own = False
        else:
            self.lr, self.own = _optimizer_rate(algorithm, self.task)
        if self.own and not isinstance(self._schedule, Constant):
            raise InvalidConfig("training.schedule changes the rate of plain SGD; set training.learning_rate")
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
        self.metric = next((name for name in _metric_names(self.task, self.data) if name != "loss"), "loss")

    def verify_stackable(self) -> None:
        """Check that stacked peers train the task as real ones do; see `verify_suits`."""
        task = self.task if self.own else with_learning_rate(self.task, self.lr)
        verify_suits(task, self.data, own_optimizer=self.own)

    def data_of_peers(self, seed: int) -> list[Data]:
        """Return the data of each peer. A task with its own loop takes its share itself, as in a demo."""
        if isinstance(self.task, LoopTask):
            return [_loop_data(self._scenario, self.task, number, seed) for number in range(self._scenario.peers)]
        shares = self.shares(seed)
        parts = [shares.order[start : start + count] for start, count in zip(shares.starts, shares.counts, strict=True)]
        return [Data(self.pool.subset(torch.from_numpy(part)), self.data.test) for part in parts]

    def rate(self, round: int) -> float:
        """Return the learning rate of a round; nan if the task's optimizer has more than one."""
        with called(self._schedule, "factor"):
            factor = self._schedule.factor(round, self._scenario.training.rounds)
        if not isinstance(factor, int | float) or not 0 <= factor < math.inf:
            name = type(self._schedule).__name__
            raise InvalidConfig(f"{name}.factor returned {factor!r} for round {round}; return a number of 0 or more")
        return self.lr * factor

    def schedule(self, seed: int) -> Schedule:
        """Draw the topology.

        Raises:
            InvalidConfig: the topology does not work with this number of peers, or with the algorithm.
        """
        terms = self._scenario.averaging
        algorithm = self.algorithm
        drawn = topology_of(self._scenario, seed)
        if not algorithm.accepts(drawn.kind):
            raise InvalidConfig(
                f"{algorithm.name} needs mixing whose {_SUMS[algorithm.needs]} sum to 1, and {terms.topology} has "
                f"{_SUMS[drawn.kind]} that do; take another algorithm or topology"
            )
        if algorithm.static and (drawn.period != 1 or terms.global_every):
            changing = "averaging.global_every changes it" if terms.global_every else f"{terms.topology} changes"
            raise InvalidConfig(f"{algorithm.name} is for one matrix in all rounds, and {changing}")
        return drawn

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
        dealt = self._divide(seed)
        if self.attack is None or not self.attack.poisons:
            return dealt
        order = dealt.order.copy()
        starts = dealt.starts
        first = len(self.pool)
        added = []
        for peer in range(len(dealt) - self.attackers, len(dealt)):
            part = slice(starts[peer], starts[peer] + dealt.counts[peer])
            added.append(poisoned(self.attack, self.data.train, order[part], derived(seed, "poison", peer)))
            # The attacker's share now points to its poisoned examples, at the end of the pool.
            order[part] = first + np.arange(dealt.counts[peer])
            first += int(dealt.counts[peer])
        everything = [self.pool, *added]
        self.pool = Examples(
            torch.cat([each.inputs for each in everything]), torch.cat([each.targets for each in everything])
        )
        return Shares(order, starts, dealt.counts)

    def _divide(self, seed: int) -> Shares:
        data = self._scenario.data
        peers = self._scenario.peers
        train = self.data.train
        drawn = derived(seed, "partition") % 2**32
        if is_own(data.partition):
            return shares_of(load_own(self._scenario, "data.partition", Partition), self.data, peers, drawn)
        if data.partition in ("dirichlet", "classes") and getattr(train.targets, "ndim", 0) != 1:
            raise InvalidConfig(
                f'data.partition is {data.partition}, and {data.task} has no classes; take "order" or "iid"'
            )
        match data.partition:
            case "iid":
                return Shares.of(iid(len(train), peers, drawn))
            case "dirichlet":
                return Shares.of(dirichlet(train.targets.numpy(), peers, data.alpha, drawn))
            case "classes":
                return Shares.of(by_classes(train.targets.numpy(), peers, data.classes, drawn))
            case "quantity":
                return Shares.of(by_quantity(len(train), peers, data.alpha, drawn))
            case "order":
                return Shares.of(np.array_split(np.arange(len(train)), peers))
            case "owners":
                if self.data.owners is None:
                    raise InvalidConfig(
                        f"data.partition is owners, and {data.task} does not say whose the examples are; take another "
                        "partition, or return Data(..., owners=...) from the task"
                    )
                return Shares.of(by_owner(self.data.owners, peers, drawn))
            case _:  # replacement
                chosen = np.random.RandomState(drawn).randint(len(train), size=(peers, data.examples))
                starts = np.arange(peers) * data.examples
                return Shares(chosen.ravel().astype(np.int64), starts, np.full(peers, data.examples))


def topology_of(scenario: Scenario, seed: int) -> Schedule:
    """Draw the topology of a scenario.

    Raises:
        InvalidConfig: it does not exist for this number of peers or with these options.
    """
    terms = scenario.averaging
    peers = scenario.peers
    if is_own(terms.topology):
        return schedule_of(load_own(scenario, "averaging.topology", Topology), peers, seed)
    if terms.topology == MATRIX:
        return schedule_of(read_matrices(_file_of(terms)), peers, seed)
    return make_schedule(terms.topology, peers, seed, **_options(terms, peers))


_SUMS = {"doubly": "rows and columns", "row": "rows", "column": "columns"}


def _task_and_data(scenario: Scenario) -> tuple[Task, Data]:
    """Load a scenario's task, read its data, and check that both can be simulated."""
    settings = scenario.data.settings
    table = table_of(settings) if scenario.data.task == "tabular" else None
    task = load_task(scenario.data.task, Path(), table=table).task
    if table is not None:  # The target is in the table's terms now, and is no setting for reading.
        settings = {key: value for key, value in settings.items() if key != TARGET}
    _verify_simulable(scenario, task)
    evaluate_in_batches(task, scenario.training.batch_size)
    # A task with its own loop reads only one peer's data at a time. The first peer's stands for all.
    data = _loop_data(scenario, task, 0, scenario.seeds[0]) if isinstance(task, LoopTask) else _read(task, settings)
    if scenario.data.task not in BUILT_IN:
        _hold_constants(task, data)
        verify_copies(task, data)
    if scenario.attackers.among(scenario.peers) and not data.train.is_plain and _poisons_data(scenario):
        raise InvalidConfig("attackers poison only examples that are two tensors; take an attack on the updates")
    return task, data


def _loop_data(scenario: Scenario, task: Task, peer: int, seed: int) -> Data:
    """Let a task with its own loop read the data of one peer."""
    terms = scenario.data
    share = {"partition": terms.partition, "alpha": terms.alpha, "seed": seed, "peers": scenario.peers, "index": peer}
    return _read(task, {**terms.settings, **share})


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


def _hold_constants(task: Task, data: Data) -> None:
    """Leave out of vectors what training does not change. All seeds then have the same frozen parameters."""
    model = untrained(task, 0)
    hold(task, model, constant_buffers(task, data) if float_buffers(model) else ())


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


def _verify_simulable(scenario: Scenario, task: Task) -> None:
    """Refuse what a simulation would otherwise leave out without a word."""
    if type(task).for_member is not Task.for_member:
        raise InvalidConfig(
            f"{type(task).__name__}.for_member gives members different models, and simulated peers all have one; "
            "try it with p2pfl demo"
        )
    if not isinstance(task, LoopTask):
        return
    training = scenario.training
    if scenario.engine == "dense" or training.algorithm == "ad-psgd":
        raise refusal(task, 'the engine "dense" and ad-psgd make all steps themselves', 'use the engine "simnet"')
    for key in ("learning_rate", "epochs", "window"):
        if getattr(training, key):
            raise refusal(task, f"training.{key} cannot steer it", "remove that setting")


def _poisons_data(scenario: Scenario) -> bool:
    attack = attack_of(scenario)
    return attack is not None and attack.poisons


def _read(task: Task, settings: Mapping[str, object]) -> Data:
    """Read a task's data. In errors, name the table that has these settings in a scenario, not that of a peer.toml."""
    try:
        return read_data(task, settings)
    except InvalidConfig as error:
        error.rename("[data]", "[data.settings]")
        raise


def _options(terms: Averaging, peers: int) -> dict[str, object]:
    """Return the options with which a topology is made."""
    options = dict(terms.options)
    if terms.topology == "groups":
        options.setdefault("size", min(terms.group_size, peers))
    if terms.topology == "stars":
        options.setdefault("colluders", terms.colluders)
    if terms.topology == "graph":
        options["graph"] = _graph(_file_of(terms))
        del options["file"]
    return options


def _file_of(terms: Averaging) -> Path:
    """Return the file that a topology is read from."""
    file = terms.options.get("file")
    if not isinstance(file, str):
        has = "the numbers of the mixing matrix" if terms.topology == MATRIX else "GraphML or a list of links"
        raise InvalidConfig(f"averaging.options: the topology {terms.topology} needs file, with {has}")
    return Path(file)


def _graph(path: Path) -> nx.Graph | nx.DiGraph:
    """Read the file of a graph. The schedule checks later that there are as many nodes as peers."""
    text = read_text(path, "a graph")
    try:
        graph, _ = parse(text, graphml=path.suffix.lower() == ".graphml", max_nodes=None, directed=True)
    except InvalidConfig as error:
        raise InvalidConfig(f"{path}: {error}") from error
    return graph


def _rate_schedule(scenario: Scenario) -> RateSchedule:
    """Make the learning-rate schedule of a scenario."""
    training = scenario.training
    if is_own(training.schedule):
        own: RateSchedule = load_own(scenario, "training.schedule", RateSchedule)
        return own
    kind = RATES[training.schedule]
    return kind(**options_for(kind, training.schedule_options, "training.schedule_options", training.schedule))


def _plain_rate(task: Task, algorithm: Algorithm, schedule: object) -> float:
    """Return a built-in task's rate of plain SGD, if the algorithm or the schedule needs that; else 0."""
    needs_plain_sgd = algorithm.plain or not isinstance(schedule, Constant)
    return getattr(task, "plain_rate", 0.0) if needs_plain_sgd else 0.0


def _optimizer_rate(algorithm: Algorithm, task: Task) -> tuple[float, bool]:
    """Return the learning rate of the task's optimizer, and whether that optimizer is another than plain SGD.

    Raises:
        InvalidConfig: it is another, and the algorithm needs the learning rate of plain SGD.
    """
    if isinstance(task, LoopTask):
        return math.nan, True
    model = make_model(task)
    with blame(task, "optimizer"):
        optimizer = copy_of(task).optimizer([parameter for parameter in model.parameters() if parameter.requires_grad])
    try:
        return learning_rate(task), is_steered(optimizer, model)
    except InvalidConfig:  # The optimizer is not plain SGD.
        if algorithm.plain:
            raise
    rates = {float(group["lr"]) for group in optimizer.param_groups}
    return (rates.pop() if len(rates) == 1 else math.nan), True


def _steps(scenario: Scenario, examples: int) -> int:
    """Return the number of local steps that every peer makes in a round."""
    terms = scenario.training
    data = scenario.data
    steps = terms.local_steps
    if terms.epochs:
        share = data.examples if data.partition == "replacement" else examples / scenario.peers
        steps = max(1, math.ceil(terms.epochs * share / terms.batch_size))
    if terms.window:
        steps = min(steps, math.ceil(terms.window / scenario.cost.step_seconds))
    return steps


def _metric_names(task: Task, data: Data) -> list[str]:
    """Return the names of the task's metrics."""
    if isinstance(task, LoopTask):
        meter = Trainer(task, data, local_steps=1, batch_size=task.evaluation_batch or 1, clip_norm=0.0, seed=0)
        names = list(meter.evaluate(meter.start()))
        if "loss" not in names:
            raise InvalidConfig(f"{type(task).__name__}.evaluate returned no `loss`, which simulations need; add it")
        return names
    with blame(task, "metrics"):
        return list(score(copy_of(task), make_model(task), data.test))
