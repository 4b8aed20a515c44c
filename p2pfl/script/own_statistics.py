"""Keeps a site's own statistics of batch norm beside the averaged ones, and shows them if they serve it better.

They serve only for inference. Training, the update and all shared metrics are those of the model with the averaged
statistics, so no other member has to agree.
"""

import math
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.gain import Gain, gain_of
from p2pfl.core.terms import TrainingTerms
from p2pfl.core.text import figure_text, printable
from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.node.jobs.training.script.messages import Evaluate, Evaluated
from p2pfl.script.links.link import KeepsStatistics, Link, Load
from p2pfl.script.links.tensor_keys import is_personal
from p2pfl.script.links.terms import Terms
from p2pfl.script.mistake_watch import MistakeWatch
from p2pfl.script.model.leaves import is_torch_model
from p2pfl.script.model.weights import Weights
from p2pfl.script.role import own_role
from p2pfl.script.sharing.evaluation import Evaluation
from p2pfl.script.warning import show

if TYPE_CHECKING:
    from p2pfl.script.model.norm_layers import NormLayers

ONLY_TORCH = (
    "p2pfl.join: own_statistics=True needs a model of PyTorch; remove it, and keep batch norm at each site with "
    "--set training.algorithm=partial-sharing and its layers in training.options.personal"
)
NOT_WITH_DP = (
    "p2pfl.join: own_statistics=True does not work with differential privacy, because those statistics have no noise; "
    "remove it"
)
NONE_FOR_EVALUATION = (
    "this member has no own statistics of batch norm for this model, so it is evaluated with those that it came with; "
    "they are kept only for a job that this one continues"
)
CHOSEN = (
    "p2pfl.join: the model now has {which} statistics of batch norm; {metric} is {own} with this site's own, and "
    "{plain} with the averaged ones\n"
)
SPACING = 4
"""The two are compared for the first model, after 4, 16, 64, ... rounds, and for the last. Each costs an evaluation."""
CLEAR_GAP = 0.03
LEAD = 0.01
"""About three points of accuracy to take them, and one to keep them. Chosen with benchmarks/own_statistics.py."""
_SAMPLED_TENSORS = 8
_MAX_SAMPLED_SIZE = 1 << 14


def prefers_own(gain: Gain | None, *, has_them: bool) -> bool:
    """Return whether a site should have its own statistics, given their gain over the averaged ones.

    Under label skew, they often lead in the first rounds and are far behind later. So they stay only while they lead.
    """
    if gain is None:
        return has_them
    # The weights and the examples are the same, so a large gap needs less evidence than between two trainings.
    is_clear = gain.outcome == "gains" or (gain.size > CLEAR_GAP and gain.errors > 1)
    return is_clear or (has_them and gain.size > LEAD)


class OwnStatistics:
    """One script's statistics. All ranks call each method together, and get those of the first.

    Args:
        is_wanted: the argument `own_statistics` of `p2pfl.join`. With None, the site's held-out data decides.
        watch: warns of far statistics if there are no metrics to decide by.
        prints: whether to tell the choice. Of several ranks, only one should.

    Attributes:
        is_wanted: whether the script gets them.
    """

    _training: TrainingTerms

    def __init__(
        self,
        link: Link,
        weights: Weights,
        *,
        is_wanted: bool | None,
        watch: MistakeWatch | None = None,
        prints: bool = True,
    ) -> None:
        self._link = link if isinstance(link, KeepsStatistics) else None
        self._weights = weights
        self.is_wanted = bool(is_wanted)
        self._may_choose = is_wanted is None
        self._prints = prints
        self._next_comparison = 0
        """After so many rounds."""
        self._has_metrics = False
        self._layers: NormLayers | None = None
        """None if the job averages no statistics, or has DP."""
        self._sampled: dict[str, str] = {}
        """By name, the keys of small parameters. They tell models apart whose averaged statistics are equal."""
        self._trained: Mapping[str, RawTensor] = {}
        self._has_told_trial = False
        self._watch = watch

    def follow(self, terms: Terms, key_of_name: Mapping[str, str]) -> None:
        """Work under these terms. Raises `InvalidConfig` if the script has asked for what they rule out."""
        charter = terms.charter
        if self._may_choose and charter.privacy is not None:  # A new version of the charter has added DP.
            self.is_wanted = False
        is_torch = is_torch_model(self._weights.model)
        if self.is_wanted and not is_torch:
            raise InvalidConfig(ONLY_TORCH)
        if self.is_wanted and charter.privacy is not None:
            raise InvalidConfig(NOT_WITH_DP)
        self._layers = None
        self._training = charter.training
        if self._link is None or not is_torch or charter.privacy is not None:
            return
        from p2pfl.script.model.norm_layers import NormLayers  # noqa: PLC0415 - imports torch

        averaged = {name for name in key_of_name if not is_personal(charter, name)} - {*terms.constants, *terms.tied}
        # The model says which are statistics. An ordinary checkpoint as the job's start names no buffers.
        layers = NormLayers(self._weights.model, {name: key_of_name[name] for name in sorted(averaged)})
        if not layers.names:
            return
        self._layers = layers
        if self._may_choose:
            self.is_wanted = self._link.uses_own_statistics(choice=self.is_wanted or None)
        parameters = set(self._weights.parameters_among([key_of_name[name] for name in averaged], guess=False))
        sizes = sorted((math.prod(terms.shapes[name]), name) for name in averaged if key_of_name[name] in parameters)
        self._sampled = {
            name: key_of_name[name] for size, name in sizes[:_SAMPLED_TENSORS] if size <= _MAX_SAMPLED_SIZE
        }

    def note_result(self) -> None:
        """Note that the model has been loaded with the job's result."""
        self._note_loaded(rounds=None)
        self._show()

    @contextmanager
    def round(self, round: int) -> Iterator[None]:
        """Follow the training of a round, whose model has just been loaded. Afterwards the model is the update."""
        self._note_loaded(round)
        self._show()
        if self._link is None or self._layers is None:
            yield
            return
        with self._layers.round():
            yield
            self._weights.marks(self._layers.keys)  # refuses a model that has lost one, or changed its shape
            self._layers.look_at(self._weights.model)
        self._trained = self._layers.own_after_round() or {}

    def store(self, round: int) -> None:
        """Keep the statistics of a round that has passed all checks. A stopped one's would spoil the next script's."""
        if self._link is not None and self._layers is not None:
            self._link.store_statistics(self._trained, round + 1)

    def evaluate(self, evaluation: Evaluation, request: Evaluate, stage: str) -> Evaluated:
        """Evaluate a model that has just been loaded. What others get is measured with the averaged statistics."""
        self._note_loaded(request.after_rounds)
        layers = self._layers
        other = None
        if self._may_choose and layers is not None and self._take_turn(request.after_rounds or 0) and layers.has_own:
            with layers.trying(own=not self.is_wanted):  # First, since `evaluate=` may be where the script saves.
                other = evaluation.measure()
        answer = self._evaluate(evaluation, request, stage)
        self._has_metrics = bool(evaluation.modes_of(answer.metrics))
        if layers is None or other is None or not self._changes_choice(evaluation, other):
            return answer
        layers.show_average()
        return self._evaluate(evaluation, request, stage)

    def _evaluate(self, evaluation: Evaluation, request: Evaluate, stage: str) -> Evaluated:
        shares_loss = self._training.loss_patience is not None
        has_two_models = self.is_wanted and self._layers is not None and self._layers.has_own
        if self.is_wanted and self._layers is not None and not has_two_models and not self._training.rounds:
            show(NONE_FOR_EVALUATION)
        if not (has_two_models and (request.shares or shares_loss)):
            self._show()
            return evaluation.evaluate(request, stage)
        plain = evaluation.evaluate(request, stage=None)
        self._show()  # Last, since `evaluate=` may be where the script saves.
        metrics = dict(evaluation.evaluate(replace(request, shares=False), stage).metrics)
        if shares_loss and "loss" in plain.metrics:
            return replace(plain, metrics=metrics | {"loss": plain.metrics["loss"]}, own_loss=metrics.get("loss"))
        return replace(plain, metrics=metrics)

    def _changes_choice(self, evaluation: Evaluation, other: Mapping[str, float]) -> bool:
        """Choose by the metrics with the present statistics and with the other ones. Return whether those have won."""
        had_them = self.is_wanted
        present = evaluation.counted
        plain, own = (other, present) if had_them else (present, other)
        gain = gain_of(plain, own, evaluation.modes_of(plain))
        if self._link is not None:
            self.is_wanted = self._link.uses_own_statistics(choice=prefers_own(gain, has_them=had_them))
        if self.is_wanted != had_them and gain is not None and self._prints:
            which = "this site's own" if self.is_wanted else "the averaged"
            after, before = figure_text(gain.after), figure_text(gain.before)
            sys.stderr.write(CHOSEN.format(which=which, metric=printable(gain.metric), own=after, plain=before))
        return self.is_wanted != had_them

    def _take_turn(self, rounds: int) -> bool:
        """Return whether a comparison is due after so many rounds, and if so plan the next."""
        if rounds < min(self._next_comparison, self._training.rounds):
            return False
        self._next_comparison = SPACING * max(rounds, 1)
        return True

    def tell_trial(self, evaluation: Evaluation, load: Load, result: Mapping[str, RawTensor]) -> None:
        """In a trial's federated copy, evaluate the model that `export --own-statistics` would write."""
        role = own_role()
        if role is None or role.mode != "federated" or self._layers is None or self._has_told_trial:
            return
        self._has_told_trial = True
        self._layers.show_own()
        metrics = evaluation.evaluate(Evaluate(), stage=None).metrics if evaluation.is_on else {}
        role.tell("own_statistics", metrics=metrics, is_deployed=self.is_wanted)
        load(result)
        self.note_result()

    def _note_loaded(self, rounds: int | None) -> None:
        if self._link is None or self._layers is None:
            return
        average = self._layers.take_average()
        read = self._weights.read(list(self._sampled.values()))  # Only the first rank gets them.
        parameters = {name: read[key] for name, key in self._sampled.items() if key in read and read[key].is_floating}
        own = self._link.own_statistics(average | parameters, rounds)
        self._layers.take_own(own)
        if self._watch is not None and self._may_choose and not (self.is_wanted or self._has_metrics):
            self._watch.note_statistics(average, own, self._layers.initial_shares)

    def _show(self) -> None:
        if self.is_wanted and self._layers is not None:
            self._layers.show_own()
