"""What both trainers do in a job with DP-SGD. Their steps are those of `federation.private`.

A trainer builds its schedules before its callbacks begin, and their length must follow from the noisy count. So in such
a job the callback joins earlier, and takes the count that the member has stored, or else draws it. Its hello gives
that count to the peer. Until then nothing has left the script, so a refusal costs nothing.
"""

import os
import sys
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from torch import nn
from torch.utils.data import DataLoader

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.dp_sgd.dataset_gradients import count_units
from p2pfl.learning.dp_sgd.steps import ExampleNoise
from p2pfl.script.callbacks.private_loader import has_one_shape, verify_loader
from p2pfl.script.frameworks import has_several_ranks, link_for
from p2pfl.script.joined import open_session
from p2pfl.script.links.opening import folder_and_job
from p2pfl.script.loop.lifetime import Lifetime
from p2pfl.script.main_guard import verify_is_script
from p2pfl.script.mistakes.end_check import check_last_join
from p2pfl.script.mistakes.schedule_length import length_of
from p2pfl.script.optimizers.schedules import bare_schedule
from p2pfl.script.privacy.between_rows import coupling_of
from p2pfl.script.privacy.held_out import HeldOutRows
from p2pfl.script.privacy.rules import BOTH_PERSONS, refusal
from p2pfl.script.privacy.steps import PrivateRounds
from p2pfl.script.privacy.trainer_loss import TrainerLoss, arguments_of
from p2pfl.script.role import own_role
from p2pfl.script.sharing.statistics import has_summed
from p2pfl.script.warning import Mistake, warn_of_data

if TYPE_CHECKING:
    from p2pfl.script.torch_weights import TorchWeights

_OPTIONS = ("persons", "public_shapes", "held_out", "held_out_persons", "outputs")
"""The arguments of `federation.private` that a callback takes. A job without DP-SGD ignores them."""
_PLAN = (
    "p2pfl: DP-SGD makes {epochs} epochs of {steps} steps, one epoch in each round, and draws the batches itself; the "
    "training loss stays secret, and is logged as nan; replaced or switched off: {settings}\n"
)
WEIGHTS_CANCEL = Mistake(
    "private-step",
    "the loss of a batch is no plain mean or sum over its rows, and DP-SGD computes it for one row at a time, so "
    "weights that are divided by their sum, such as class weights, lose their effect",
    "write it as (weights[targets] * losses).mean()",
    caller="p2pfl",
)
_TRIED_ROWS = 8


def options_of_join(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return a callback's options without those of DP-SGD."""
    if "total_steps" in options:
        raise InvalidConfig("p2pfl: the callback counts the trainer's own steps; remove total_steps")
    return {name: value for name, value in options.items() if name not in _OPTIONS}


def has_dp_sgd(folder: str | Path | None, job: str | None) -> bool:
    """Return whether the job has DP-SGD, without joining it. For several ranks it is False, and joining refuses."""
    verify_is_script()
    if has_several_ranks():
        return False
    if (role := own_role()) is not None:
        return role.is_private
    folder, job = folder_and_job(folder, job)
    if has_summed(folder.resolve()):  # DP-SGD allows no sums. The peer that has summed must not be ended here.
        return False
    check_last_join()
    lifetime = Lifetime()
    lifetime.begin(folder.resolve())
    with lifetime.contexts:
        terms = lifetime.contexts.enter_context(link_for(None, folder, job)).terms()
    return terms.survey is None and terms.charter.is_private_script


class PrivateJob:
    """A trainer's part in a job with DP-SGD. Making it joins, but `TrainerRounds` connects, after `prepare`.

    Args:
        folder: see `TrainerRounds`.
        model: the trainer's model, on its device.
        loader: the one with which the trainer would train.
        options: the callback's options.

    Attributes:
        steps: those of an epoch, which is a round.
        epochs: the job's rounds, but at least 1.

    Raises:
        InvalidConfig: as `p2pfl.join` and `federation.private` do, or DP-SGD cannot take the loader's place.
    """

    def __init__(
        self, folder: str | Path | None, model: nn.Module, loader: DataLoader[Any], options: Mapping[str, Any]
    ) -> None:
        verify_loader(loader)
        self._loader = loader
        self._options = options
        count = count_units(loader.dataset, options.get("persons"))
        self.lifetime = Lifetime()
        with self.lifetime.closing_on_error():
            self.session = open_session(
                self.lifetime, folder, model, None, has_trainer=True, **options_of_join(options)
            )
            terms = self.session.terms
            noise = cast("ExampleNoise", ExampleNoise.of(terms.charter, os.urandom))
            self._count = (terms.noisy_count or noise.draw_count(count)) if terms.charter.hides_examples else None
        self.steps = self.session.training.steps_for(self._count or 0)
        self.epochs = max(self.session.training.rounds, 1)

    @property
    def total(self) -> int:
        """The steps of all rounds."""
        return self.epochs * self.steps

    def tell_plan(self, settings: Iterable[str]) -> None:
        """Print which of the script's settings the job replaces."""
        if self.session.training.rounds:
            sys.stderr.write(_PLAN.format(epochs=self.epochs, steps=self.steps, settings=", ".join(settings)))

    def verify_schedule(self, schedule: Any, calls: int, step: str) -> None:
        """Refuse a schedule that ends before it has been stepped so many times. `step` says how to size it."""
        schedule = bare_schedule(schedule)
        if self.session.training.rounds and 0 < (length := length_of(schedule)) < calls:
            raise refusal(
                f"a {type(schedule).__name__} that ends after {length:.0f} of the job's {calls} calls of it", step
            )

    def prepare(self, loss: TrainerLoss, keep: Sequence[Any]) -> None:
        """Check the model and the loss, and let the session make private steps. `keep` is that of `p2pfl.join`."""
        session, options, dataset = self.session, self._options, self._loader.dataset
        weights = cast("TorchWeights", session.weights)
        weights.keep_also([each for each in keep if each is not None])
        collate = arguments_of(self._loader.collate_fn)
        if (held_out := options.get("held_out")) is not None:
            persons = options.get("held_out_persons")
            if (options.get("persons") is None) != (persons is None):
                raise InvalidConfig(BOTH_PERSONS)
            session.evaluation.held_out = HeldOutRows(loss, held_out, None, persons, collate, options.get("outputs"))
            session.evaluation.held_out.warn_if_unclear()
        session.private = PrivateRounds(
            weights,
            session.terms.charter,
            dataset,
            None,
            persons=options.get("persons"),
            public_shapes=options.get("public_shapes", False) or has_one_shape(self._loader),
            collate=collate,
            trainer_loss=loss,
        )
        session.private.plan_with(self._count, session.terms.charter, is_stored=session.terms.noisy_count is not None)
        if session.training.rounds:
            with session.private.guard.allowing_backward():
                self._verify_rows_are_separate(loss, collate)

    def step(self) -> None:
        """Set each `.grad` to the next noisy gradient. After the job's end, a trainer's step gets none."""
        if not self.session.position.is_finished:  # The `Trainer` cannot be stopped before its first step.
            next(cast("PrivateRounds", self.session.private).steps(), None)

    def _verify_rows_are_separate(self, loss: TrainerLoss, collate: Any) -> None:
        row = None
        for index in range(_TRIED_ROWS):
            with suppress(Exception):  # The steps report rows that cannot be read.
                row = row or collate([self._loader.dataset[index]])
        coupling = "none" if row is None else coupling_of(loss, row)
        if coupling == "terms":
            raise refusal(
                "a loss between rows, such as a contrastive one", "make it a mean of terms that each read one row"
            )
        if coupling == "weights":
            warn_of_data(WEIGHTS_CANCEL)
