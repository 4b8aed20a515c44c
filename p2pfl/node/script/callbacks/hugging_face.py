"""The callback that makes the `Trainer` of Hugging Face's `transformers` a member of a federation.

`TrainerRounds` divides the trainer's steps among the federation's rounds. This file connects it to the trainer's hooks:

    on_train_begin    joins the federation
    on_step_end       counts the step, and makes the trainer log after the last step of a round
    on_log            gets the loss, sends the model, and waits until the members' average is in it
    on_train_end      leaves the federation

Each hook gets the trainer's model, optimizer and data loader as keyword arguments, here `**parts`.

After a restart of the script, p2pfl restores the model and the optimizer, but the trainer believes that it begins anew.
The callback then corrects the trainer's step, its epoch, and its position in the data.
"""

import inspect
import math
import warnings
from pathlib import Path
from typing import Any

from transformers import Trainer, TrainerCallback, TrainerControl, TrainerState, TrainingArguments

from p2pfl.core.errors import InvalidConfig
from p2pfl.node.script.callbacks.rounds import TrainerRounds


class HuggingFaceCallback(TrainerCallback):
    """Makes a `transformers.Trainer` a member: `Trainer(..., callbacks=[p2pfl.HuggingFaceCallback("bank-a")])`.

    One call of `train` spans all rounds, among which its steps are divided evenly. Afterwards the model has the last
    average. A script that is started again goes on with its optimizer, schedule and step.

    Args:
        folder: the member's folder, with a charter that all have signed.
        options: further arguments of `p2pfl.join`, such as `job`, `examples` or `evaluate`.
    """

    def __init__(self, folder: str | Path, **options: Any) -> None:
        self._folder = Path(folder)
        self._options = options
        self._rounds: TrainerRounds
        self._logged_losses: list[float] = []
        """The loss of each logged step of this round. A log has the mean of its steps, which is repeated for each."""
        self._steps_since_log = 0
        self._has_restarted = False
        self._has_begun_after_last_round = False
        """Whether the script was started when all rounds were over. A trainer cannot be stopped before its first step.
        `on_train_end` undoes that step by loading the last average, and until then the trainer must not save."""

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **parts: Any
    ) -> None:
        """Join, and wait for the first round's model."""
        _verify_settings(args, state)
        optimizer = parts["optimizer"]
        keep = [optimizer, parts["lr_scheduler"], getattr(optimizer, "scaler", None)]
        keep = [each for each in keep if each is not None]
        self._rounds = TrainerRounds(self._folder, parts["model"], keep, state.max_steps, self._options)
        self._logged_losses = []
        self._steps_since_log = 0
        self._has_restarted = self._rounds.progress.steps > 0
        if self._has_restarted:
            _go_to_step(self._rounds.progress.steps, args, state, parts["train_dataloader"])
        self._has_begun_after_last_round = self._rounds.is_finished
        control.should_training_stop = self._rounds.is_finished

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **parts: Any) -> None:
        """Count the step. At the end of a round ask for a log, since only that tells a callback the loss."""
        if self._has_restarted and (steps_per_epoch := _steps_per_epoch(parts["train_dataloader"], args)):
            state.epoch = state.global_step / steps_per_epoch  # The trainer counts from its own start.
        self._rounds.progress.steps += 1
        self._steps_since_log += 1
        if self._rounds.is_round_complete:
            control.should_log = True
        if self._has_begun_after_last_round:
            control.should_save = False

    def on_log(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **parts: Any) -> None:
        """Note the loss. If the round's steps are done, exchange the trained model for the members' average.

        The trainer evaluates and saves after it logs, so its metrics and checkpoints are those of the average.
        """
        del args, state
        if "loss" not in parts["logs"] or not self._steps_since_log:
            return
        self._logged_losses += [float(parts["logs"]["loss"])] * self._steps_since_log
        self._steps_since_log = 0
        if self._rounds.is_round_complete:
            loss = sum(self._logged_losses) / len(self._logged_losses)
            self._logged_losses = []
            self._rounds.next_round(loss)
            control.should_training_stop |= self._rounds.is_finished

    def on_epoch_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **parts: Any) -> None:
        """Stop skipping batches: `_go_to_step` has set that for the epoch of the restart only."""
        del args, state
        if self._has_restarted and hasattr(loader := parts["train_dataloader"], "skip_batches"):
            loader.skip_batches = 0
        if self._has_begun_after_last_round:
            control.should_save = False

    def on_train_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        """Give the model the last average, and leave."""
        del control
        has_loaded_best = bool(args.load_best_model_at_end) and state.best_model_checkpoint is not None
        self._rounds.finish(has_loaded_checkpoint=has_loaded_best)


def _verify_settings(args: TrainingArguments, state: TrainerState) -> None:
    if args.deepspeed:
        raise InvalidConfig("DeepSpeed steps its own copy of the weights, which no average reaches; use FSDP 2")
    if state.global_step:
        raise InvalidConfig("p2pfl itself goes on where the training was; call train() without resume_from_checkpoint")
    if args.load_best_model_at_end:
        warnings.warn("p2pfl: the model ends with the last average, in spite of load_best_model_at_end", stacklevel=1)


def _go_to_step(step: int, args: TrainingArguments, state: TrainerState, loader: Any) -> None:
    """Let a trainer that is about to begin go on after so many steps, at the same place in its epoch."""
    state.global_step = step
    steps_per_epoch = _steps_per_epoch(loader, args)
    if steps_per_epoch and hasattr(loader, "skip_batches"):  # a loader of `accelerate`
        loader.skip_batches = step % steps_per_epoch * args.gradient_accumulation_steps
    _set_first_step(step, state)


def _set_first_step(step: int, state: TrainerState) -> None:
    """Tell the trainer at which step it begins, so that it divides its sums of losses by the right number of steps.

    It keeps that step in two private attributes. Callbacks are not given the trainer, so it is found on the call stack.
    """
    for caller in inspect.stack(context=0):
        trainer = caller.frame.f_locals.get("self")
        if isinstance(trainer, Trainer) and trainer.state is state:
            vars(trainer).update(_globalstep_last_logged=step, _initial_global_step=step)
            return


def _steps_per_epoch(loader: Any, args: TrainingArguments) -> int | None:
    """Return the optimizer's steps in an epoch; None for a stream, which has no length."""
    try:
        return math.ceil(len(loader) / args.gradient_accumulation_steps)
    except TypeError:
        return None
