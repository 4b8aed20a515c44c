"""The callback that makes Lightning's `Trainer` a member, by connecting its hooks to `TrainerRounds`."""

import math
import signal
import sys
import threading
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, nullcontext
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, Any

import torch.distributed as dist
from torch import Tensor

from p2pfl.core.errors import InvalidConfig
from p2pfl.script.callbacks.evaluation import default_evaluate
from p2pfl.script.callbacks.lightning_checkpoints import KeptCheckpoint, files_of, skip_step
from p2pfl.script.callbacks.lightning_internals import Counters
from p2pfl.script.callbacks.lightning_private import PrivateFit
from p2pfl.script.callbacks.lightning_validation import logged_in_validation, validate
from p2pfl.script.callbacks.private_job import has_dp_sgd
from p2pfl.script.callbacks.rounds import LOCAL_CHECKPOINT, STOPS_ALONE, TrainerRounds
from p2pfl.script.callbacks.versions import verify_version
from p2pfl.script.joined import kept_objects
from p2pfl.script.optimizers.state import unfreeze_again
from p2pfl.script.role import trial_output
from p2pfl.script.warning import Mistake, warn

# Lightning is published under two names, and a trainer takes only the callbacks of its own package.
if not TYPE_CHECKING and "pytorch_lightning" in sys.modules and "lightning.pytorch" not in sys.modules:
    from pytorch_lightning import Callback, LightningModule, Trainer, __version__, callbacks
    from pytorch_lightning.utilities.seed import isolate_rng
else:
    from lightning import __version__
    from lightning.pytorch import Callback, LightningModule, Trainer, callbacks
    from lightning.pytorch.utilities.seed import isolate_rng

OLDEST = "2.2.0"
_NO_LIMIT = -1
"""Lightning's `max_steps` if there is none."""
_DEFAULT_EPOCHS = 1000
"""Lightning's `max_epochs` if the script sets no limit."""
_AVERAGING = (callbacks.StochasticWeightAveraging, getattr(callbacks, "WeightAveraging", ()))
"""Older releases of Lightning lack the second."""


class LightningCallback(Callback):
    """Makes Lightning's `Trainer` a member: `Trainer(max_epochs=10, callbacks=[p2pfl.LightningCallback()])`.

    One call of `fit` spans all rounds, among which its steps are divided evenly. Afterwards the module has the last
    average. A script that is started again goes on with its optimizers, schedules, epoch and step.

    Args:
        folder: the member's folder, with a charter that all have signed. `p2pfl run` needs none.
        options: further arguments of `p2pfl.join`, such as `job`, `examples` or `evaluate`. Under `p2pfl run`, with
            shared metrics or with `training.patience`, `evaluate` defaults to the module's `validation_step`;
            None turns that off. A job with DP-SGD also takes `persons`, `public_shapes`, `held_out`,
            `held_out_persons` and `outputs`, as `federation.private` does.

    Attributes:
        metrics: after the training, the final model's metrics over all members, if the job shares them.
    """

    def __init__(self, folder: str | Path | None = None, **options: Any) -> None:
        self._folder = folder
        self._options = options
        self.metrics: dict[str, Any] = {}
        self._rounds: TrainerRounds | None = None
        """None outside of `fit`."""
        self._private: PrivateFit | None = None
        self._undo = ExitStack()
        """Gives the trainer back what is replaced during `fit`."""
        self._is_fitting = False
        self._losses: list[Tensor] = []
        """The loss of each batch of this round."""
        self._global_step = 0
        """`trainer.global_step` as it was after the previous batch."""
        self._planned_epoch_steps: int | None = None
        """The steps that an epoch has in the plan; None unless the number of epochs ends the training."""
        self._has_trained = False
        """Whether this `fit` has had a batch. One after the job's end may have none, and must then change no file."""

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Refuse a call of the trainer from within its `fit`, which that would not survive."""
        del pl_module
        if self._is_fitting:
            raise InvalidConfig(
                "the trainer cannot be called during its fit; without evaluate=, p2pfl runs validation_step itself"
            )
        if stage == "fit":  # No hook comes between the module's `setup`, which may make the rows, and the schedules.
            vars(trainer.strategy)["setup_optimizers"] = self._set_up_optimizers
            self._undo.callback(vars(trainer.strategy).pop, "setup_optimizers", None)

    def _set_up_optimizers(self, trainer: Trainer) -> None:
        """In a job with DP-SGD, join before the trainer makes its loader and its schedules."""
        del vars(trainer.strategy)["setup_optimizers"]
        with _ending_on_sigterm():
            if not has_dp_sgd(self._folder, self._options.get("job")):
                trainer.strategy.setup_optimizers(trainer)
                return
            _verify_settings(trainer)
            self._undo.callback(setattr, self, "_private", None)
            self._private = PrivateFit(trainer, self._folder, self._options_for(trainer), self._undo)

    def _options_for(self, trainer: Trainer) -> dict[str, Any]:
        def validated() -> dict[str, Any]:
            with nullcontext() if self._private is None else self._private.validating():
                return _validate(trainer)

        return {"evaluate": default_evaluate(validated) if trainer.enable_validation else None} | self._options

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Join, and wait for the first round's model."""
        _verify_settings(trainer)
        _verify_early_stopping(trainer)
        finetuners = _callbacks_of(trainer, callbacks.BaseFinetuning)
        counters = Counters(trainer, finetuners)
        schedules = [config.scheduler for config in trainer.lr_scheduler_configs]
        # The objects whose state the peer stores after each round.
        keep = [counters, *trainer.optimizers, *schedules]
        if (scaler := getattr(trainer.precision_plugin, "scaler", None)) is not None:
            keep.append(scaler)
        options = self._options_for(trainer)
        if self._private is not None:
            self._private.prepare(keep)
        planned = _planned_steps(trainer)
        self._planned_epoch_steps = None if planned in (None, trainer.max_steps) else _steps_in_epoch(trainer)
        self._is_fitting = True
        with _ending_on_sigterm():
            self._rounds = TrainerRounds(
                self._folder,
                pl_module,
                keep,
                planned,
                options,
                steps_in_epoch=self._planned_epoch_steps,
                unfreezes=bool(finetuners),
                private=None if self._private is None else self._private.job,
            )
        if self._rounds.steps.is_repeat:  # Checkpoints are due, and named, as at the last step.
            done = self._rounds.steps.done
            epochs, batches = 0, done * trainer.accumulate_grad_batches
            if math.isfinite(trainer.num_training_batches):
                epochs, steps = divmod(done, _steps_in_epoch(trainer))
                batches = epochs * int(trainer.num_training_batches) + steps * trainer.accumulate_grad_batches
            counters.load_state_dict({"epochs": epochs, "global_step": done, "all_batches": batches})
        self._losses = []
        self._global_step = trainer.global_step
        self._has_trained = False
        _choose_folders(trainer, self._rounds)
        _restore_callbacks(trainer, self._rounds, [*finetuners, *kept_objects(options.get("keep"))])
        _set_callbacks(trainer, [_BeforeAll(), *_callbacks_of(trainer), _AfterAll(self._rounds, counters, self._undo)])
        if self._rounds.is_finished:
            _stop(trainer)
        elif self._rounds.is_resumed:
            with counters.at_stored_batch():
                _end_stored_batch(trainer, self._rounds, counters)

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, *_: Any, **__: Any
    ) -> None:
        """Count the batch's steps, and if the round is complete, replace the model by the members' average.

        Lightning validates and writes its checkpoints after this hook, so these see the average.
        """
        if self._private is not None:
            self._private.end_batch()
        if self._rounds is None or self._rounds.is_finished:
            return
        if isinstance(outputs, Mapping) and isinstance(outputs.get("loss"), Tensor):
            # With gradient accumulation, Lightning has divided the loss by the number of batches in a step.
            self._losses.append(outputs["loss"].detach().float().mean() * trainer.accumulate_grad_batches)
        self._rounds.steps.count(self._steps_of_batch(trainer, pl_module))
        self._global_step = trainer.global_step
        self._has_trained = True
        if self._rounds.steps.is_round_due():
            loss = float(sum(self._losses) / len(self._losses)) if self._losses else math.nan
            self._losses = []
            # With float16 a loss may overflow. Lightning then skips the step, and the peer should not stop for it.
            with _ending_on_sigterm():
                self._rounds.next_round(loss if math.isfinite(loss) else None)
            if self._rounds.is_finished:
                _stop(trainer)
        for checkpoint in _callbacks_of(trainer, callbacks.ModelCheckpoint):
            if checkpoint.monitor is not None and not _may_be_best(checkpoint, self._rounds):
                skip_step(checkpoint, trainer.global_step)

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Give the module the last average. `_AfterAll` leaves the federation."""
        del pl_module
        self._is_fitting = False
        if self._rounds is not None:
            with _ending_on_sigterm():
                self._rounds.take_last_average()
            self.metrics = self._rounds.metrics
            for checkpoint in _callbacks_of(trainer, callbacks.ModelCheckpoint):
                if self._has_trained:
                    _warn_unless_global(checkpoint, self._rounds)
                    _renew_last(trainer, checkpoint)

    def teardown(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Forget the rounds, so that the trainer can be copied again."""
        del trainer, pl_module, stage
        if self._rounds is None:  # Otherwise `_AfterAll` follows.
            self._undo.close()
        self._rounds = None

    def on_exception(self, trainer: Trainer, pl_module: LightningModule, exception: BaseException) -> None:
        """Leave, and tell the other ranks why."""
        del pl_module
        self._is_fitting = False
        _detach(trainer)
        if self._rounds is not None:
            self._rounds.close(exception)
            self._rounds = None
        self._undo.__exit__(type(exception), exception, exception.__traceback__)

    def _steps_of_batch(self, trainer: Trainer, module: LightningModule) -> int:
        """Return the progress of the last batch, in the unit of `_planned_steps`.

        That is ordinarily 1 for an optimizer step. But if epochs end the training, each counts as planned, however
        many steps it has: accumulation or the loader may change, and a module may step its optimizers itself.
        """
        steps = trainer.global_step - self._global_step
        planned = self._planned_epoch_steps
        if planned is None:
            is_planned_in_steps = module.automatic_optimization or trainer.max_steps != _NO_LIMIT
            return steps if is_planned_in_steps else 1
        if module.automatic_optimization and not steps:
            return 0
        actual = _steps_in_epoch(trainer)
        earlier = trainer.fit_loop.epoch_loop.batch_idx // trainer.accumulate_grad_batches
        return planned * (earlier + 1) // actual - planned * earlier // actual


class _BeforeAll(Callback):
    """The first callback during `fit`. After a restart it unfreezes, before others can freeze for the new epoch."""

    def on_train_epoch_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        del pl_module
        unfreeze_again(trainer.optimizers)


class _AfterAll(Callback):
    """The last callback during `fit`, which sees what the others have done to the model."""

    def __init__(self, rounds: TrainerRounds, counters: Counters, undo: ExitStack) -> None:
        self._undo = undo
        self._rounds = rounds
        self._counters = counters

    def on_train_epoch_start(self, *_: Any, **__: Any) -> None:
        self._rounds.states.note_owed(None)
        self._counters.begin_epoch()

    def on_train_batch_start(self, *_: Any, **__: Any) -> None:
        self._rounds.begin_batch()

    def on_train_epoch_end(self, *_: Any, **__: Any) -> None:
        self._rounds.undo_train_mode()  # Lightning writes its checkpoints after this hook.
        self._rounds.states.store()

    def on_validation_end(self, *_: Any, **__: Any) -> None:
        self._rounds.states.store()

    def on_save_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        del trainer, pl_module
        self._rounds.check_checkpoint(checkpoint.get("state_dict", {}))

    def teardown(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        del pl_module, stage
        _detach(trainer)
        with self._undo:
            self._rounds.finish()


def _choose_folders(trainer: Trainer, rounds: TrainerRounds) -> None:
    checkpoints = _callbacks_of(trainer, callbacks.ModelCheckpoint)
    output = trial_output()
    folders = {
        folder: str(output.resolve() / Path(folder).name) if output else rounds.unshared_folder(folder)
        for folder in dict.fromkeys(str(each.dirpath) for each in checkpoints)
    }
    for checkpoint in checkpoints:
        checkpoint.dirpath = folders[str(checkpoint.dirpath)]


def _end_stored_batch(trainer: Any, rounds: TrainerRounds, counters: Counters) -> None:
    """After a restart, do what follows the batch that has ended the last round: validate, save, and step on a plateau.

    Only Lightning's own callbacks are called, and only if their metric is there. Others may need the epoch's batches.
    """
    # Schedules are stored before the validation, so they lack its step even if it has taken place.
    plateaus = {each.monitor for each in trainer.lr_scheduler_configs if each.reduce_on_plateau}
    kinds = (callbacks.ModelCheckpoint, callbacks.EarlyStopping)
    waiting = _callbacks_of(trainer, kinds) if rounds.owes_validation else []
    if counters.is_validation_due and (waiting or plateaus):
        with isolate_rng():
            trainer.callback_metrics.update(logged_in_validation(trainer))
    for each in waiting:
        if each.monitor is not None and each.monitor not in trainer.callback_metrics:
            continue
        if isinstance(each, callbacks.ModelCheckpoint) and each.monitor is not None and not rounds.is_global:
            continue
        if counters.is_validation_due:
            each.on_validation_end(trainer, trainer.lightning_module)
        if counters.has_ended_epoch:
            each.on_train_epoch_end(trainer, trainer.lightning_module)
    if plateaus and plateaus <= trainer.callback_metrics.keys() and counters.has_ended_epoch:
        trainer.fit_loop.epoch_loop.update_lr_schedulers("epoch", update_plateau_schedulers=True)


def _restore_callbacks(trainer: Any, rounds: TrainerRounds, kept: list[Any]) -> None:
    """Restore the callbacks that are not `kept` with the optimizers, and store them from now on with each save."""
    checkpoints = _callbacks_of(trainer, callbacks.ModelCheckpoint)
    stateful = {
        each.state_key: KeptCheckpoint(each, trainer) if each in checkpoints else each
        for each in _callbacks_of(trainer)
        if each in checkpoints or (type(each).state_dict is not Callback.state_dict and id(each) not in map(id, kept))
    }
    rounds.restore(stateful, (path for each in checkpoints for path in files_of(each)), _callbacks_of(trainer))
    rounds.note_chosen(Path(path) for each in checkpoints for path in each.best_k_models)
    save = trainer.save_checkpoint

    def save_with_states(filepath: str | Path, *arguments: Any, **options: Any) -> None:
        with rounds.saving(Path(filepath).absolute(), [Path(filepath).absolute()]):
            save(filepath, *arguments, **options)

    trainer.save_checkpoint = save_with_states


def _detach(trainer: Trainer) -> None:
    vars(trainer).pop("save_checkpoint", None)
    _set_callbacks(trainer, [each for each in _callbacks_of(trainer) if not isinstance(each, _BeforeAll | _AfterAll)])


def _may_be_best(checkpoint: callbacks.ModelCheckpoint, rounds: TrainerRounds) -> bool:
    # On a member's own data, its own weights often beat the global model, and would be kept as the best. And after a
    # repeated last step, a second copy of the job's result would push another model out of the top k.
    return rounds.is_global and not (
        rounds.steps.is_repeat and "result" in map(rounds.states.kind_of, checkpoint.best_k_models)
    )


def _warn_unless_global(checkpoint: callbacks.ModelCheckpoint, rounds: TrainerRounds) -> None:
    """Warn if `best_model_path` is no global model, because the checkpoint was never due when a round ended."""
    path = checkpoint.best_model_path
    if checkpoint.monitor is None:
        if rounds.states.kind_of(path) == "local":
            warn(LOCAL_CHECKPOINT.format(path=path))
    elif checkpoint.save_top_k and not path:
        warn(
            Mistake(
                "no-best-checkpoint",
                f"there is no best checkpoint by {checkpoint.monitor}, because none was due for a global model",
                "call trainer.save_checkpoint after fit",
                caller="p2pfl",
            )
        )


@contextmanager
def _ending_on_sigterm() -> Iterator[None]:
    """Let SIGTERM end a wait for other members. Lightning's handler only sets a flag, which the next batch reads."""
    handler = signal.getsignal(signal.SIGTERM)
    if not callable(handler) or threading.current_thread() is not threading.main_thread():
        yield
        return

    def end(number: int, frame: FrameType | None) -> None:
        if not (dist.is_available() and dist.is_initialized()):  # Else it broadcasts, which no waiting rank answers.
            handler(number, frame)
        raise SystemExit(128 + number)

    signal.signal(signal.SIGTERM, end)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, handler)


def _renew_last(trainer: Trainer, checkpoint: callbacks.ModelCheckpoint) -> None:
    """Make `last.ckpt` the final model. With `monitor`, Lightning writes it only beside a new best checkpoint."""
    path = checkpoint.last_model_path
    if checkpoint.save_last is True and path and not Path(path).is_symlink():
        trainer.save_checkpoint(path, weights_only=checkpoint.save_weights_only)


def _verify_settings(trainer: Trainer) -> None:
    verify_version(Trainer.__module__.partition(".")[0], __version__, OLDEST)
    if "deepspeed" in type(trainer.strategy).__name__.lower():
        raise InvalidConfig("DeepSpeed steps its own copy of the weights, which no average reaches; use DDP")
    if trainer.global_step and Path(trainer.ckpt_path or "").name.startswith("hpc_ckpt_"):
        raise InvalidConfig(
            f"under Slurm, Lightning has loaded {trainer.ckpt_path}, but p2pfl itself goes on where the training was; "
            "remove all hpc_ckpt files, and give the Trainer plugins=[SLURMEnvironment(auto_requeue=False)]"
        )
    if trainer.global_step:
        raise InvalidConfig("p2pfl itself goes on where the training was; call fit of a new Trainer, without ckpt_path")
    if averaging := _callbacks_of(trainer, _AVERAGING):
        raise InvalidConfig(
            f"{type(averaging[0]).__name__} puts its own copy of the weights in place of the global model, so members "
            "would end with different models; remove it from the trainer's callbacks"
        )
    if _callbacks_of(trainer, callbacks.ModelPruning):
        raise InvalidConfig(
            "ModelPruning renames the weights and masks others at each member, so they cannot be averaged; remove it "
            "from the trainer's callbacks, and prune the global model after the training"
        )


def _verify_early_stopping(trainer: Trainer) -> None:
    has_no_end = trainer.max_epochs == _DEFAULT_EPOCHS and trainer.max_steps == _NO_LIMIT
    if has_no_end and _callbacks_of(trainer, callbacks.EarlyStopping):
        raise InvalidConfig(
            f"the trainer plans {_DEFAULT_EPOCHS} epochs, so EarlyStopping would end it in the first rounds; set "
            "max_epochs to the epochs of all rounds together, and training.patience in place of EarlyStopping"
        )
    if stoppers := _callbacks_of(trainer, callbacks.EarlyStopping):
        warn(STOPS_ALONE.format(name=type(stoppers[0]).__name__))


def _callbacks_of(trainer: Any, kind: Any = object) -> list[Any]:
    return [each for each in trainer.callbacks if isinstance(each, kind)]


def _set_callbacks(trainer: Any, listed: list[Any]) -> None:
    """Give the trainer a new list. It is iterating over the old one."""
    trainer.callbacks = listed


def _stop(trainer: Trainer) -> None:
    """End the training. With a minimum, Lightning would train the last average on, and save that."""
    trainer.should_stop = True
    trainer.fit_loop.min_epochs = 0
    trainer.fit_loop.epoch_loop.min_steps = None


def _validate(trainer: Trainer) -> dict[str, Any]:
    with isolate_rng():  # A loader draws a seed, which would change the training's random numbers.
        return validate(trainer)


def _steps_in_epoch(trainer: Trainer) -> int:
    return math.ceil(trainer.num_training_batches / trainer.accumulate_grad_batches)


def _planned_steps(trainer: Trainer) -> int | None:
    """Return how many steps the trainer will make in all; None if it has no limit."""
    steps = trainer.estimated_stepping_batches
    return None if steps in (math.inf, _NO_LIMIT) else int(steps)
