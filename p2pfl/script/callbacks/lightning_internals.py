"""What `LightningCallback` needs of a `Trainer`, and Lightning has no public way to do."""

import json
import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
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

        self._skipped: Mapping[str, Any] = {}
        """After a restart inside an epoch, the stored state, until that epoch has begun."""
        self.is_validation_due = False
        """After a restart, whether the trainer was to validate after the stored batch."""

    @property
    def has_ended_epoch(self) -> bool:
        """After a restart, whether the stored batch was the last of its epoch."""
        return self._trainer.global_step > 0 and not self._skipped and math.isfinite(self._trainer.num_training_batches)

    @contextmanager
    def at_stored_batch(self) -> Iterator[None]:
        """After a restart, give the trainer the epoch of the stored batch, by which checkpoints are due and named.

        All ranks enter together, and then agree on `is_validation_due`.
        """
        # Under a `val_check_interval` in seconds, each rank has asked its own clock. One that validates alone hangs.
        self.is_validation_due = self._trainer.strategy.reduce_boolean_decision(self.is_validation_due, all=False)
        progress = self._trainer.fit_loop.epoch_progress
        epochs = int(self.has_ended_epoch)
        _count(-epochs, progress.total, progress.current)
        try:
            yield
        finally:
            _count(epochs, progress.total, progress.current)

    def begin_epoch(self) -> None:
        """Run `_begin_pass` in time. Lightning has no hook between the making of an iterator and its first batch."""
        loop = self._trainer.fit_loop.epoch_loop

        def start_once(fetcher: Any) -> None:
            del loop.on_run_start
            skipped, self._skipped = self._skipped, {}
            if skipped:
                self._go_on(fetcher, skipped)
                return
            if self._trainer.world_size == 1:  # Ranks shuffle by the epoch's number, and their states should be equal.
                self._generators = json.dumps(states_of_generators(self._trainer.train_dataloader))
            self._begin_pass(fetcher)

        loop.on_run_start = start_once

    def state_dict(self) -> dict[str, Any]:
        """Return the counters at the end of a batch."""
        trainer = self._trainer
        was_last_batch_of_epoch = trainer.fit_loop.epoch_loop._num_ready_batches_reached()
        epochs = trainer.current_epoch + 1 if was_last_batch_of_epoch else trainer.current_epoch
        state = {"epochs": epochs, "global_step": trainer.global_step}
        state["all_batches"] = trainer.fit_loop.epoch_loop.batch_progress.total.ready
        if not was_last_batch_of_epoch and math.isfinite(trainer.num_training_batches):
            state |= {"batches": trainer.fit_loop.epoch_loop.batch_idx + 1, "generators": self._generators}
            if hasattr(fetcher := trainer.fit_loop._data_fetcher, "iterator_wrapper"):  # A step may draw several.
                state["fetched"] = fetcher.fetched
        if trainer.fit_loop.epoch_loop._should_check_val_fx(trainer.fit_loop._data_fetcher):
            state["validates"] = True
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
        _count(state["epochs"], loop.epoch_progress.total, loop.epoch_progress.current)
        _count(state["global_step"], loop.epoch_loop.automatic_optimization.optim_progress.optimizer.step.total)
        _count(state["global_step"], loop.epoch_loop.manual_optimization.optim_step_progress.total)
        # Without `check_val_every_n_epoch`, validations are due by this count. A state of 0.10.0 lacks it.
        _count(state.get("all_batches", state.get("batches", 0)), loop.epoch_loop.batch_progress.total)
        loop.epoch_loop._batches_that_stepped = state["global_step"]  # the step in logs
        for finetuner, its_state in zip(self._finetuners, state.get("finetuners", ()), strict=False):
            finetuner.load_state_dict(its_state)
        for name in state.get("tracking", ()):  # Freezing a batch norm has switched its statistics off.
            self._trainer.lightning_module.get_submodule(name).track_running_stats = True
        self._skipped = state if "batches" in state else {}
        self.is_validation_due = "validates" in state

    def _begin_pass(self, fetcher: Any) -> None:
        """Give the epoch an iterator whose order follows from `_generators`."""
        trainer = self._trainer
        if trainer.current_epoch == 0 and self._generators and math.isfinite(trainer.num_training_batches):
            # Lightning has made the first one before any hook, and with workers it has shuffled already. The draws of
            # a second one are taken back, so that a loader without workers shuffles as it does without p2pfl.
            iter(fetcher)
            set_generators(trainer.train_dataloader, json.loads(self._generators))
        trainer.fit_loop.epoch_loop.on_run_start(fetcher)

    def _go_on(self, fetcher: Any, state: Mapping[str, Any]) -> None:
        trainer = self._trainer
        most = trainer.num_training_batches - 1  # The dataset may have shrunk.
        self._generators = state["generators"]
        with fresh_draws_afterwards(str(trainer.global_step)):
            if self._generators:
                set_generators(trainer.train_dataloader, json.loads(self._generators))
            self._begin_pass(fetcher)
            # For `training_step(dataloader_iter)`, the fetcher yields an iterator, and only that draws batches.
            source = getattr(fetcher, "iterator_wrapper", fetcher)
            batches = iter(source.__next__, None)  # `iter(fetcher)` would shuffle again.
            passes = Passes(batches, 0, is_only=trainer.max_epochs == 1)
            passes.begin_pass()
            passes.skip_to(min(state.get("fetched", state["batches"]), most))
        _count(min(state["batches"], most), trainer.fit_loop.epoch_loop.batch_progress.current)


def _count(count: int, *trackers: Any) -> None:
    """Add to each of the counts, from `ready` to `completed`. Only Lightning 2.5 has `increment_by` for that."""
    for tracker in trackers:
        vars(tracker).update({name: value + count for name, value in vars(tracker).items()})
