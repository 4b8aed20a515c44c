"""Lets a framework's trainer, such as Hugging Face's, take part in a federated training from inside its callbacks.

A trainer owns the loop, and calls back after each step of its optimizer. Its callback counts `Steps` as
`federation.step()` does, but may end the round in a later hook, which has the loss. Other callbacks can replace the
global model until the trainer ends, so the federation stays open after the last round.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import Any

from p2pfl.core.errors import RoundFailed
from p2pfl.core.text import round_text
from p2pfl.script.callbacks.folders import unshared_folder
from p2pfl.script.callbacks.overwrite_watch import OverwriteWatch
from p2pfl.script.callbacks.private_job import PrivateJob, options_of_join
from p2pfl.script.callbacks.states import CallbackStates, Kind
from p2pfl.script.joined import kept_objects, open_session
from p2pfl.script.loop.lifetime import Lifetime
from p2pfl.script.loop.steps import Steps
from p2pfl.script.model.modules import unfrozen
from p2pfl.script.optimizers.held_weights import train_mode_of
from p2pfl.script.optimizers.state import optimizers_of
from p2pfl.script.role import own_role
from p2pfl.script.session import Session
from p2pfl.script.warning import Mistake, warn

STOPS_ALONE = Mistake(
    "stops-alone",
    "{name} stops only this member, even in the first round, and its data then adds nothing to the remaining rounds",
    "remove it, and set training.patience to stop all members together",
    caller="p2pfl",
)
LOCAL_CHECKPOINT = Mistake(
    "local-checkpoint",
    "the checkpoint {path} has this member's own weights, and not the global model",
    "save the model after the training",
    caller="p2pfl",
)
_STOPPED_EARLY = Mistake(
    "stopped-early",
    "the trainer has stopped in {round} of {rounds}, so this member only follows the others' averages, and shrinks "
    "their update",
    "remove what ends it before its planned steps, and set training.patience to stop early, or training.window to "
    "limit the time",
    caller="p2pfl",
)
_REPLACED_IN_ROUND = Mistake(
    "replaced-in-round",
    "a callback or hook has replaced the global model before the round's first step, so this member loses what the "
    "others have learned",
    "remove what writes a copy into the model, such as EMA",
    caller="p2pfl",
)
_REPLACED_AT_END = Mistake(
    "replaced-at-end",
    "a callback or hook has written its own weights over the global model, as EMA does",
    "the model ends with the last average all the same, so save it after the training, and remove that callback",
    caller="p2pfl",
)
_REPLACED_IN_CHECKPOINT = Mistake(
    "replaced-in-checkpoint",
    "a checkpoint gets a callback's own weights in place of the global model, as with EMA",
    "remove that callback, or save the model after the training",
    caller="p2pfl",
)


class TrainerRounds:
    """The rounds of one call of a trainer. Making it joins, and waits for the first round's model.

    A callback then calls `steps.count`, `next_round` whenever `steps.is_round_due()`, and at last `finish`.

    Args:
        folder: the member's folder; None under `p2pfl run`.
        model: the trainer's model.
        keep: its optimizers, schedules and other objects whose states must survive a restart.
        planned_steps: the trainer's steps in all. None if it has no end; a round then has the charter's `local_steps`.
        options: the user's further arguments of `p2pfl.join`.
        steps_in_epoch: the planned steps of an epoch, if they are known.
        unfreezes: whether frozen parameters may be trained later. A trial's initial model then has none frozen.
        before_start: is called after joining, while the model still has the script's own weights.
        private: in a job with DP-SGD, what has joined it and is prepared. `folder` and `options` are then unused.

    Raises:
        InvalidConfig: as `p2pfl.join` does, or the trainer plans fewer steps than there are rounds.
    """

    def __init__(
        self,
        folder: str | Path | None,
        model: Any,
        keep: Sequence[Any],
        planned_steps: int | None,
        options: Mapping[str, Any],
        *,
        steps_in_epoch: int | None = None,
        unfreezes: bool = False,
        before_start: Callable[[Session], None] = lambda _: None,
        private: PrivateJob | None = None,
    ) -> None:
        self.has_average = False
        """Whether no batch has begun since the last round ended."""
        self._watch = OverwriteWatch(model)
        self._lifetime = Lifetime() if private is None else private.lifetime
        options = {**options_of_join(options), "keep": [*keep, *kept_objects(options.get("keep"))]}
        self._schedule_free = [each for each in optimizers_of(model, keep) if train_mode_of(each) is not None]
        with self._lifetime.closing_on_error():
            if private is None:
                with unfrozen(model.parameters() if unfreezes else ()):
                    self._session = open_session(self._lifetime, folder, model, None, has_trainer=True, **options)
            else:
                self._session = private.session
            self._session.outer_step.can_wait = True
            self.steps = Steps(self._session, self._lifetime, planned_steps)
            self.states = CallbackStates(self._session)
            if private is None:
                self._note_epochs(steps_in_epoch)
            before_start(self._session)
            self._watch.note_trained()
            self.steps.start()
            self._note_average()

    @property
    def is_finished(self) -> bool:
        """Whether the last round is over, so that the trainer should stop."""
        return self.steps.is_finished

    @property
    def is_global(self) -> bool:
        """Whether the model is now a global one, and so may be chosen as the best."""
        return self.has_average and self._session.is_global

    @property
    def metrics(self) -> dict[str, Any]:
        """See `Joined.metrics`."""
        return self._session.evaluation.metrics

    @property
    def is_resumed(self) -> bool:
        """At the start, whether a restart has come between two rounds of this script, which has steps left."""
        return bool(self.steps.done) and not (self.is_finished or self.steps.is_repeat)

    @property
    def owes_validation(self) -> bool:
        """After `restore`, whether the restart has kept the trainer from validating and saving the present model."""
        return self.states.owed_step == self.steps.done

    def unshared_folder(self, folder: str) -> str:
        """See `folders.unshared_folder`."""
        return unshared_folder(folder, self._session, self._lifetime.contexts)

    def restore(self, stateful: Mapping[str, Any], checkpoints: Iterable[Path], callbacks: Iterable[Any]) -> None:
        """Call `CallbackStates.restore`, and warn of a best value in other `callbacks` or anywhere in the script."""
        session = self._session
        self.states.restore(stateful, checkpoints)
        if self.steps.done and not self.is_finished:
            restored = [*session.weights.keep, *stateful.values()]
            session.watch.look_for_best(restored, [session.weights.model, *callbacks])

    def note_chosen(self, paths: Iterable[Path]) -> None:
        """See `EndReport.note_chosen`."""
        self._session.end_report.note_chosen(paths)

    def saving(self, path: Path, endangered: Collection[Path]) -> AbstractContextManager[None]:
        """See `CallbackStates.saving`."""
        kind: Kind = "result" if self.is_finished else "global"
        return self.states.saving(path, kind if self.is_global else "local", endangered)

    def _note_epochs(self, steps_in_epoch: int | None) -> None:
        """Tell whole epochs to the peer, which evaluates at their ends, and to a trial, which advises a multiple."""
        total = self.steps.total
        if not total or not steps_in_epoch or total % steps_in_epoch:
            return
        epochs = total // steps_in_epoch
        if self._session.training.rounds % epochs == 0:
            self._session.total_steps = epochs
        if (role := own_role()) is not None:
            role.tell("planned_epochs", epochs=epochs, steps=steps_in_epoch)

    def begin_batch(self) -> None:
        """Add the outer step, as the model is trained again. Warn if it has lost the global model since that came."""
        if self.has_average:
            self.states.note_owed(None)
            self.undo_train_mode()
            self._watch.warn_if_replaced(_REPLACED_IN_ROUND)
            self.steps.add_outer_step()
            self._session.window.begin()
            for optimizer in self._schedule_free:
                optimizer.train()
        self.has_average = False

    def undo_train_mode(self) -> None:
        """Between two rounds, bring the global model back if a hook has called a schedule-free `optimizer.train()`."""
        if self.has_average:
            self._load_evaluated_weights()

    def check_checkpoint(self, state: Mapping[str, Any] | None = None) -> None:
        """Warn if a `state_dict` that is saved between two rounds, by default the model's, is not the global model."""
        if self.has_average:
            self._watch.warn_if_replaced(_REPLACED_IN_CHECKPOINT, state)

    def next_round(self, loss: float | None) -> None:
        """End the round, given its mean loss. Return when the model has the next average."""
        self._session.loss = loss if self._session.private is None else None
        self.states.note_owed(self.steps.done)
        self._load_evaluated_weights()
        self._watch.note_trained()
        self.steps.next_round()
        self._note_average()

    def finish(self, *, has_loaded_checkpoint: bool = False) -> None:
        """Call `take_last_average`, and leave."""
        with self._lifetime.closing_on_error():
            self.take_last_average(has_loaded_checkpoint=has_loaded_checkpoint)
        self.close(None)

    def take_last_average(self, *, has_loaded_checkpoint: bool = False) -> None:
        """Give the model the last average. If the trainer has stopped early, wait for the others.

        Args:
            has_loaded_checkpoint: whether the trainer has loaded an earlier model, such as its best one. That model
                must not be sent as this round's update.
        """
        self.states.store()
        if self.has_average and not has_loaded_checkpoint:
            self._watch.warn_if_replaced(_REPLACED_AT_END, is_final=True)
        if self.steps.round is not None:
            warn(_STOPPED_EARLY.format(round=round_text(self.steps.round), rounds=self._session.training.rounds))
        self._load_evaluated_weights()
        if self.is_finished or has_loaded_checkpoint:
            self.steps.start()  # The trainer may have replaced the model. This overwrites it with the latest average.
        self.steps.follow()
        self._note_average()

    def close(self, error: BaseException | None) -> None:
        """Leave the federation. Later calls do nothing.

        If the member trains with several processes, they are told the trainer's `error`.
        """
        # `RoundFailed` would report the failure of another process, which has printed it. Let the trainer clean up.
        with suppress(RoundFailed):
            self._lifetime.close(error)

    def _load_evaluated_weights(self) -> None:
        for optimizer in self._schedule_free:
            optimizer.eval()

    def _note_average(self) -> None:
        self._watch.note_average()
        self.has_average = True
