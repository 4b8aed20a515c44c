"""Simulates decentralized training in one process, for up to thousands of peers at once.

An `Experiment` has the settings, and `Engine` runs it round by round. In `Engine.step`,

1. the `Algorithm` trains all peers locally, through `RoundLocal`, and returns the vectors to average as a `Request`;
2. the `Exchange` averages these vectors between peers;
3. the algorithm applies the averages to its state. In some rounds the models are then evaluated.

There are n peers, each with a model of P values. All models are stored together in one one-dimensional tensor, a *flat*
tensor, whose layout a `Space` knows. A `Kernel` makes SGD steps for all peers at once, on minibatches of B examples.
Its implementations differ in speed and in the models that they support, and are called *tiers*.

To save time, one engine can run several *variants* of an experiment, such as seeds. With 3 variants of 10 peers, n is
30, and peers 10 to 19 are the second variant. Each variant is evaluated in two ways: by the mean model of its first
`judged` peers, which leaves out attackers, and by the individual models of `sampled` of these, drawn at random.

Equal experiments give equal results, bit for bit, on the same machine with the same number of threads. This also holds
for a run that is resumed from a state.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Protocol

import torch
from torch import Tensor

from p2pfl.core.errors import InvalidConfig
from p2pfl.lab.dense.evaluation import Evaluation, Evaluator
from p2pfl.lab.dense.kernels import OWN, Kernel, OwnOptimizer, Pulls, kernel_for
from p2pfl.lab.dense.mix import Mixer, Rows
from p2pfl.lab.dense.plugin_checks import called, verify_matrix, verify_numbers, verify_request, verify_state
from p2pfl.lab.dense.sampling import Sampler, derived
from p2pfl.lab.dense.threads import one_thread_each
from p2pfl.learning.algorithms.engine import LocalWork, Request, Steps
from p2pfl.learning.seeding import seeded
from p2pfl.learning.space import CPU, Space
from p2pfl.learning.task import Examples, Task
from p2pfl.learning.vector import initial

State = dict[str, Tensor]
"""The tensors kept between rounds, by name: flat tensors, or one number for each peer, [n]. "x" holds the models."""

MAX_CACHED = 64
"""Schedules with a longer period do not cache their mixing matrices. A guess, above log2 of any number of peers."""


class Algorithm(Protocol):
    """A decentralized training algorithm; see `p2pfl.learning.algorithms`."""

    def init(self, x: Tensor, space: Space) -> State:
        """Return the state before the first round."""

    def propose(self, state: State, local: LocalWork, space: Space) -> tuple[State, Request]:
        """Do a round's local work. Return the new state, and the vectors to average.

        Only `local.steps` may overwrite tensors of `state`.
        """

    def apply(self, state: State, reply: Request, local: LocalWork, space: Space) -> State:
        """Return the state after the round, given the averages."""


class Schedule(Protocol):
    """The mixing matrix of each round; see `p2pfl.lab.theory.schedule`."""

    @property
    def period(self) -> int | None:
        """The number of rounds after which the matrices repeat; None if they do not."""

    def at(self, round: int) -> Rows:
        """Return the matrix of a round."""


class Exchange(Protocol):
    """How peers average the vectors of a round, possibly with compression, attackers and robust rules."""

    def __call__(self, round: int, request: Request, space: Space, spare: list[Tensor]) -> Request:
        """Return the result of each peer, in the shapes of the request.

        `spare` has flat tensors that may be overwritten with results. Allocating hundreds of megabytes instead takes a
        fifth of a round, because the system clears new memory page by page.
        """


class Mixing:
    """The plain exchange: the round's matrix mixes every vector and scalar.

    Args:
        schedule: the matrices, such as `p2pfl.lab.schedule("ring", peers, seed)`.
    """

    def __init__(self, schedule: Schedule) -> None:
        self._schedule = schedule
        self._mixers: dict[int, Mixer] = {}

    def __call__(self, round: int, request: Request, space: Space, spare: list[Tensor]) -> Request:
        """Exchange as `Exchange` says.

        Raises:
            InvalidConfig: neither the rows nor the columns of the matrix sum to 1.
        """
        mixer = self._mixer(round, space)
        return replace(
            request,
            vectors=tuple(mixer.mix(vector, space, spare.pop() if spare else None) for vector in request.vectors),
            scalars=tuple(mixer.mix_scalars(scalar) for scalar in request.scalars),
        )

    def _mixer(self, round: int, space: Space) -> Mixer:
        period = self._schedule.period
        if period is None or period > MAX_CACHED:
            return self._new_mixer(round, space)
        if round % period not in self._mixers:
            self._mixers[round % period] = self._new_mixer(round, space)
        return self._mixers[round % period]

    def _new_mixer(self, round: int, space: Space) -> Mixer:
        matrix = self._schedule.at(round)
        verify_matrix(matrix, space.n)
        return Mixer(matrix, space.device, space.dtype)


@dataclass(frozen=True)
class Experiment:
    """The task, data, algorithm and settings of a run.

    Attributes:
        task: the model, its loss and its metrics.
        pool: the training examples of all peers. If inputs are floats, models have their dtype; else float32.
        test: the examples on which models are evaluated.
        sampler: draws the minibatches.
        exchange: how peers average their vectors, such as `Mixing(schedule)`.
        algorithm: what peers do in a round.
        initial: the models before the first round, [n, P], or one model for all peers, [P]. None: the task's own model,
            drawn from `seed`.
        peers: n, the number of peers in all variants together.
        local_steps: the number of steps that `LocalWork.steps` makes.
        lr: returns the learning rate of a round.
        rounds: the number of rounds.
        seed: of the random numbers that models draw, such as for dropout, and of the choice of peers to evaluate.
        seeds: one for each variant, in place of `seed` for the random numbers of its models. Default: none.
        evaluated: returns whether models are evaluated at the end of a round. Rounds count from 0.
        sampled: how many peers' models are evaluated in each variant. They are the same in all rounds.
        variants: how many seeds or settings run side by side. Each has an equal number of consecutive peers, which
            exchange nothing with the others, and its own evaluation.
        judged: how many peers of each variant are evaluated; 0 for all. Attackers come last, and are left out.
        working: returns which peers take part in a round, bool [n]. The others keep their state. None: all take part.
        own: the task's own optimizer, in place of SGD. It counts the steps of several peers together, so all peers must
            take part in all rounds. The algorithm must not use momentum.
        tier: the implementation of local training; None for the fastest one that supports the task.
        device: where everything is computed.
    """

    task: Task
    pool: Examples
    test: Examples
    sampler: Sampler
    exchange: Exchange
    algorithm: Algorithm
    initial: Tensor | None
    peers: int
    local_steps: int
    lr: Callable[[int], float]
    rounds: int
    seed: int = 0
    evaluated: Callable[[int], bool] = lambda _: True
    sampled: int = 0
    variants: int = 1
    judged: int = 0
    working: Callable[[int], Tensor] | None = None
    own: OwnOptimizer | None = None
    tier: str | None = None
    device: torch.device = CPU
    seeds: tuple[int, ...] = ()


@dataclass(frozen=True)
class RoundMetrics:
    """The losses and evaluations of one round.

    Attributes:
        round: the round's number, from 0.
        loss: the mean minibatch loss of each peer, [n]; nan for peers that did not train.
        evaluations: one for each variant; empty if the round was not evaluated.
    """

    round: int
    loss: Tensor
    evaluations: tuple[Evaluation, ...]


class Engine:
    """Runs an experiment round by round.

    Attributes:
        space: the layout of the flat tensors.
        tier: the implementation of local training.
        state: the tensors kept between rounds. Later rounds overwrite them. `save` returns copies, from which an engine
            of the same tier can resume in `round`.
        round: the number of the next round.
        parts: the evaluated peers of each variant, whose mean model and distances to it are measured.
        sample: the peers in each variant whose own models are evaluated, int64 [m].

    Raises:
        InvalidConfig: the experiment's settings contradict each other.
    """

    def __init__(self, experiment: Experiment, state: State | None = None, round: int = 0) -> None:
        self._experiment = experiment
        device = experiment.device
        pool, test = _moved(experiment.pool, device), _moved(experiment.test, device)
        self._kernel = kernel_for(experiment.task, pool, experiment.tier)
        self.tier = self._kernel.tier
        dtype = pool.inputs.dtype if pool.inputs.is_floating_point() else torch.float32
        self.space = Space(experiment.peers, self._kernel.blocks, dtype, device)
        _verify(experiment, self.space)
        self._evaluator = Evaluator(experiment.task, self._kernel.blocks, test)
        per_variant = experiment.peers // experiment.variants
        judged = experiment.judged or per_variant
        self.parts = [slice(first, first + judged) for first in range(0, experiment.peers, per_variant)]
        self.sample = _sample(judged, experiment.sampled, experiment.seed)
        self.round = round
        self._spare: list[Tensor] = []
        """Tensors of the last round that the next exchange may overwrite; see `Exchange`."""
        self.state = self._first_state() if state is None else self._restored(state)
        self._first_round = round

    def _first_state(self) -> State:
        experiment = self._experiment
        models = experiment.initial
        if models is None:
            models = torch.from_numpy(initial(experiment.task, experiment.seed))
        models = models.to(self.space.device, self.space.dtype)
        # The algorithm may be a user's class. `called` names it in errors, and `verify_state` checks its result.
        with called(experiment.algorithm, "init"):
            state = experiment.algorithm.init(self.space.from_rows(models), self.space)
        verify_state(experiment.algorithm, "init", state, self.space)
        return state

    def _restored(self, saved: State) -> State:
        """Return the algorithm's state from what `save` returned, and restore the task's optimizer if it has one.

        The names of the optimizer's tensors begin with the prefix `OWN`.
        """
        optimizer = self._experiment.own
        if optimizer is None:
            return saved
        optimizer.restore({name: tensor for name, tensor in saved.items() if name.startswith(OWN)})
        return {name: tensor for name, tensor in saved.items() if not name.startswith(OWN)}

    def step(self) -> RoundMetrics:
        """Run the next round."""
        experiment = self._experiment
        space = self.space
        number = self.round
        working = None if experiment.working is None else experiment.working(number).to(space.device)
        local = RoundLocal(self._kernel, space, experiment, number, overwrite=working is None)
        before = self.state
        with seeded(derived(experiment.seed, "torch", number), space.device):
            after, request = self._train_and_average(local)
        self.state = after if working is None else _only_for_working(before, after, working, space)
        self._spare = _spare_tensors(request, self.state, space)
        self.round += 1
        evaluations = self.evaluate() if experiment.evaluated(number) else ()
        return RoundMetrics(number, local.loss(working), evaluations)

    def _train_and_average(self, local: "RoundLocal") -> tuple[State, Request]:
        """Run the round for all peers. Return the new state, and the vectors that went into the exchange."""
        algorithm = self._experiment.algorithm
        space = self.space
        with called(algorithm, "propose"):
            state, request = algorithm.propose(self.state, local, space)
        verify_request(algorithm, request, space)
        averages = self._experiment.exchange(self.round, request, space, self._spare)
        with called(algorithm, "apply"):
            state = algorithm.apply(state, averages, local, space)
        verify_state(algorithm, "apply", state, space)
        if self.round == self._first_round:
            verify_numbers(algorithm, averages, state)
        return state, request

    def save(self) -> State:
        """Return copies of all tensors that the next rounds depend on, those of the task's own optimizer included."""
        saved = {name: tensor.clone() for name, tensor in self.state.items()}
        optimizer = self._experiment.own
        return saved if optimizer is None else saved | optimizer.state()

    def evaluate(self) -> tuple[Evaluation, ...]:
        """Evaluate the current models of each variant."""
        models = self.state["x"]
        evaluations = []
        # These are many small operations. On a busy machine, several threads take 4 times as long as one.
        with one_thread_each():
            for judged_peers in self.parts:
                sampled_peers = (self.sample + judged_peers.start).to(self.space.device)
                evaluations.append(self._evaluator.measure(self.space, models, judged_peers, sampled_peers))
        return tuple(evaluations)


def run(experiment: Experiment) -> Iterator[RoundMetrics]:
    """Run an experiment, and yield the metrics of each round.

    Raises:
        InvalidConfig: the experiment's settings contradict each other.
    """
    engine = Engine(experiment)
    while engine.round < experiment.rounds:
        yield engine.step()


class RoundLocal:
    """The local training of all peers in one round, as the algorithm gets it. It implements `LocalWork`.

    It draws new minibatches for each step, has the kernel compute on them, and adds up the losses. With `overwrite`,
    steps may change the state's tensors in place. That is off if some peers skip the round and need their old state.
    """

    def __init__(self, kernel: Kernel, space: Space, experiment: Experiment, round: int, *, overwrite: bool) -> None:
        self._lr = experiment.lr(round)
        self.count = experiment.local_steps
        self._kernel = kernel
        self._space = space
        self._sampler = experiment.sampler
        self._round = round
        self._overwrite = overwrite
        self._own_optimizer = experiment.own
        self._seeds = experiment.seeds
        self._last_batches: Tensor | None = None
        """The minibatches of the last call of `gradient`, int64 [n, B]."""
        self._step = 0
        self._losses = torch.zeros(space.n, dtype=space.dtype, device=space.device)

    @property
    def lr(self) -> float:
        """The learning rate of this round.

        Raises:
            InvalidConfig: the task's own optimizer makes the steps, so that there is no common learning rate.
        """
        if self._own_optimizer is not None:
            raise InvalidConfig(
                "the algorithm uses the learning rate, and the task's optimizer is not plain SGD; set "
                "training.learning_rate"
            )
        return self._lr

    def gradient(self, x: Tensor, *, again: bool = False) -> Tensor:
        """Return each peer's gradient at the models `x`, on its next minibatch; with `again`, on its last one."""
        if again and self._last_batches is not None:
            result, _ = self._kernel.gradient(self._space, x, self._last_batches)
            return result
        self._last_batches = self._draw(1)[:, 0]
        result, losses = self._kernel.gradient(self._space, x, self._last_batches)
        self._losses += losses
        return result

    def steps(
        self, x: Tensor, *, correction: Tensor | None = None, prox: float = 0.0, anchor: Tensor | None = None,
        momentum: Tensor | None = None, beta: float = 0.0, nesterov: bool = False, out: Tensor | None = None,
    ) -> Steps:  # fmt: skip
        """Make `count` SGD steps from the models `x`. `LocalWork.steps` explains the terms that change a step."""
        target = out if self._overwrite else None
        if momentum is not None and not self._overwrite:
            momentum = momentum.clone()
        pulls = Pulls(correction, prox, anchor, momentum, beta, nesterov, self._own_optimizer)
        steps = self._kernel.steps(self._space, x, self._draw(self.count), self._lr, pulls, target)
        self._losses += steps.loss * self.count
        return steps

    def loss(self, working: Tensor | None) -> Tensor:
        """Return the mean loss of each peer, [n]; nan for peers that do not take part."""
        mean = self._losses / self._step if self._step else torch.full_like(self._losses, torch.nan)
        return mean if working is None else torch.where(working, mean, torch.nan)

    def _draw(self, steps: int) -> Tensor:
        """Return the minibatches of the next steps, int64 [n, steps, B], and give the kernel their seeds."""
        chosen = self._sampler.draw(self._round, self._step, steps).to(self._space.device)
        if self._kernel.draws:  # The model draws random numbers, as for dropout. Each variant has a seed for them.
            self._kernel.seeds = [derived(seed, "torch", self._round, self._step) for seed in self._seeds]
        self._step += steps
        return chosen


def _spare_tensors(request: Request, state: State, space: Space) -> list[Tensor]:
    """Return the flat tensors of a request that are not part of the new state, and so may be overwritten."""
    used = {tensor.untyped_storage().data_ptr() for tensor in state.values()}
    unused = {}
    for vector in request.vectors:
        address = vector.untyped_storage().data_ptr()
        is_flat = vector.numel() == space.n * space.stored and vector.dtype == space.dtype
        if is_flat and address not in used:
            unused[address] = vector
    return list(unused.values())


def _only_for_working(before: State, after: State, working: Tensor, space: Space) -> State:
    """Return the state after the round for the peers that took part, and before it for all others."""
    merged = {}
    for name, tensor in after.items():
        if tensor.shape == working.shape:  # one number for each peer
            merged[name] = torch.where(working, tensor, before[name])
        else:
            merged[name] = space.where(working, tensor, before[name])
    return merged


def _moved(examples: Examples, device: torch.device) -> Examples:
    return Examples(examples.inputs.to(device), examples.targets.to(device))


def _sample(peers: int, count: int, seed: int) -> Tensor:
    generator = torch.Generator().manual_seed(derived(seed, "evaluated peers"))
    return torch.randperm(peers, generator=generator)[:count].sort().values


def _verify(experiment: Experiment, space: Space) -> None:
    if experiment.peers < 1 or experiment.variants < 1 or experiment.peers % experiment.variants:
        raise InvalidConfig(f"{experiment.peers} peers cannot be divided into {experiment.variants} equal variants")
    shape = [] if experiment.initial is None else list(experiment.initial.shape)
    if experiment.initial is not None and shape not in ([space.size], [space.n, space.size]):
        raise InvalidConfig(f"initial has the shape {shape}; it must be [{space.size}] or [{space.n}, {space.size}]")
    each = experiment.peers // experiment.variants
    if not 0 <= experiment.judged <= each:
        raise InvalidConfig(f"judged is {experiment.judged}; it must be from 0 to {each}, the peers of a variant")
    if experiment.own is not None and experiment.working is not None:
        raise InvalidConfig(
            "the task's own optimizer needs all peers in all rounds here; set training.learning_rate for plain SGD, or "
            'use the engine "simnet"'
        )
    if experiment.local_steps < 1:
        raise InvalidConfig(f"local_steps is {experiment.local_steps}; it must be at least 1")
