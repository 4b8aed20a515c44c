"""Keeps a site's own statistics of batch norm beside the averaged ones, and shows them to a script that asks for them.

The idea is that of SiloBN (arXiv:2008.07424), but only for inference: the update, and all metrics that are shared, are
those of the model with the averaged statistics. So no other member has to agree, or can notice.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING

from p2pfl.core.errors import InvalidConfig
from p2pfl.node.jobs.training.script.messages import Evaluate, Evaluated
from p2pfl.script.links.peer_link import KeepsStatistics, Link, Terms
from p2pfl.script.links.tensor_keys import is_personal
from p2pfl.script.model.leaves import is_torch_model
from p2pfl.script.model.weights import Weights
from p2pfl.script.role import own_role
from p2pfl.script.sharing.evaluation import Evaluation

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


class OwnStatistics:
    """One script's statistics. All ranks call each method together, and get those of the first.

    Args:
        is_wanted: the argument `own_statistics` of `p2pfl.join`.
    """

    def __init__(self, link: Link, weights: Weights, *, is_wanted: bool) -> None:
        self._link = link if isinstance(link, KeepsStatistics) else None
        self._weights = weights
        self._is_wanted = is_wanted
        self._layers: NormLayers | None = None
        """None if the job averages no statistics, or has DP."""
        self._shares_loss = False
        self._has_told_trial = False

    def follow(self, terms: Terms, key_of_name: Mapping[str, str]) -> None:
        """Work under these terms. Raises `InvalidConfig` if the script has asked for what they rule out."""
        charter = terms.charter
        is_torch = is_torch_model(self._weights.model)
        if self._is_wanted and not is_torch:
            raise InvalidConfig(ONLY_TORCH)
        if self._is_wanted and charter.privacy is not None:
            raise InvalidConfig(NOT_WITH_DP)
        self._layers = None
        self._shares_loss = charter.training.loss_patience is not None
        if self._link is None or not is_torch or charter.privacy is not None:
            return
        from p2pfl.script.model.norm_layers import NormLayers  # noqa: PLC0415 - imports torch

        names = {name for name in terms.buffers if not is_personal(charter, name)} - {*terms.constants, *terms.tied}
        layers = NormLayers(self._weights.model, {name: key for name, key in key_of_name.items() if name in names})
        self._layers = layers if layers.names else None

    def note_result(self) -> None:
        """Note that the model has been loaded with the job's result."""
        if self._is_wanted:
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
        self._link.store_statistics(self._layers.own_after_round() or {}, round + 1)

    def evaluate(self, evaluation: Evaluation, request: Evaluate, stage: str) -> Evaluated:
        """Evaluate a model that has just been loaded. What others get is measured with the averaged statistics."""
        self._note_loaded(request.after_rounds)
        has_two_models = self._is_wanted and self._layers is not None and self._layers.has_own
        if not (has_two_models and (request.shares or self._shares_loss)):
            self._show()
            return evaluation.evaluate(request, stage)
        plain = evaluation.evaluate(request, stage=None)
        self._show()  # Last, since `evaluate=` may be where the script saves.
        metrics = dict(evaluation.evaluate(replace(request, shares=False), stage).metrics)
        if self._shares_loss and "loss" in plain.metrics:
            metrics["loss"] = plain.metrics["loss"]
        return replace(plain, metrics=metrics)

    def tell_trial(self, evaluation: Evaluation) -> None:
        """In a trial's federated copy, evaluate the result once more, with the site's own statistics."""
        role = own_role()
        if role is None or role.mode != "federated" or self._layers is None or self._has_told_trial:
            return
        self._has_told_trial = True
        if not self._is_wanted:
            self._note_loaded(rounds=None)
            self._layers.show_own()
        metrics = evaluation.evaluate(Evaluate(), stage=None).metrics if evaluation.is_on else {}
        role.tell("own_statistics", metrics=metrics, is_deployed=self._is_wanted)
        if not self._is_wanted:
            self._layers.show_average()

    def _note_loaded(self, rounds: int | None) -> None:
        if self._link is not None and self._layers is not None:
            self._layers.take_own(self._link.own_statistics(self._layers.take_average(), rounds))

    def _show(self) -> None:
        if self._is_wanted and self._layers is not None:
            self._layers.show_own()
