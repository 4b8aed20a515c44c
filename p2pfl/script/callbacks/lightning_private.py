"""Makes Lightning's `Trainer` train with DP-SGD.

Its loop stays, with the optimizer, the schedules, the clipping and the checkpoints. But it iterates over a stand-in
loader, and its backward pass only sets the noisy gradients, for which `training_step` gets one row at a time.
"""

import gc
import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.optim import LBFGS
from torch.utils.data import DataLoader, Dataset

from p2pfl.core.annotations import signature_of
from p2pfl.core.errors import P2pflError
from p2pfl.learning.loading.task_errors import reason_of
from p2pfl.script.callbacks.private_job import PrivateJob
from p2pfl.script.callbacks.private_loader import NoRows, stand_in_loader, with_lengths_of
from p2pfl.script.callbacks.replacing import replacing
from p2pfl.script.privacy.model_guard import FOLLOWS_METRIC
from p2pfl.script.privacy.rules import READY_MADE, refusal
from p2pfl.script.privacy.trainer_loss import TrainerLoss
from p2pfl.script.stops import stop
from p2pfl.script.warning import Mistake, warn_of_data

_REFUSED = {
    "BatchSizeFinder": "since the job sets the batches",
    "LearningRateFinder": "and set a learning rate",
    "BaseFinetuning": "and freeze layers once, before fit",
    "SpikeDetection": "since the training loss stays secret",
}
"""Callbacks by the name of their class, with the end of the advice to remove them."""
_SWITCHED_OFF = ("EarlyStopping", "Timer", "GradientAccumulationScheduler")
_REPEATS_LOSS = "an optimizer that computes the loss several times in a step"
_PLAIN_OPTIMIZER = "choose one such as SGD or Adam"
_HOOK_FAILED = Mistake(
    "hook-failed",
    "on_train_epoch_end has failed, and training goes on: {reason}",
    "under DP-SGD it gets nothing that training_step or a validation has logged or stored, so remove what reads that",
    caller="p2pfl",
)


class PrivateFit:
    """One `fit` in a job with DP-SGD. Make it in place of the optimizers. `undo` gets what restores the trainer.

    Raises:
        InvalidConfig: as `PrivateJob` does, or the trainer has a setting that DP-SGD cannot follow.
    """

    def __init__(self, trainer: Any, folder: str | Path | None, options: Mapping[str, Any], undo: ExitStack) -> None:
        self._trainer = trainer
        self._module = module = trainer.lightning_module
        self._library = import_module(type(trainer.fit_loop).__module__.partition(".loops.")[0])
        self._verify_settings()
        self._has_stepped = False
        self._validation = {"limit_val_batches": trainer.limit_val_batches}
        self._loader = loader = trainer.fit_loop._data_source.dataloader()
        self.job = job = PrivateJob(folder, module, loader, options)
        undo.push(lambda _, error, __: job.lifetime.close(error))
        stand_in = stand_in_loader(job.steps, loader.batch_size or 1, NoRows)
        job.tell_plan(["the epochs", "the batch size", *self._replace_settings(undo), *self._replace_callbacks(undo)])
        undo.enter_context(replacing(trainer.fit_loop._data_source, instance=stand_in))
        undo.enter_context(replacing(trainer.strategy, training_step=self._begin_step))
        undo.enter_context(replacing(trainer.precision_plugin, backward=self._backward))
        # No closures, so that a callback can still copy the module.
        hooks = {"_call_batch_hook": partial(_call_batch_hook, module)}
        if self._is_overridden("on_train_epoch_end"):
            hooks["on_train_epoch_end"] = partial(_end_epoch, module.on_train_epoch_end)
        undo.enter_context(replacing(module, **hooks))
        earlier = gc.get_objects()  # Schedules have no common class, and none tells when it was made.
        with with_lengths_of(stand_in, loader.dataset):
            trainer.strategy.setup_optimizers(trainer)
        if not {id(each.scheduler) for each in trainer.lr_scheduler_configs}.isdisjoint(map(id, earlier)):
            raise refusal(READY_MADE, "make it in configure_optimizers")
        self._verify_optimizers()

    def prepare(self, keep: list[Any]) -> None:
        """Do `PrivateJob.prepare`."""
        trainer, module = self._trainer, self._module
        schedules = [each.scheduler for each in trainer.lr_scheduler_configs]

        def unsearched() -> list[object]:
            # The trainer's loops, loggers and callbacks hold the data, or have threads.
            parts = [each for each in vars(trainer).values() if each is not trainer.datamodule]
            held = [*vars(module).values(), *getattr(trainer.datamodule, "__dict__", {}).values()]
            return [*parts, self._loader.dataset, *(each for each in held if isinstance(each, Dataset | DataLoader))]

        loss = TrainerLoss(module, self._loss_of_row(), trainer.optimizers, schedules, [], unsearched)
        self.job.prepare(loss, keep)

    @contextmanager
    def validating(self) -> Iterator[None]:
        """Let p2pfl run the validation, which the trainer itself leaves out."""
        with replacing(self._trainer, **self._validation):
            yield

    def _begin_step(self, *_: Any, **__: Any) -> Tensor:
        if self._has_stepped:
            raise refusal(_REPEATS_LOSS, _PLAIN_OPTIMIZER)
        return torch.full((), math.nan, device=self._module.device, requires_grad=True)

    def _backward(self, *_: Any, **__: Any) -> None:
        self._has_stepped = True
        self.job.step()

    def end_batch(self) -> None:
        self._has_stepped = False

    def _loss_of_row(self) -> Callable[[Any], Tensor]:
        trainer, module = self._trainer, self._module
        loggers = [each for each in module.modules() if isinstance(each, self._library.LightningModule)]
        has_index = self._library.utilities.signature_utils.is_param_in_hook_signature
        takes_index = has_index(module.training_step, "batch_idx", min_args=2)

        def loss_of(batch: Any) -> Tensor:
            with ExitStack() as contexts:
                for each in loggers:
                    contexts.enter_context(replacing(each, log=_ignore, log_dict=_ignore))
                batch = module._on_before_batch_transfer(trainer.precision_plugin.convert_input(batch))
                batch = trainer.strategy.batch_to_device(batch)
                index = [max(trainer.fit_loop.epoch_loop.batch_idx, 0)] if takes_index else []
                with trainer.precision_plugin.train_step_context():
                    outputs = module.training_step(batch, *index)
            loss: Tensor = outputs["loss"] if isinstance(outputs, Mapping) else outputs
            return loss

        return loss_of

    def _replace_settings(self, undo: ExitStack) -> list[str]:
        """Return the names of those that the script will miss."""
        trainer, job = self._trainer, self.job
        settings = {"accumulate_grad_batches": 1, "limit_train_batches": 1.0}
        names = [name for name, value in settings.items() if repr(getattr(trainer, name)) != repr(value)]
        if trainer.enable_validation:
            names += ["the sanity check", "the trainer's own validation"]
        validation = {"limit_val_batches": 0, "val_check_interval": 1.0, "check_val_every_n_epoch": 1}
        undo.enter_context(replacing(trainer, **settings, **validation, _val_check_time_interval=None))
        undo.enter_context(replacing(trainer.fit_loop, max_epochs=job.epochs, min_epochs=0))
        max_steps = job.total if trainer.max_steps >= 0 else trainer.max_steps
        undo.enter_context(replacing(trainer.fit_loop.epoch_loop, max_steps=max_steps, min_steps=None))
        return names

    def _replace_callbacks(self, undo: ExitStack) -> list[str]:
        """Take out those that would end or change the steps, and let checkpoints keep the latest model."""
        trainer = self._trainer
        off = [each for name in _SWITCHED_OFF for each in self._callbacks_of(name)]
        names = [type(each).__name__ for each in off]
        undo.enter_context(replacing(trainer, callbacks=[each for each in trainer.callbacks if each not in off]))
        for each in trainer.callbacks:
            hook = each.on_train_epoch_end  # That of a `LambdaCallback` is no method.
            is_own = not str(getattr(hook, "__module__", "")).startswith(f"{self._library.__name__}.")
            if is_own and each not in self._callbacks_of("Checkpoint"):  # A checkpoint that fails must still raise.
                undo.enter_context(replacing(each, on_train_epoch_end=partial(_end_epoch, hook)))
        for checkpoint in self._callbacks_of("ModelCheckpoint"):
            undo.enter_context(replacing(checkpoint, _save_on_train_epoch_end=True))
            if checkpoint.monitor is not None:
                names.append(f"the choice of a checkpoint by {checkpoint.monitor}")
                has_metric = f"{{{checkpoint.monitor}" in (checkpoint.filename or "")  # which would read 0
                filename = None if has_metric else checkpoint.filename
                undo.enter_context(replacing(checkpoint, monitor=None, filename=filename))
        return names

    def _verify_settings(self) -> None:
        trainer, module = self._trainer, self._module
        if not module.automatic_optimization:
            raise refusal("manual optimization", "let training_step return the loss, with automatic_optimization=True")
        if "dataloader_iter" in signature_of(module.training_step).parameters:
            raise refusal("a training_step that takes dataloader_iter", "let it take a batch")
        if trainer.train_dataloader is not None:  # The module has got a length that shows the number of rows.
            raise refusal("estimated_stepping_batches before configure_optimizers", "read it only in that method")
        if self._is_overridden("backward"):
            raise refusal("a module's own backward", "remove that method")
        for name in ("fast_dev_run", "overfit_batches", "reload_dataloaders_every_n_epochs"):
            if getattr(trainer, name):
                raise refusal(name, "remove it, since the job sets the batches")
        for name, step in _REFUSED.items():
            if found := self._callbacks_of(name):
                raise refusal(type(found[0]).__name__, f"remove it, {step}")

    def _verify_optimizers(self) -> None:
        trainer, job = self._trainer, self.job
        for optimizer in trainer.optimizers:
            # Sharpness-aware minimization has no class in torch, and its usual ones have these two halves of a step.
            if isinstance(optimizer, LBFGS) or hasattr(optimizer, "second_step"):
                raise refusal(f"{type(optimizer).__name__}, {_REPEATS_LOSS}", _PLAIN_OPTIMIZER)
        for each in trainer.lr_scheduler_configs:
            if each.reduce_on_plateau:
                stop(FOLLOWS_METRIC.format(kind=type(each.scheduler).__name__))
            if each.interval == "step":
                calls, length = job.epochs * (job.steps // each.frequency), "estimated_stepping_batches"
            else:
                calls, length = job.epochs // each.frequency, "max_epochs"
            job.verify_schedule(each.scheduler, calls, f"size it by self.trainer.{length}")

    def _is_overridden(self, name: str) -> bool:
        return getattr(type(self._module), name) is not getattr(self._library.LightningModule, name)

    def _callbacks_of(self, name: str) -> list[Any]:
        kind = getattr(self._library.callbacks, name)
        return [each for each in self._trainer.callbacks if isinstance(each, kind)]


def _ignore(*_: Any, **__: Any) -> None:
    pass


def _call_batch_hook(module: Any, name: str, batch: Any, *arguments: Any) -> Any:
    return batch if isinstance(batch, NoRows) else type(module)._call_batch_hook(module, name, batch, *arguments)


def _end_epoch(hook: Callable[..., object], *arguments: Any) -> None:
    """Call the hook of a module or a callback. Many read losses or metrics there, which DP-SGD withholds."""
    try:
        hook(*arguments)
    except P2pflError:
        raise
    except Exception as error:  # noqa: BLE001 - the script's code, in a round that is paid for
        warn_of_data(_HOOK_FAILED.format(reason=reason_of(error)))
