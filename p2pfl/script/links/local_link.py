"""The `Link` of a script that trains without a peer: a trial's baseline, or `p2pfl run --alone`. It sends nothing."""

import math
import os
from collections.abc import Mapping
from copy import deepcopy
from dataclasses import dataclass, replace
from pathlib import Path

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.tensors.raw_tensor import RawTensor, read_raw_tensors
from p2pfl.node.jobs.training.script.evaluation_interval import evaluation_interval
from p2pfl.node.jobs.training.script.messages import (
    Answer,
    Computed,
    Evaluate,
    Evaluated,
    Hello,
    Pooled,
    Request,
    Train,
    TrainAnswer,
)
from p2pfl.node.jobs.training.script.values import Values, checked_statistics, describe_statistics, metrics_fault
from p2pfl.script.links.link import Load, Move
from p2pfl.script.links.outcome import Outcome
from p2pfl.script.links.tensor_keys import kept_by_baseline
from p2pfl.script.links.terms import Terms
from p2pfl.script.mistakes.zero_statistics import check_zeros
from p2pfl.script.model.weights import Weights
from p2pfl.script.own_results import has_own_lists
from p2pfl.script.privacy.rules import statistics_for


@dataclass(frozen=True)
class Kept:
    """The model to end with so far. It has `tensors` only if `training.monitor` has chosen it; a lower `cost` wins."""

    rounds: int
    evaluation: Evaluated
    tensors: Mapping[str, RawTensor]
    cost: float = math.inf


class LocalLink:
    """Gives a script the initial weights, and asks for so many `rounds`. `Link` describes the methods.

    Totals are the script's own values. With `training.monitor` or `training.patience` it ends with its best model, as
    the federation does: an overfitted last one would flatter the federation.
    """

    def __init__(self, terms: Terms, rounds: int) -> None:
        self._terms = terms
        self._rounds = min(rounds, terms.charter.rounds) if terms.charter.is_private_script else rounds
        self._noisy_count: int | None = None
        self._shares = bool(terms.charter.shared_metrics)
        self._rounds_done = 0
        self._total_steps: int | None = None
        self._is_finished = False
        self._trained: Mapping[str, RawTensor] = {}
        self._kept = Kept(0, Evaluated({}), {})
        self._final_metrics: Values = {}
        self._own: dict[str, str] = {}

    def terms(self) -> Terms:
        return self._terms

    def keep_own(self, weights: Weights) -> dict[str, str]:
        """Be a site's baseline, which loads no other site's buffers or shapes. Return those tensors' keys by name."""
        self._own = kept_by_baseline(weights, self._terms, has_own_lists=has_own_lists())
        shapes = weights.shapes()
        own_shapes = {name: list(shapes[key]) for name, key in self._own.items()}
        self._terms = replace(self._terms, shapes=self._terms.shapes | own_shapes)
        return self._own

    def secure_sum(self, values: Values) -> Values:
        if has_own_lists() and not self._terms.charter.is_private_script:  # The shapes may follow from these.
            return checked_statistics(describe_statistics(values), values)
        values = statistics_for(self._terms.charter, values)
        check_zeros(self._terms.charter, values, run=None)
        return values

    def connect(self) -> bool:
        return not self._is_finished

    def exchange(self, answer: Answer, load: Load) -> Request | None:
        match answer:
            case Hello() if self._rounds_done == 0:
                self._noisy_count = self._count_with_noise(answer)
                self._total_steps = answer.total_steps
                own_shapes = answer.tensors
                load({name: tensor for name, tensor in self.initial_model().items() if name not in own_shapes})
            case TrainAnswer():
                self._rounds_done += 1
                interval = evaluation_interval(self._terms.charter, self._total_steps)
                if self._rounds_done % interval and self._rounds_done < self._rounds:
                    return self._next_round()
                if self._terms.charter.training.chosen_by is not None:
                    self._trained = answer.tensors
            case Evaluated():
                return self._after_evaluation(answer)
            case Computed() if not self._is_finished:
                return self._next_round()
            case Computed():
                self._final_metrics = dict(answer.values)
                return None
        return Evaluate(shares=self._shares)

    def _count_with_noise(self, hello: Hello) -> int | None:
        """Count as a peer does under DP-SGD, so that the steps are the same. They cost nothing, as nothing is sent."""
        if hello.unit is None:
            return None
        from p2pfl.learning.dp_sgd.steps import ExampleNoise  # noqa: PLC0415 - imports torch

        noise = ExampleNoise.of(self._terms.charter, os.urandom)
        return None if noise is None else hello.noisy_count or noise.draw_count(hello.examples or 0)

    def _after_evaluation(self, evaluation: Evaluated) -> Request | None:
        listed = {} if has_own_lists() else self._terms.charter.shared_metrics
        if (
            listed
            and not evaluation.withheld
            and (fault := metrics_fault(listed, evaluation.shared, evaluation.values))
        ):
            raise InvalidConfig(f"p2pfl.join: {fault}")
        self._keep_if_best(evaluation)
        if self._rounds_done < self._rounds:
            # A script may read `federation.metrics` in each round, as for its schedule.
            return Pooled(evaluation.values, self._rounds_done) if evaluation.values else self._next_round()
        self._is_finished = True
        if not self._shares or self._kept.evaluation.withheld:
            return None
        return Pooled(values=self._kept.evaluation.values, after_rounds=self._kept.rounds)

    def _next_round(self) -> Train:
        charter = self._terms.charter
        paid_steps = charter.training.local_steps if charter.is_private_script else 0
        return Train(
            self._rounds_done, paid_steps=paid_steps, noisy_count=self._noisy_count, is_count_new=True, is_global=True
        )

    def _keep_if_best(self, evaluation: Evaluated) -> None:
        training = self._terms.charter.training
        if training.chosen_by is None:
            self._kept = Kept(self._rounds_done, evaluation, {})
            return
        if training.monitor and training.monitor not in evaluation.metrics and not evaluation.withheld:
            raise InvalidConfig(f"training.monitor: {training.monitor} is no single number; name another metric")
        value = evaluation.metrics.get(training.chosen_by, math.nan)
        cost = -value if training.monitor and training.mode == "max" else value
        if self._rounds_done and cost < self._kept.cost:
            tensors = {name: replace(raw, data=raw.data.copy()) for name, raw in self._trained.items()}
            self._kept = Kept(self._rounds_done, deepcopy(evaluation), tensors, cost)
        elif not self._kept.tensors:  # No trained model had a value so far.
            self._kept = Kept(self._rounds_done, evaluation, {})

    def load_start(self, request: Train, move: Move) -> None:
        """Do nothing: without an average there is no outer step."""

    def load_last_average(self, load: Load) -> Mapping[str, RawTensor]:
        if self._kept.tensors:  # Otherwise the script has the model already.
            load(self._kept.tensors)
        return {}

    def outcome(self) -> Outcome:
        return Outcome()

    def final_metrics(self) -> Values:
        return self._final_metrics

    def initial_model(self) -> Mapping[str, RawTensor]:
        return {name: raw for name, raw in read_raw_tensors(Path(self._terms.initial)).items() if name not in self._own}

    def disconnect(self) -> None:
        """Do nothing: a new loop repeats the unfinished round."""
