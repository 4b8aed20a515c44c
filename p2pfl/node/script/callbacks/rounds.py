"""Lets a framework's trainer, such as Hugging Face's, take part in a federated training from inside its callbacks.

A script with a loop of its own writes `with p2pfl.join(...) as federation: for round in federation: ...`. A trainer
owns the loop, and only calls back after each step of its optimizer. So `TrainerRounds` does the same piece by piece:
its constructor enters the `with`, `next_round` advances the `for`, and `close` leaves the `with`.

The steps that the trainer has planned are divided evenly among the rounds. So its schedule of learning rates ends with
the last round, and none of its settings has to change. `training.window` can end a round sooner.
"""

import atexit
import math
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any

from p2pfl.core.errors import InvalidConfig, RoundFailed
from p2pfl.core.text import round_text
from p2pfl.node.script.callbacks.overwrite_watch import OverwriteWatch
from p2pfl.node.script.joined import join, watch_of
from p2pfl.node.script.role import own_output
from p2pfl.node.script.warning import Mistake, warn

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

_open: dict[Path | None, "TrainerRounds"] = {}
"""The unfinished trainings of this process, by the member's folder. Hugging Face's trainer calls no callback when it
fails, so a failed training is closed by the next one for that folder, or at the program's exit."""


class Progress:
    """The number of steps in all rounds so far. With `state_dict`, `p2pfl.join` saves it across a restart."""

    def __init__(self) -> None:
        self.steps = 0

    def state_dict(self) -> dict[str, int]:
        """Return the number."""
        return {"steps": self.steps}

    def load_state_dict(self, state: Mapping[str, int]) -> None:
        """Take the number from before a restart."""
        self.steps = state["steps"]


class TrainerRounds:
    """The rounds of one call of a trainer. Making it joins, and waits for the first round's model.

    A callback then counts `progress.steps`, calls `next_round` whenever `is_round_complete`, and at last `finish`.

    Args:
        folder: the member's folder; None under `p2pfl run`.
        model: the trainer's model.
        keep: its optimizers, schedules and other objects whose states must survive a restart.
        planned_steps: the trainer's steps in all. None if it has no end; a round then has the charter's `local_steps`.
        options: the user's further arguments of `p2pfl.join`.
        unfreezes: whether frozen parameters may be trained later. A trial's initial model then has none frozen.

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
        unfreezes: bool = False,
    ) -> None:
        self.progress = Progress()
        self._planned_steps = planned_steps
        self._round: int | None = None
        """The round that the trainer is in; None after the last."""
        self._last_step_of_round = 0
        self._last_timed_step = 0
        self.has_average = False
        """Whether no batch has begun since the global model arrived."""
        self._watch = OverwriteWatch(model)
        self._folder = None if folder is None else Path(folder).absolute()
        if self._folder in _open:  # An earlier call has failed, as in a notebook. Its peer still waits for it.
            _open[self._folder].close(None)
        all_to_keep = [self.progress, *keep, *_as_sequence(options.get("keep", ()))]
        self._joining = join(folder, model, **{**options, "keep": all_to_keep})
        with _unfrozen(model) if unfreezes else nullcontext():
            self._federation = self._joining.__enter__()
        watch_of(self._federation).has_trainer = True
        self._rounds = iter(self._federation)
        _open[self._folder] = self
        with self._leaving_on_error():
            self._verify_plan()
        self.next_round(loss=None)

    @property
    def is_finished(self) -> bool:
        """Whether the last round is over, so that the trainer should stop."""
        return self._round is None

    @property
    def metrics(self) -> dict[str, Any]:
        """See `Joined.metrics`."""
        return self._federation.metrics

    @property
    def trial_output(self) -> Path | None:
        """The folder of a trial's copy or of `--alone`, which would overwrite others' checkpoints; else None."""
        return own_output()

    @property
    def is_round_complete(self) -> bool:
        """Whether the trainer has made the steps of its round, or has run out of time. All ranks ask together."""
        if self.is_finished:
            return False
        steps = self.progress.steps
        if steps > self._last_timed_step:  # Once a step, so that no round ends amid accumulated gradients.
            self._last_timed_step = steps
            if self._federation.is_window_over():
                self._last_step_of_round = steps
        return steps >= self._last_step_of_round

    def begin_batch(self) -> None:
        """Note that the model is trained again. Warn if it has lost the global model since that arrived."""
        if self.has_average:
            self._watch.warn_if_replaced(_REPLACED_IN_ROUND)
        self.has_average = False

    def check_checkpoint(self, state: Mapping[str, Any] | None = None) -> None:
        """Warn if a `state_dict` that is saved between two rounds, by default the model's, is not the global model."""
        if self.has_average:
            self._watch.warn_if_replaced(_REPLACED_IN_CHECKPOINT, state)

    def next_round(self, loss: float | None) -> None:
        """End the round, given its mean loss. Return when the model has the next average."""
        if loss is not None:
            self._federation.report(loss)
        with self._leaving_on_error():
            self._watch.note_trained()
            self._round = next(self._rounds, None)
            self._note_average()
        if self._round is None:
            return
        steps = self._steps_in(self._round)
        self._last_step_of_round = self.progress.steps + steps
        self._last_timed_step = self.progress.steps
        if steps == 0:  # All planned steps are done, but the last round is repeated after a restart.
            self._follow_without_training()

    def finish(self, *, has_loaded_checkpoint: bool = False) -> None:
        """Call `take_last_average`, and leave."""
        with self._leaving_on_error():
            self.take_last_average(has_loaded_checkpoint=has_loaded_checkpoint)
        self.close(None)

    def take_last_average(self, *, has_loaded_checkpoint: bool = False) -> None:
        """Give the model the last average. If the trainer has stopped early, wait for the others.

        Args:
            has_loaded_checkpoint: whether the trainer has loaded an earlier model, such as its best one. That model
                must not be sent as this round's update.
        """
        if self.has_average and not has_loaded_checkpoint:
            self._watch.warn_if_replaced(_REPLACED_AT_END)
        if self.is_finished or has_loaded_checkpoint:
            # The trainer may have replaced the model. Starting a new loop overwrites it with the latest average.
            self._rounds = iter(self._federation)
        if self._round is not None:
            warn(
                Mistake(
                    "stopped-early",
                    f"the trainer has stopped in {round_text(self._round)} of {self._federation.rounds}, so this "
                    "member only follows the others' averages, and shrinks their update",
                    "remove what ends it before its planned steps, and set training.patience to stop early, or "
                    "training.window to limit the time",
                    caller="p2pfl",
                )
            )
        self._follow_without_training()

    def close(self, error: BaseException | None) -> None:
        """Leave the federation. Later calls do nothing.

        If the member trains with several processes, they are told the trainer's `error`.
        """
        # `RoundFailed` would report the failure of another process, which has printed it. Let the trainer clean up.
        with suppress(RoundFailed):
            self._leave(error)

    @contextmanager
    def _leaving_on_error(self) -> Iterator[None]:
        try:
            yield
        except BaseException as error:
            self._leave(error)
            raise

    def _leave(self, error: BaseException | None) -> None:
        """End the `with p2pfl.join(...)` that the constructor has begun."""
        if _open.get(self._folder) is not self:
            return
        del _open[self._folder]
        if error is None:
            self._joining.__exit__(None, None, None)
        else:
            self._joining.__exit__(type(error), error, error.__traceback__)

    def _verify_plan(self) -> None:
        rounds = self._federation.rounds
        if self._planned_steps is not None and self._planned_steps < rounds:
            raise InvalidConfig(
                f"the trainer plans {self._planned_steps} steps, and the charter has {rounds} rounds; "
                "give it more epochs or steps, at least one step a round"
            )

    def _steps_in(self, round: int) -> int:
        """Return how many steps the trainer makes in a round."""
        if self._planned_steps is None:
            return self._federation.local_steps
        steps_left = max(self._planned_steps - self.progress.steps, 0)
        rounds_left = max(self._federation.rounds - round, 1)
        # The steps of missed rounds are not made up for, because a longer round could miss its deadline.
        usual_steps = math.ceil(self._planned_steps / self._federation.rounds)
        return min(math.ceil(steps_left / rounds_left), usual_steps)

    def _follow_without_training(self) -> None:
        """Pass through the remaining rounds with an unchanged model, to get the last average."""
        watch_of(self._federation).expect_no_training()
        with self._leaving_on_error():
            for _ in self._rounds:
                pass
        self._round = None
        self._note_average()

    def _note_average(self) -> None:
        self._watch.note_average()
        self.has_average = True


@contextmanager
def _unfrozen(model: Any) -> Iterator[None]:
    frozen = [each for each in model.parameters() if each.is_floating_point() and not each.requires_grad]
    for parameter in frozen:
        parameter.requires_grad = True
    try:
        yield
    finally:
        for parameter in frozen:
            parameter.requires_grad = False


def _as_sequence(one_or_several: Any) -> Sequence[Any]:
    return one_or_several if isinstance(one_or_several, list | tuple) else [one_or_several]


@atexit.register
def _close_all() -> None:
    """Close the trainings of failed trainers. Python keeps the exception that ends a program in `sys.last_value`."""
    for rounds in list(_open.values()):
        rounds.close(getattr(sys, "last_value", None))
