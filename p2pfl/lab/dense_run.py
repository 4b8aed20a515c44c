"""Runs a scenario on the dense engine, which computes all peers at once as stacked tensors (`dense/engine.py`).

All seeds run side by side in one computation: the n peers of each seed follow those of the seed before, and exchange
nothing with them. The engine calls them *variants*. The results of a seed do not depend on the others.

`DenseRun` turns the scenario into the engine's `Experiment`, runs the rounds, and adds each to the curves of the seeds.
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
        terms = scenario.averaging
        self.curve = Curve(seed, StoppingRule(scenario.stopping, setup.task.lower_is_better))
        self.presence = Presence(
            scenario.peers, seed, participation=scenario.participation, missed=faults.missed, leave=faults.leave,
            rejoin=faults.rejoin, parts=faults.parts, split=faults.split, heal=faults.heal,
        )  # fmt: skip
        grouped = terms.topology in GROUPED
        schedule = setup.schedule(derived(seed, "topology", terms.topology_seed) % 2**31)
        is_column_stochastic = "column" in (schedule.kind, setup.algorithm.needs)
        # The schedule has each round's mixing matrix. Move attackers to their places in it, and drop absent peers.
        placed = Relabeled(schedule, setup.places(seed)) if setup.attackers else schedule
        self.schedule = Present(placed, self.presence, grouped, is_column_stochastic, terms.gossip_steps)
        self.sampler = sampler_of(setup.shares(seed), scenario.training.batch_size, derived(seed, "minibatches"))

    @property
    def has_ended(self) -> bool:
        """Whether this seed has ended early: by its stopping rule, or because its models diverged."""
        return bool(self.curve.outcome)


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
        exchange = ScenarioExchange(scenario, setup, [seed.schedule for seed in self._seeds])
        self._exchange = exchange.exchange(start.numpy())
        self._memories = exchange.memories
        """The parts of the exchange that keep vectors between rounds."""
        self._bills = [exchange.bill(seed.schedule) for seed in self._seeds]
        """For each seed, the modelled bytes and seconds so far."""

        self._seconds = 0.0
        """The real time that the run had taken when its state was last written."""
        if state is None:
            self._engine = Engine(self._experiment(start))
        else:
            tensors = {name: tensor.to(device) for name, tensor in state["engine"].items()}
            self._engine = Engine(self._experiment(start), tensors, state["round"])
            self._restore(state)

        self._backdoor = backdoor_of(setup, self._engine.space.blocks, self._engine.space.device)
        self._observed = observe is not None
        self._observers = [
            Observer(observe, seed.curve.seed, setup, partial(getattr, seed, "sampler"), device) for seed in self._seeds
        ]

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
        words = {"engine": "dense", "tier": engine.tier, "device": str(self._device)}
        curves = [seed.curve for seed in self._seeds]
        return summarize(
            self._scenario, self._setup, curves, words, engine.space.size, seconds, observed=self._observed
        )

    def state(self) -> dict[str, object]:
        """Return all that the next rounds and the results depend on."""
        return {
            "round": self._engine.round,
            "engine": self._engine.save(),
            "exchange": [[torch.from_numpy(rows) for rows in part.kept] for part in self._memories],
            "bills": [(bill.bytes, bill.seconds) for bill in self._bills],
            "curves": packed([seed.curve for seed in self._seeds]),
            "seconds": self._seconds,
            "threads": torch.get_num_threads(),
        }

    def _restore(self, state: Mapping[str, Any]) -> None:
        # Parts are matched from the end, because older states lack the first one: the last averages of the norm bound.
        # That bound then begins at the peers' own models.
        for part, kept in zip(reversed(self._memories), reversed(state["exchange"]), strict=False):
            part.kept = [rows.numpy() for rows in kept]
        for bill, (size, seconds) in zip(self._bills, state["bills"], strict=True):
            bill.bytes = size
            bill.seconds = seconds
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
        curve = seed.curve
        bill = self._bills[place]
        has_trained = metrics.round != BEFORE_TRAINING
        if has_trained:
            bill.add(metrics.round, self._exchange.size)
        honest_losses = losses[: self._honest]
        reported = honest_losses[~np.isnan(honest_losses)]
        row: dict[str, float] = {
            "seed": curve.seed,
            "round": metrics.round + 1,
            "train_loss": float(reported.mean()) if len(reported) else math.nan,
            "working": int(seed.presence.working(metrics.round).sum()) if has_trained else len(losses),
            "modelled_bytes": bill.bytes,
            "modelled_seconds": bill.seconds,
        }
        if metrics.evaluations:
            evaluation = metrics.evaluations[place]
            row |= {"consensus": evaluation.consensus} | evaluation.mean
            row |= {f"peer_{name}": float(values.mean()) for name, values in evaluation.peers.items()}
            if self._backdoor is not None:
                row |= self._backdoor.measure(*self._models(place))
            curve.peers.append(self._peer_table(curve.seed, metrics.round + 1, losses, evaluation))
        else:
            row["consensus"] = self._consensus(place)
        honest = self._engine.parts[place]  # the slice of this seed's honest peers among all stacked ones
        honest_models = partial(self._engine.space.rows, self._engine.state["x"], honest)
        self._observers[place].add_to(row, honest_models, metrics.loss[honest])
        curve.add(row)
        if has_trained and not all(map(math.isfinite, _values_to_check(row))):
            curve.outcome = "diverged"

    def _consensus(self, place: int) -> float:
        with one_thread_each():
            return self._engine.space.consensus_distance(self._engine.state["x"], self._engine.parts[place])

    def _models(self, place: int) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the mean model of the seed at `place`, [P], and the models of its evaluated peers, [m, P]."""
        engine = self._engine
        space = engine.space
        x = engine.state["x"]
        part = engine.parts[place]
        return space.mean(x, part), space.rows(x, engine.sample + part.start)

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


def _values_to_check(row: Mapping[str, float]) -> list[float]:
    """Return the values of a row that are finite unless the models have diverged."""
    values = []
    if row["working"]:
        values.append(row["train_loss"])
    if "loss" in row:  # only in evaluated rounds
        values += [row["loss"], row["consensus"]]
    return values
