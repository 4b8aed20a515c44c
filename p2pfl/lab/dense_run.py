"""Runs a scenario on the dense engine, which computes all peers at once as stacked tensors (`dense/engine.py`).

All seeds run side by side in one computation: the n peers of each seed follow those of the seed before, and exchange
nothing with them. The engine calls them *variants*. The results of a seed do not depend on the others.

`DenseRun` turns the scenario into the engine's `Experiment`, runs the rounds, and records them. Each seed has a
*curve*, a table with a row of measurements for each round. The *exchange* is the step in which peers average, and a
*schedule* gives each round's mixing matrix, the weights of that averaging. P is the number of a model's parameters.

The engine numbers rounds from 0. A curve counts finished rounds, so the engine's `round` is `round + 1` in a curve.
"""

import math
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import numpy as np
import pandas as pd
import torch
from numpy.typing import NDArray

from p2pfl.lab.dense.engine import Engine, RoundMetrics
from p2pfl.lab.dense.evaluation import Evaluation
from p2pfl.lab.dense.experiment import Experiment
from p2pfl.lab.dense.kernels import OwnOptimizer
from p2pfl.lab.dense.sampling import derived, sampler_of
from p2pfl.lab.dense.threads import one_thread_each
from p2pfl.lab.dense.variants import Each
from p2pfl.lab.exchange.matrices import Relabeled
from p2pfl.lab.exchange.presence import Presence, Present
from p2pfl.lab.results.curves import Curve, StoppingRule, evaluated_rounds
from p2pfl.lab.results.measuring import backdoor_of
from p2pfl.lab.results.observing import Observe, Observer
from p2pfl.lab.results.runs import Run
from p2pfl.lab.results.summary import summarize
from p2pfl.lab.results.unfinished import Unfinished, packed, unpack
from p2pfl.lab.scenario_exchange import GROUPED, ScenarioExchange
from p2pfl.lab.settings.scenario import Scenario
from p2pfl.lab.setup import Setup
from p2pfl.learning.vector import initial

BEFORE_TRAINING = -1
"""The number of the round in the metrics of the initial models."""


class _Seed:
    """What belongs to one seed: who is present, the topology, the minibatches, and the curve so far."""

    def __init__(self, scenario: Scenario, seed: int, setup: Setup) -> None:
        faults = scenario.faults
        self.curve = Curve(seed, StoppingRule(scenario.stopping, setup.task.lower_is_better))
        self.presence = Presence(
            scenario.peers, seed, participation=scenario.participation, missed=faults.missed, leave=faults.leave,
            rejoin=faults.rejoin, parts=faults.parts, split=faults.split, heal=faults.heal,
        )  # fmt: skip
        self.schedule = _schedule_of(scenario, seed, setup, self.presence)
        self.sampler = sampler_of(setup.shares(seed), scenario.training.batch_size, derived(seed, "minibatches"))

    @property
    def has_ended(self) -> bool:
        """Whether this seed has ended early: by its stopping rule, or because its models diverged."""
        return bool(self.curve.outcome)

    def observer(self, observe: Observe | None, setup: Setup, device: torch.device) -> Observer:
        """Return what calls the user's function `observe` after each round of this seed."""
        return Observer(observe, self.curve.seed, setup, lambda: self.sampler, device)


def _schedule_of(scenario: Scenario, seed: int, setup: Setup, presence: Presence) -> Present:
    """Return a seed's mixing matrices: those of its topology, with attackers at their places, without absent peers."""
    terms = scenario.averaging
    topology = setup.schedule(derived(seed, "topology", terms.topology_seed) % 2**31)
    with_attackers = Relabeled(topology, setup.places(seed)) if setup.attackers else topology
    # Usually the rows of a matrix must still sum to 1 without the absent peers. Some setups need that of the columns.
    is_column_stochastic = topology.kind == "column" or setup.algorithm.needs == "column"
    return Present(with_attackers, presence, terms.topology in GROUPED, is_column_stochastic, terms.gossip_steps)


class DenseRun:
    """A run of a scenario on the dense engine. `finish` runs it.

    Args:
        scenario: the scenario.
        device: where to compute.
        state: what `state` returned for the same scenario, to go on from there.
        observe: is called for each seed after each round.

    Raises:
        InvalidConfig: the scenario cannot be run.
    """

    def __init__(
        self, scenario: Scenario, device: torch.device, state: Mapping[str, Any] | None = None,
        observe: Observe | None = None,
    ) -> None:  # fmt: skip
        self._scenario = scenario
        self._device = device
        setup = Setup(scenario)
        setup.verify_stackable()
        self._setup = setup
        self._honest = scenario.peers - setup.attackers
        """The number of honest peers in a seed. They come before the attackers."""
        self._seeds = [_Seed(scenario, seed, setup) for seed in scenario.seeds]

        start = torch.from_numpy(np.stack([initial(setup.task, seed) for seed in scenario.seeds]))
        builder = ScenarioExchange(scenario, setup, [seed.schedule for seed in self._seeds])
        self._exchange = builder.exchange(start.numpy())
        self._stateful_parts = builder.stateful_parts
        """The parts of the exchange that keep vectors between rounds, each in its list `kept`."""
        self._costs = [builder.bill(seed.schedule) for seed in self._seeds]
        """For each seed, the bytes and seconds that its rounds so far would have taken on a real network."""

        self._seconds = 0.0
        """The real time that the run had taken when its state was last written."""
        if state is None:
            self._engine = Engine(self._experiment(start))
        else:
            tensors = {name: tensor.to(device) for name, tensor in state["engine"].items()}
            self._engine = Engine(self._experiment(start), tensors, state["round"])
            self._restore(state)

        self._backdoor = backdoor_of(setup, self._engine.space.blocks, self._engine.space.device)
        """Measures how well the attackers have planted a backdoor in the models; None if they plant none."""
        self._observed = observe is not None
        self._observers = [seed.observer(observe, setup, device) for seed in self._seeds]

    def _experiment(self, start: torch.Tensor) -> Experiment:
        """Return what the engine runs, given the initial model of each seed, [seeds, P]."""
        scenario = self._scenario
        setup = self._setup
        evaluated = evaluated_rounds(scenario)
        presence = [seed.presence for seed in self._seeds]

        def working(round: int) -> torch.Tensor:
            """Return which peers of all seeds take part in a round."""
            return torch.from_numpy(np.concatenate([each.working(round) for each in presence]))

        return Experiment(
            task=setup.task,
            pool=setup.pool,
            test=setup.data.test,
            sampler=Each([seed.sampler for seed in self._seeds]),
            exchange=self._exchange,
            algorithm=setup.algorithm,
            initial=start.repeat_interleave(scenario.peers, dim=0) if len(start) > 1 else start[0],
            peers=scenario.peers * len(self._seeds),
            local_steps=setup.steps,
            lr=setup.rate,
            own=OwnOptimizer(setup.task) if setup.has_own_optimizer else None,
            rounds=scenario.training.rounds,
            seed=scenario.seeds[0],
            evaluated=lambda round: round + 1 in evaluated,
            sampled=min(scenario.evaluation.peers, self._honest),
            variants=len(self._seeds),
            judged=self._honest,
            working=None if all(each.complete for each in presence) else working,
            device=self._device,
            seeds=tuple(scenario.seeds),
        )

    def finish(
        self, watch: Callable[[int, int], None] | None, unfinished: Unfinished, stopped: Callable[[], bool]
    ) -> Run:
        """Run all rounds, or until every seed has ended early.

        Args:
            watch: is called after each round with its number and the number of all rounds.
            unfinished: where the state is written from time to time.
            stopped: is asked after each round whether to stop.

        Raises:
            KeyboardInterrupt: the run was stopped. Its state has been written.
            RoundFailed: too many values exceeded the range of masked sums, or the task failed.
        """
        began = time.perf_counter() - self._seconds
        rounds = self._scenario.training.rounds
        engine = self._engine
        is_resumed = bool(self._seeds[0].curve.rows)
        if not is_resumed:  # The curves begin with the initial models.
            no_losses = torch.full((engine.space.n,), math.nan)
            self._record(RoundMetrics(BEFORE_TRAINING, no_losses, engine.evaluate()))
        while engine.round < rounds and not all(seed.has_ended for seed in self._seeds):
            self._record(engine.step())
            if watch is not None:
                watch(engine.round, rounds)
            if (stop := stopped()) or unfinished.due():
                self._seconds = time.perf_counter() - began
                unfinished.write(self.state())
            if stop:
                raise KeyboardInterrupt(f"after {engine.round} of {rounds} rounds")
        seconds = time.perf_counter() - began
        engine_info = {"engine": "dense", "tier": engine.tier, "device": str(self._device)}
        curves = [seed.curve for seed in self._seeds]
        return summarize(
            self._scenario, self._setup, curves, engine_info, engine.space.size, seconds, observed=self._observed
        )

    def state(self) -> dict[str, object]:
        """Return all that the next rounds and the results depend on."""
        return {
            "round": self._engine.round,
            "engine": self._engine.save(),
            "exchange": [[torch.from_numpy(rows) for rows in part.kept] for part in self._stateful_parts],
            "bills": [(cost.bytes, cost.seconds) for cost in self._costs],
            "curves": packed([seed.curve for seed in self._seeds]),
            "seconds": self._seconds,
            "threads": torch.get_num_threads(),
        }

    def _restore(self, state: Mapping[str, Any]) -> None:
        # The part `Bounded` comes first, and a state from an earlier release lacks it. So parts and stored
        # vectors are paired from the end, and a part that gets none starts afresh.
        for part, kept in zip(reversed(self._stateful_parts), reversed(state["exchange"]), strict=False):
            part.kept = [rows.numpy() for rows in kept]
        for cost, (size, seconds) in zip(self._costs, state["bills"], strict=True):
            cost.bytes = size
            cost.seconds = seconds
        unpack(state["curves"], [seed.curve for seed in self._seeds])
        self._seconds = state["seconds"]

    def _record(self, metrics: RoundMetrics) -> None:
        """Add a round to the curve of each seed that has not ended."""
        losses_by_seed = metrics.loss.double().cpu().numpy().reshape(len(self._seeds), -1)
        for place, seed in enumerate(self._seeds):
            if not seed.has_ended:
                self._record_seed(place, metrics, losses_by_seed[place])

    def _record_seed(self, place: int, metrics: RoundMetrics, losses: NDArray[np.float64]) -> None:
        """Add a round to the curve of the seed at `place`, whose peers had these losses, [n]."""
        seed = self._seeds[place]
        has_trained = metrics.round != BEFORE_TRAINING
        if has_trained:
            self._costs[place].add(metrics.round, self._exchange.size)
        honest_losses = self._honest_losses(place, metrics.round, losses)
        row = self._training_columns(place, metrics.round, honest_losses)
        if metrics.evaluations:  # Only some rounds are evaluated on the test data.
            evaluation = metrics.evaluations[place]
            row |= self._evaluation_columns(place, evaluation)
            peer_table = self._peer_table(seed.curve.seed, metrics.round + 1, losses, evaluation)
            seed.curve.peers.append(peer_table)
        else:
            row["consensus"] = self._consensus_distance(place)

        honest = self._honest_peers(place)
        get_honest_models = partial(self._engine.space.rows, self._all_models, honest)
        self._observers[place].add_to(row, get_honest_models, metrics.loss[honest])
        seed.curve.add(row)
        if has_trained and not all(map(math.isfinite, _values_to_check(row, honest_losses))):
            seed.curve.outcome = "diverged"

    def _honest_losses(self, place: int, round: int, losses: NDArray[np.float64]) -> NDArray[np.float64]:
        """Return the losses of those honest peers of a seed that have trained in a round.

        A NaN beside a finite model is left out: the peer made no step, or all targets of a minibatch were ignored.
        """
        if round == BEFORE_TRAINING:
            return np.empty(0)
        is_working = self._seeds[place].presence.working(round)
        peers = np.flatnonzero(is_working[: self._honest])
        is_kept = ~np.isnan(losses[peers])
        if not is_kept.all():
            rows = torch.from_numpy(place * self._scenario.peers + peers[~is_kept])
            models = self._engine.space.rows(self._all_models, rows)
            is_kept[~is_kept] = ~models.isfinite().all(1).cpu().numpy()
        return losses[peers[is_kept]]

    def _training_columns(self, place: int, round: int, honest_losses: NDArray[np.float64]) -> dict[str, float]:
        """Return the values that every row of a curve has."""
        seed = self._seeds[place]
        return {
            "seed": seed.curve.seed,
            "round": round + 1,
            "train_loss": float(honest_losses.mean()) if len(honest_losses) else math.nan,
            "working": self._scenario.peers if round == BEFORE_TRAINING else int(seed.presence.working(round).sum()),
            "modelled_bytes": self._costs[place].bytes,
            "modelled_seconds": self._costs[place].seconds,
        }

    def _evaluation_columns(self, place: int, evaluation: Evaluation) -> dict[str, float]:
        """Return the metrics of a seed's mean model, and the mean metrics of a sample of its peers' own models."""
        columns = {"consensus": evaluation.consensus} | evaluation.mean
        columns |= {f"peer_{name}": float(values.mean()) for name, values in evaluation.peers.items()}
        if self._backdoor is not None:
            space = self._engine.space
            honest = self._honest_peers(place)
            sampled = honest.start + self._engine.sample  # The sample counts from the seed's first peer.
            mean_model = space.mean(self._all_models, honest)
            columns |= self._backdoor.measure(mean_model, space.rows(self._all_models, sampled))
        return columns

    def _consensus_distance(self, place: int) -> float:
        """Return how far the models of a seed's honest peers are from their mean."""
        with one_thread_each():
            return self._engine.space.consensus_distance(self._all_models, self._honest_peers(place))

    @property
    def _all_models(self) -> torch.Tensor:
        """The models of all seeds' peers in one tensor. The engine's `space` knows its layout, and reads from it."""
        return self._engine.state["x"]

    def _honest_peers(self, place: int) -> slice:
        """Return which of all seeds' peers are the honest ones of the seed at `place`."""
        return self._engine.honest_peers[place]

    def _peer_table(
        self, seed: int, round: int, losses: NDArray[np.float64], evaluation: Evaluation
    ) -> pd.DataFrame:  # fmt: skip
        """Return a row for each peer. Only a sample of peers is evaluated, and the others' metrics are NaN."""
        n = len(losses)
        columns: dict[str, Any] = {
            "seed": np.full(n, seed), "round": np.full(n, round), "peer": np.arange(n), "train_loss": losses,
        }  # fmt: skip
        for name, values in evaluation.peers.items():
            columns[name] = np.full(n, math.nan)
            columns[name][self._engine.sample.numpy()] = values.numpy()
        return pd.DataFrame(columns)


def _values_to_check(row: Mapping[str, float], honest_losses: NDArray[np.float64]) -> list[float]:
    """Return the values of a row that are finite unless the models have diverged."""
    values = []
    if len(honest_losses):
        values.append(row["train_loss"])
    if "loss" in row:  # only in evaluated rounds
        values += [row["loss"], row["consensus"]]
    return values
