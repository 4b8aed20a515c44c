"""Makes the `Trainer` of `transformers` train with DP-SGD.

Its loop stays, with the optimizer, the schedule, the clipping and the checkpoints. But it iterates over a stand-in
loader, and its `training_step` only sets the noisy gradients, for which `compute_loss` gets one row at a time.
"""

import math
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NoReturn

import torch
from torch import Tensor, nn
from transformers import EarlyStoppingCallback

from p2pfl.core.text import figure_text
from p2pfl.learning.dp_sgd.isolated_model import without_traces
from p2pfl.learning.dp_sgd.private_layers import held_still
from p2pfl.learning.loading.task_errors import reason_of
from p2pfl.learning.loading.weights import unwrapped
from p2pfl.script.callbacks.private_job import PrivateJob
from p2pfl.script.callbacks.private_loader import stand_in_loader
from p2pfl.script.callbacks.replacing import replacing
from p2pfl.script.model.leaves import is_instance
from p2pfl.script.privacy.rules import READY_MADE, refusal
from p2pfl.script.privacy.trainer_loss import TrainerLoss
from p2pfl.script.warning import Mistake, warn_of_data

_UNSEARCHED = (
    "train_dataset", "eval_dataset", "data_collator", "processing_class", "accelerator", "callback_handler",
    "lr_scheduler", "_memory_tracker", "_eval_dataloaders",
)  # fmt: skip
"""The trainer's data, and its parts that hold the data or have threads."""
_PLAIN_STEPS = ("transformers.trainer", "trl.trainer.sft_trainer")
"""The modules whose `training_step` only differentiates `compute_loss`."""
_FAILED = Mistake("evaluation-failed", "trainer.evaluate has failed, and training goes on: {reason}", "", "p2pfl")


class PrivateTrainer:
    """One call of `train` in a job with DP-SGD. `undo` gets what gives the trainer its own settings back.

    Raises:
        InvalidConfig: as `PrivateJob` does, or the trainer has a setting that DP-SGD cannot follow.
    """

    def __init__(self, trainer: Any, folder: str | Path | None, options: Mapping[str, Any], undo: ExitStack) -> None:
        _verify_settings(trainer)
        self._trainer = trainer
        self._own_methods = {"evaluate": trainer.evaluate, "predict": trainer.predict}
        self._loss: TrainerLoss
        args = trainer.args
        loader = _own_loader(trainer)
        options = dict(options)
        if is_instance(options.get("held_out"), "datasets", "Dataset"):
            options["held_out"] = trainer._remove_unused_columns(options["held_out"])
        self.job = job = PrivateJob(folder, trainer.model, loader, options)
        undo.push(lambda _, error, __: job.lifetime.close(error))
        settings = {name: value for name, value in _settings_for(args, job).items() if getattr(args, name) != value}
        stoppers = [each for each in trainer.callback_handler.callbacks if isinstance(each, EarlyStoppingCallback)]
        named = [name for name in settings if name not in ("max_steps", "num_train_epochs", "logging_nan_inf_filter")]
        job.tell_plan(["the epochs", "the batch size", *named, *(type(each).__name__ for each in stoppers)])
        others = [each for each in trainer.callback_handler.callbacks if each not in stoppers]
        stand_in = stand_in_loader(job.steps, loader.batch_size or 1, dict)
        undo.enter_context(replacing(args, **settings))
        undo.enter_context(replacing(trainer.callback_handler, callbacks=others))
        undo.enter_context(replacing(trainer, get_train_dataloader=lambda: stand_in, training_step=self._step))
        undo.enter_context(replacing(trainer, evaluate=self._print, predict=_refuse_prediction))

    def prepare(self, keep: list[Any]) -> None:
        """Do `PrivateJob.prepare`, once the trainer has made its optimizer and its schedule."""
        trainer = self._trainer
        model = unwrapped(trainer.model)
        schedule = trainer.lr_scheduler
        self.job.verify_schedule(schedule, self.job.total, "size it by the argument of create_scheduler")

        def unsearched() -> list[object]:
            return [trainer.state.log_history, *(getattr(trainer, name, None) for name in _UNSEARCHED)]

        optimizers = [trainer.optimizer]
        self._loss = TrainerLoss(model, _loss_of_row(trainer, model), optimizers, [schedule], [trainer], unsearched)
        model.train()
        with held_still(model):  # Frozen batch norms are in `eval` mode in the private steps too.
            self.job.prepare(self._loss, keep)

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        """Give the trainer its own `evaluate` and `predict` back, and afterwards undo what they have written."""
        with replacing(self._trainer, **self._own_methods), without_traces(self._loss):
            yield

    def _step(self, model: nn.Module, *_: Any, **__: Any) -> Tensor:
        trainer = self._trainer
        model.train()
        if callable(getattr(trainer.optimizer, "train", None)):
            trainer.optimizer.train()
        self.job.step()
        return torch.full((), math.nan, device=trainer.args.device)

    def _print(self, *arguments: Any, **options: Any) -> dict[str, float]:
        """Stand in for `evaluate`, if a callback calls that. Its metrics could steer the optimizer, so none returns."""
        trainer = self._trainer
        try:
            with self.evaluating(), replacing(trainer.callback_handler, callbacks=[]), replacing(trainer, log=_ignore):
                metrics = trainer.evaluate(*arguments, **options)
            figures = "  ".join(f"{name} {figure_text(float(value))}" for name, value in metrics.items())
        except Exception as error:  # noqa: BLE001 - no row may end a training
            warn_of_data(_FAILED.format(reason=reason_of(error)))
        else:
            sys.stderr.write(f"p2pfl: step {trainer.state.global_step}: {figures}\n")
        return {}


def _ignore(*_: Any, **__: Any) -> None:
    pass


def _refuse_prediction(*_: Any, **__: Any) -> NoReturn:
    """Refuse before any row is read. A bad one would end the round, and the caller needs results, which could steer."""
    raise refusal("trainer.predict during the training", "call it after train(), or in HuggingFaceCallback(evaluate=)")


def _loss_of_row(trainer: Any, model: nn.Module) -> Callable[[Any], Tensor]:
    def loss_of(batch: Any) -> Tensor:
        # A subclass may count the batch's tokens in another way. After a restart, the object has another method.
        (inputs,), items = type(trainer).get_batch_samples(trainer, iter([dict(batch)]), 1, trainer.args.device)
        with replacing(trainer, log=_ignore), trainer.compute_loss_context_manager():
            loss: Tensor = trainer.compute_loss(model, trainer._prepare_inputs(inputs), num_items_in_batch=items)
        return loss

    return loss_of


def _own_loader(trainer: Any) -> Any:
    """Return the training loader, without the wrapper of `accelerate`, and without an order that reads the rows."""
    in_order = {"train_sampling_strategy": "sequential", "group_by_length": False}
    with replacing(trainer.args, **in_order), replacing(trainer.accelerator, prepare=lambda loader: loader):
        return trainer.get_train_dataloader()


def _settings_for(args: Any, job: PrivateJob) -> dict[str, Any]:
    settings = {
        "max_steps": job.total,
        "num_train_epochs": job.epochs,
        "logging_nan_inf_filter": False,
        "gradient_accumulation_steps": 1,
        "eval_strategy": type(args.eval_strategy)("no"),
        "eval_on_start": False,
        "load_best_model_at_end": False,
        "metric_for_best_model": None,
        "include_num_input_tokens_seen": "no" if isinstance(args.include_num_input_tokens_seen, str) else False,
    }
    if args.warmup_steps >= 1:  # Scripts compute it from the number of rows. A share stays.
        settings["warmup_steps"] = max(job.total // 10, 1)
    if args.save_strategy == "best":
        settings["save_strategy"] = type(args.save_strategy)("epoch")
    return settings


def _verify_settings(trainer: Any) -> None:
    args = trainer.args
    if args.n_gpu > 1:
        raise refusal("several GPUs", "choose one with CUDA_VISIBLE_DEVICES")
    if args.auto_find_batch_size:
        raise refusal("auto_find_batch_size", "remove it, since the job sets the batches")
    if trainer.hp_search_backend is not None:
        raise refusal("hyperparameter_search", "call train() with fixed settings")
    if trainer.lr_scheduler is not None and not trainer._created_lr_scheduler:
        raise refusal(
            READY_MADE, "give optimizers=(optimizer, None), and set lr_scheduler_type or override create_scheduler"
        )
    if getattr(args, "packing", False):
        raise refusal("packing, which joins rows", "set packing=False")
    if any(name in (kind := getattr(args.optim, "value", args.optim)) for name in ("lomo", "layerwise")):
        raise refusal(f"the optimizer {kind}, which steps during the backward pass", "choose another optim")
    owners = [each for each in type(trainer).__mro__ if "training_step" in vars(each)]
    if "training_step" in vars(trainer) or any(each.__module__ not in _PLAIN_STEPS for each in owners):
        raise refusal(f"the training_step of {owners[0].__name__}", "remove it, and compute the loss in compute_loss")
