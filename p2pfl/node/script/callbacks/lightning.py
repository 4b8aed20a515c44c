"""The callback that makes Lightning's `Trainer` a member, by connecting its hooks to `TrainerRounds`."""

import math
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torch import Tensor

from p2pfl.core.errors import InvalidConfig
from p2pfl.node.script.callbacks.rounds import TrainerRounds

# Lightning is published under two names, and a trainer takes only the callbacks of its own package.
if not TYPE_CHECKING and "pytorch_lightning" in sys.modules and "lightning.pytorch" not in sys.modules:
    from pytorch_lightning import Callback, LightningModule, Trainer
else:
    from lightning.pytorch import Callback, LightningModule, Trainer

_NO_LIMIT = -1
"""Lightning's `max_steps` if there is none."""


class LightningCallback(Callback):
    """Makes Lightning's `Trainer` a member: `Trainer(max_epochs=10, callbacks=[p2pfl.LightningCallback("bank-a")])`.

    One call of `fit` spans all rounds, among which its steps are divided evenly. Afterwards the module has the last
    average. A script that is started again goes on with its optimizers, schedules, epoch and step.

    Args:
        folder: the member's folder, with a charter that all have signed.
        options: further arguments of `p2pfl.join`, such as `job`, `examples` or `evaluate`.
    """

    def __init__(self, folder: str | Path, **options: Any) -> None:
        self._folder = Path(folder)
        self._options = options
        self._rounds: TrainerRounds | None = None
        """None outside of `fit`."""
        self._losses: list[Tensor] = []
        """The loss of each batch of this round."""
        self._global_step = 0
        """`trainer.global_step` as it was after the previous batch."""

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Join, and wait for the first round's model."""
        if "deepspeed" in type(trainer.strategy).__name__.lower():
            raise InvalidConfig("DeepSpeed steps its own copy of the weights, which no average reaches; use DDP")
        if trainer.global_step:
            raise InvalidConfig(
                "p2pfl itself goes on where the training was; call fit of a new Trainer, without ckpt_path"
            )
        counters = Counters(trainer)
        schedules = [config.scheduler for config in trainer.lr_scheduler_configs]
        # The objects whose state the peer stores after each round.
        keep = [counters, *trainer.optimizers, *schedules]
        if (scaler := getattr(trainer.precision_plugin, "scaler", None)) is not None:
            keep.append(scaler)
        self._rounds = TrainerRounds(self._folder, pl_module, keep, _planned_steps(trainer), self._options)
        self._losses = []
        self._global_step = trainer.global_step
        trainer.should_stop |= self._rounds.is_finished

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, *_: Any, **__: Any
    ) -> None:
        """Count the batch's steps, and if the round is complete, replace the model by the members' average.

        Lightning validates and writes its checkpoints after this hook, so these see the average.
        """
        if self._rounds is None or self._rounds.is_finished:
            return
        if isinstance(outputs, Mapping) and isinstance(outputs.get("loss"), Tensor):
            # With gradient accumulation, Lightning has divided the loss by the number of batches in a step.
            self._losses.append(outputs["loss"].detach().float().mean() * trainer.accumulate_grad_batches)
        self._rounds.progress.steps += self._steps_of_batch(trainer, pl_module)
        self._global_step = trainer.global_step
        if self._rounds.is_round_complete:
            loss = float(sum(self._losses) / len(self._losses)) if self._losses else math.nan
            self._losses = []
            # With float16 a loss may overflow. Lightning then skips the step, and the peer should not stop for it.
            self._rounds.next_round(loss if math.isfinite(loss) else None)
            trainer.should_stop |= self._rounds.is_finished

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Give the module the last average, and leave."""
        del trainer, pl_module
        if self._rounds is not None:
            self._rounds.finish()
            self._rounds = None

    def on_exception(self, trainer: Trainer, pl_module: LightningModule, exception: BaseException) -> None:
        """Leave, and tell the other ranks why."""
        del trainer, pl_module
        if self._rounds is not None:
            self._rounds.close(exception)
            self._rounds = None

    def _steps_of_batch(self, trainer: Trainer, module: LightningModule) -> int:
        """Return the progress of the last batch, in the unit of `_planned_steps`.

        That unit is ordinarily an optimizer step, as `global_step` counts them. The exception is a module that steps
        its optimizers itself, any number of times in a batch. Unless `max_steps` limits it, Lightning plans in batches.
        """
        is_planned_in_steps = module.automatic_optimization or _planned_steps(trainer) == trainer.max_steps
        return trainer.global_step - self._global_step if is_planned_in_steps else 1


class Counters:
    """Saves and restores the trainer's `current_epoch` and `global_step`, on which modules and schedules depend.

    An epoch that was interrupted begins anew, as after Lightning's own checkpoints.
    """

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = trainer

    def state_dict(self) -> dict[str, int]:
        """Return the counters at the end of a batch."""
        trainer = self._trainer
        was_last_batch_of_epoch = trainer.fit_loop.epoch_loop._num_ready_batches_reached()
        epochs = trainer.current_epoch + 1 if was_last_batch_of_epoch else trainer.current_epoch
        return {"epochs": epochs, "global_step": trainer.global_step}

    def load_state_dict(self, state: Mapping[str, int]) -> None:
        """Set the counters of a trainer that has not made a step yet. Lightning has no public way to do so."""
        if self._trainer.global_step:  # The peer was restarted while this script ran on, so the counters are right.
            return
        loop = self._trainer.fit_loop
        loop.epoch_progress.increment_by(state["epochs"])
        loop.epoch_loop.automatic_optimization.optim_progress.optimizer.step.total.increment_by(state["global_step"])
        loop.epoch_loop.manual_optimization.optim_step_progress.total.increment_by(state["global_step"])
        loop.epoch_loop._batches_that_stepped = state["global_step"]  # the step in logs


def _planned_steps(trainer: Trainer) -> int | None:
    """Return how many steps the trainer will make in all; None if it has no limit."""
    steps = trainer.estimated_stepping_batches
    return None if steps in (math.inf, _NO_LIMIT) else int(steps)
