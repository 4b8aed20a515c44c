"""What `LightningCallback` needs of a `Trainer`, and Lightning has no public way to do."""

import json
import math
from collections.abc import Mapping, Sequence
from typing import Any

from p2pfl.script.loaders.loader_place import Passes, fresh_draws_afterwards, set_generators, states_of_generators


class Counters:
    """Saves and restores the trainer's `current_epoch` and `global_step`, on which modules and schedules depend.

    An interrupted epoch goes on at its batch. If it began anew, as a stream's does, rounds would miss the epochs' ends.

    Args:
        trainer: the trainer.
        finetuners: its callbacks that unfreeze layers in certain epochs, which a restart does not repeat.
    """

    def __init__(self, trainer: Any, finetuners: Sequence[Any]) -> None:
        self._trainer = trainer
        self._finetuners = finetuners
        self._generators = ""
        """Their states at the epoch's beginning, as JSON."""

    def begin_epoch(self) -> None:
        if self._trainer.world_size == 1:  # Ranks shuffle by the epoch's number, and their states should be equal.
            self._generators = json.dumps(states_of_generators(self._trainer.train_dataloader))

    def state_dict(self) -> dict[str, Any]:
        """Return the counters at the end of a batch."""
        trainer = self._trainer
        was_last_batch_of_epoch = trainer.fit_loop.epoch_loop._num_ready_batches_reached()
        epochs = trainer.current_epoch + 1 if was_last_batch_of_epoch else trainer.current_epoch
        state = {"epochs": epochs, "global_step": trainer.global_step}
        if not was_last_batch_of_epoch and math.isfinite(trainer.num_training_batches):
            state |= {"batches": trainer.fit_loop.epoch_loop.batch_idx + 1, "generators": self._generators}
        if self._finetuners:
            modules = trainer.lightning_module.named_modules()
            state["finetuners"] = [each.state_dict() for each in self._finetuners]
            state["tracking"] = [name for name, module in modules if getattr(module, "track_running_stats", False)]
        return state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Set the counters of a trainer that has not made a step yet."""
        if self._trainer.global_step:  # The peer was restarted while this script ran on, so the counters are right.
            return
        loop = self._trainer.fit_loop
        loop.epoch_progress.increment_by(state["epochs"])
        loop.epoch_loop.automatic_optimization.optim_progress.optimizer.step.total.increment_by(state["global_step"])
        loop.epoch_loop.manual_optimization.optim_step_progress.total.increment_by(state["global_step"])
        loop.epoch_loop._batches_that_stepped = state["global_step"]  # the step in logs
        for finetuner, its_state in zip(self._finetuners, state.get("finetuners", ()), strict=False):
            finetuner.load_state_dict(its_state)
        for name in state.get("tracking", ()):  # Freezing a batch norm has switched its statistics off.
            self._trainer.lightning_module.get_submodule(name).track_running_stats = True
        if "batches" in state:
            self._skip_in_next_epoch(state["batches"], state["generators"])

    def _skip_in_next_epoch(self, batches: int, generators: str) -> None:
        """Lightning has no hook between the making of an epoch's iterator and its first batch."""
        trainer = self._trainer
        loop = trainer.fit_loop.epoch_loop

        def start_once(fetcher: Any) -> None:
            del loop.on_run_start
            count = min(batches, trainer.num_training_batches - 1)  # The dataset may have shrunk.
            self._generators = generators
            with fresh_draws_afterwards(str(trainer.global_step)):
                if generators:
                    set_generators(trainer.train_dataloader, json.loads(generators))
                loop.on_run_start(fetcher)
                passes = Passes(iter(fetcher.__next__, None), 0)  # `iter(fetcher)` would shuffle again.
                passes.begin_pass()
                passes.skip_to(count)
            loop.batch_progress.increment_by(count)

        loop.on_run_start = start_once


def skip_step(checkpoint: Any, step: int) -> None:
    """Keep a `ModelCheckpoint` from saving at this `global_step`. It never saves one step twice."""
    checkpoint._last_global_step_saved = step


def overwrite_files(checkpoint: Any) -> None:
    """Let a `ModelCheckpoint` replace its files from before a restart. It would write `last-v1.ckpt` beside them."""
    checkpoint._enable_version_counter = False


def last_saved_step(checkpoint: Any) -> int:
    """Return the `global_step` at which a `ModelCheckpoint` has last saved."""
    return int(checkpoint._last_global_step_saved)
