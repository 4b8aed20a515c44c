"""The callback that makes the `Trainer` of Hugging Face's `transformers` a member of a federation.

`TrainerRounds` divides the trainer's steps among the federation's rounds. This file connects it to the trainer's hooks:

    train             in a job with DP-SGD, lets `PrivateTrainer` replace the loader and the step
    on_train_begin    joins the federation
    on_step_end       counts the step; after a round's last one, `RoundEnds` then exchanges the model for the average
    on_train_end      gives the model the last average; `_AfterAll` then leaves the federation

Each hook gets the trainer's model, optimizer and data loader as keyword arguments, here `**parts`.

After a restart of the script, p2pfl restores the model and the optimizer, but the trainer believes that it begins anew.
The callback then corrects the trainer's step, its epoch, and its position in the data.
"""

import copy
import inspect
import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import wraps
from numbers import Real
from pathlib import Path
from typing import Any

import torch
from torch.optim.lr_scheduler import ReduceLROnPlateau
from transformers import (
    DefaultFlowCallback,
    EarlyStoppingCallback,
    Trainer,
    TrainerCallback,
    TrainerControl,
    TrainerState,
    TrainingArguments,
    __version__,
)

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.terms.shared import EXAMPLES
from p2pfl.script.callbacks.evaluation import default_evaluate, plain_metrics
from p2pfl.script.callbacks.hugging_face_checkpoints import (
    LAST_FILE,
    checkpoint_at,
    checkpoints_of,
    stateful_parts,
    stateless_callbacks,
)
from p2pfl.script.callbacks.hugging_face_private import PrivateTrainer
from p2pfl.script.callbacks.hugging_face_rounds import RoundEnds
from p2pfl.script.callbacks.hugging_face_short_step import filling_short_step
from p2pfl.script.callbacks.private_job import has_dp_sgd
from p2pfl.script.callbacks.reference import renew_references
from p2pfl.script.callbacks.replacing import replacing
from p2pfl.script.callbacks.rounds import LOCAL_CHECKPOINT, STOPS_ALONE, TrainerRounds
from p2pfl.script.callbacks.versions import verify_version
from p2pfl.script.model.weights import Evaluate
from p2pfl.script.optimizers.state import unfreeze_again
from p2pfl.script.role import trial_output
from p2pfl.script.session import Session
from p2pfl.script.sharing.metric_kinds import CountedExamples, weighted_mean
from p2pfl.script.sharing.torch_metrics import is_metric
from p2pfl.script.warning import Mistake, warn

OLDEST = "4.52.1"
"""Earlier ones do not count the short last step of an epoch, so a restart would change the result."""
_NO_METRICS = ("_runtime", "_per_second", "_preparation_time", "epoch", "num_input_tokens_seen")
"""The endings of what `Trainer.evaluate` returns beside metrics."""
_BEST_MODEL_IGNORED = Mistake(
    "best-model-ignored",
    "the model ends with the last average, in spite of load_best_model_at_end",
    "to end with the best global model, run the trial or propose the job with --set training.monitor={monitor} "
    "--set training.monitor_mode={mode}",
    caller="p2pfl",
)


class HuggingFaceCallback(TrainerCallback):
    """Makes a `transformers.Trainer` a member: `Trainer(..., callbacks=[p2pfl.HuggingFaceCallback()])`.

    One call of `train` spans all rounds, among which its steps are divided evenly. Afterwards the model has the last
    average. A script that is started again goes on with its optimizer, schedule and step.

    Args:
        folder: the member's folder, with a charter that all have signed. `p2pfl run` needs none.
        options: further arguments of `p2pfl.join`, such as `job`, `examples` or `evaluate`. Under `p2pfl run`, with
            shared metrics or with `training.patience`, `evaluate` defaults to the trainer's, on its `eval_dataset`;
            None turns that off. A job with DP-SGD also takes `persons`, `public_shapes`, `held_out`,
            `held_out_persons` and `outputs`, as `federation.private` does.

    Attributes:
        metrics: after the training, the final model's metrics over all members, if the job shares them.
    """

    def __init__(self, folder: str | Path | None = None, **options: Any) -> None:
        self._folder = folder
        self._options = options
        self.metrics: dict[str, Any] = {}
        self._rounds: TrainerRounds
        self._round_ends: RoundEnds
        self._private: PrivateTrainer | None = None
        self._has_restarted = False
        self._interrupted_epoch = ExitStack()
        self._has_begun_after_last_round = False
        """Whether the script has no step left, not even to repeat. A trainer cannot be stopped before its first step.
        `on_train_end` undoes that step by loading the last average, and until then the trainer must not save."""

    def _before_loop(self, trainer: Any, undo: ExitStack) -> None:
        """In a job with DP-SGD, join before the trainer makes its loader and its schedule."""
        verify_version("transformers", __version__, OLDEST)
        _verify_model(trainer.model)
        undo.callback(setattr, self, "_private", None)
        if has_dp_sgd(self._folder, self._options.get("job")):
            evaluate = _evaluate_for(trainer, self._options, lambda: private.evaluating())  # noqa: PLW0108 - made next
            options = self._options | {"evaluate": evaluate, "tokenizer": _tokenizer_of(trainer)}
            self._private = private = PrivateTrainer(trainer, self._folder, options, undo)

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **parts: Any
    ) -> None:
        """Join, and wait for the first round's model."""
        verify_version("transformers", __version__, OLDEST)
        _verify_model(parts["model"])
        _verify_settings(args, state)
        optimizer = parts["optimizer"]
        keep = [optimizer, parts["lr_scheduler"], getattr(optimizer, "scaler", None)]
        trainer = _trainer_with(state)
        handler = trainer.callback_handler
        if any(isinstance(each, EarlyStoppingCallback) for each in handler.callbacks):
            warn(STOPS_ALONE.format(name="EarlyStoppingCallback"))
        options = self._options | {"evaluate": _evaluate_for(trainer, self._options)}
        options["tokenizer"] = _tokenizer_of(trainer)
        if self._private is not None:
            self._private.prepare(keep)
        in_epoch = _steps_per_epoch(parts["train_dataloader"], args)

        def before_start(session: Session) -> None:
            _warn_of_best_model(args, session)
            renew_references(session, trainer)

        self._rounds = TrainerRounds(
            self._folder,
            parts["model"],
            keep,
            state.max_steps,
            options,
            steps_in_epoch=in_epoch,
            before_start=before_start,
            private=None if self._private is None else self._private.job,
        )
        # A new list, because the trainer is iterating over the old one.
        handler.callbacks = [_BeforeAll(), *_scripts_callbacks(handler), _AfterAll(self._rounds, trainer)]
        args.output_dir = str(trial_output() or self._rounds.unshared_folder(str(args.output_dir)))
        self._rounds.restore(stateful_parts(trainer), checkpoints_of(trainer), stateless_callbacks(trainer))
        self._round_ends = RoundEnds(self._rounds, trainer)
        self._has_restarted = self._rounds.steps.done > 0
        if self._has_restarted:
            _go_to_step(self._rounds.steps.done, trainer, parts["train_dataloader"])
            self._interrupted_epoch.enter_context(filling_short_step(trainer))
        self._has_begun_after_last_round = self._rounds.is_finished
        control.should_training_stop = self._rounds.is_finished

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **parts: Any) -> None:
        """Count the step. The trainer logs at the end of each round."""
        if self._has_restarted and (steps_per_epoch := _steps_per_epoch(parts["train_dataloader"], args)):
            state.epoch = state.global_step / steps_per_epoch  # The trainer counts from its own start.
        self._rounds.steps.count()
        self._round_ends.steps += 1
        if self._rounds.steps.is_round_due():
            control.should_log = True
        if self._has_begun_after_last_round:
            control.should_save = False

    def on_epoch_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **parts: Any) -> None:
        """Stop skipping batches: `_go_to_step` has set that for the epoch of the restart only."""
        del args, state
        self._interrupted_epoch.close()
        if self._has_restarted and hasattr(loader := parts["train_dataloader"], "skip_batches"):
            loader.skip_batches = 0
        if self._has_begun_after_last_round:
            control.should_save = False

    def on_train_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        """Give the model the last average."""
        del control
        self._round_ends.remove()
        has_loaded_best = bool(args.load_best_model_at_end) and state.best_model_checkpoint is not None
        self._rounds.take_last_average(has_loaded_checkpoint=has_loaded_best)
        self.metrics = self._rounds.metrics


def _hook_into(loop: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap the loop of `Trainer.train`. No hook comes before its loader: `add_callback` skips `on_init_end`."""

    @wraps(loop)
    def hooked(trainer: Trainer, *arguments: Any, **options: Any) -> Any:
        with ExitStack() as undo:
            for each in trainer.callback_handler.callbacks:
                if isinstance(each, HuggingFaceCallback):
                    each._before_loop(trainer, undo)
            return loop(trainer, *arguments, **options)

    return hooked


Trainer._inner_training_loop = _hook_into(Trainer._inner_training_loop)


def _tokenizer_of(trainer: Any) -> Any:
    return trainer.processing_class or getattr(trainer.data_collator, "tokenizer", None)


def _scripts_callbacks(handler: Any) -> list[Any]:
    return [each for each in handler.callbacks if not isinstance(each, _BeforeAll | _AfterAll)]


class _BeforeAll(TrainerCallback):
    """The first callback during `train`. After a restart it unfreezes, before others can freeze for the new epoch."""

    def on_epoch_begin(self, *_: Any, **parts: Any) -> None:
        unfreeze_again([parts["optimizer"]])


class _AfterAll(TrainerCallback):
    """The last callback during `train`, which sees what the others have done to the model."""

    def __init__(self, rounds: TrainerRounds, trainer: Any) -> None:
        self._rounds = rounds
        self._trainer = trainer
        self._handler = trainer.callback_handler
        self._output_dir = trainer.args.output_dir
        self._local_checkpoints: set[str] = set()
        self._is_resuming = rounds.is_resumed
        trainer._determine_best_metric = self._is_new_best  # No hook can keep a model from becoming the best.
        trainer._save_checkpoint = self._save_with_states

    def _save_with_states(self, *arguments: Any, **options: Any) -> Any:
        trainer = self._trainer
        folder = checkpoint_at(trainer, trainer.state.global_step).absolute()
        folders = {folder, *checkpoints_of(trainer)}
        endangered = folders if len(folders) > (trainer.args.save_total_limit or math.inf) else {folder}
        with self._rounds.saving(folder / LAST_FILE, endangered):
            return type(trainer)._save_checkpoint(trainer, *arguments, **options)

    def _is_new_best(self, *arguments: Any, **options: Any) -> bool:
        trainer = self._trainer
        return self._rounds.is_global and bool(type(trainer)._determine_best_metric(trainer, *arguments, **options))

    def on_epoch_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **parts: Any
    ) -> None:
        """After a restart, evaluate and save as was due after the step that has ended the last round."""
        is_resuming, self._is_resuming = self._is_resuming, False
        if not is_resuming:
            return
        trainer = self._trainer
        due = _due_after_step(args, state, _steps_per_epoch(parts["train_dataloader"], args))
        if self._rounds.owes_validation:
            if due.should_evaluate:
                is_best = self._is_new_best(metrics=trainer._evaluate(None, None), trial=None)
                due.should_save |= is_best and args.save_strategy == "best"
            if due.should_save:
                self._save_with_states(trainer.model_wrapped, trial=None)
                self._handler.on_save(args, state, control)
        elif due.should_evaluate and isinstance(trainer.lr_scheduler, ReduceLROnPlateau):
            with _unnoticed(trainer):  # The schedule was stored before that evaluation, and lacks its step.
                trainer._evaluate(None, None)

    def on_step_begin(self, *_: Any, **__: Any) -> None:
        self._rounds.begin_batch()

    def on_evaluate(self, *_: Any, **__: Any) -> None:
        self._rounds.states.store()

    def on_save(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        del args, control
        self._rounds.check_checkpoint()
        if not self._rounds.is_global:
            self._local_checkpoints.add(f"checkpoint-{state.global_step}")

    def on_train_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        del control
        self._handler.callbacks = _scripts_callbacks(self._handler)
        del self._trainer._determine_best_metric, self._trainer._save_checkpoint
        args.output_dir = self._output_dir  # After a trial, too, `save_model` writes where the script expects it.
        self._rounds.finish()
        best = state.best_model_checkpoint
        if best is not None and Path(best).name in self._local_checkpoints:
            warn(LOCAL_CHECKPOINT.format(path=best))


def _evaluate_for(
    trainer: Any, options: Mapping[str, Any], context: Callable[[], AbstractContextManager[None]] = nullcontext
) -> Evaluate | None:
    """Return the script's `evaluate`, or else the trainer's, in a form that can be called from a hook."""
    has_default = "evaluate" not in options and trainer.eval_dataset is not None
    function = (lambda _: trainer.evaluate()) if has_default else options.get("evaluate")
    if function is None:
        return None

    def evaluate(model: Any) -> Any:
        with context(), _unnoticed(trainer), _counting(trainer) as counts:
            metrics = function(model)
        is_from_trainer = isinstance(metrics, Mapping) and any(
            str(name).endswith("_steps_per_second") for name in metrics
        )
        if not is_from_trainer:
            return metrics
        metrics = {name: value for name, value in metrics.items() if not name.endswith(_NO_METRICS)}
        objects = {name: value for name, value in metrics.items() if is_metric(value)}  # which the script has added
        return plain_metrics(_with_examples(metrics, counts)) | objects

    return default_evaluate(lambda: evaluate(trainer.model)) if has_default else evaluate


@contextmanager
def _counting(trainer: Any) -> Iterator[dict[str, int]]:
    """Yield the number of examples in each evaluated dataset, by the prefix of its metrics. A stream has no length."""
    counts: dict[str, int] = {}
    loop = trainer.evaluation_loop

    def counted_loop(*arguments: Any, **options: Any) -> Any:
        output = loop(*arguments, **options)
        # The metrics of each rank are already over the examples of all.
        counts[options.get("metric_key_prefix", "eval")] = output.num_samples if trainer.is_world_process_zero() else 0
        return output

    with replacing(trainer, evaluation_loop=counted_loop):
        yield counts


def _with_examples(metrics: Mapping[str, Any], counts: Mapping[str, int]) -> dict[str, Any]:
    """Add the weights of the means. Of several datasets, each has its own."""
    weighted = {EXAMPLES: CountedExamples(sum(counts.values())), **metrics} if counts else dict(metrics)
    for name, value in metrics.items():
        prefixes = [prefix for prefix in counts if name.startswith(f"{prefix}_")]
        if len(counts) > 1 and prefixes and isinstance(value, Real):
            weighted[name] = weighted_mean(float(value), counts[max(prefixes, key=len)])
    return weighted


@contextmanager
def _unnoticed(trainer: Any) -> Iterator[None]:
    """Hide an evaluation from callbacks and logs. Else it would also cancel the trainer's own, if that is due."""
    callbacks = trainer.callback_handler.callbacks
    control = trainer.control
    logs = len(trainer.state.log_history)
    trainer.callback_handler.callbacks = []
    trainer.control = copy.copy(control)
    try:
        with torch.random.fork_rng(devices=[]):  # A loader draws a seed, which would change the training's numbers.
            yield
    finally:
        trainer.callback_handler.callbacks = callbacks
        trainer.control = control
        del trainer.state.log_history[logs:]


def _verify_model(model: Any) -> None:
    if not isinstance(model, torch.nn.Module):
        raise InvalidConfig(
            f"this trainer gives HuggingFaceCallback a {type(model).__name__}, which is no torch.nn.Module; train the "
            "module inside it with a plain transformers.Trainer, or in a loop of your own with p2pfl.join"
        )


def _verify_settings(args: TrainingArguments, state: TrainerState) -> None:
    if args.deepspeed:
        raise InvalidConfig("DeepSpeed steps its own copy of the weights, which no average reaches; use FSDP 2")
    if state.global_step:
        raise InvalidConfig("p2pfl itself goes on where the training was; call train() without resume_from_checkpoint")


def _warn_of_best_model(args: TrainingArguments, session: Session) -> None:
    if not args.load_best_model_at_end or session.training.monitor is not None:
        return
    name = args.metric_for_best_model or "loss"
    (monitor,) = plain_metrics({name: 0.0})
    warn(_BEST_MODEL_IGNORED.format(monitor=monitor, mode="max" if args.greater_is_better else "min"))


def _due_after_step(args: TrainingArguments, state: TrainerState, steps_per_epoch: int | None) -> TrainerControl:
    flow, due = DefaultFlowCallback(), TrainerControl()
    flow.on_step_end(args, state, due)
    if steps_per_epoch and state.global_step % steps_per_epoch == 0:
        flow.on_epoch_end(args, state, due)
    return due


def _go_to_step(step: int, trainer: Trainer, loader: Any) -> None:
    """Let a trainer that is about to begin go on after so many steps, at the same place in its epoch."""
    args = trainer.args
    trainer.state.global_step = step
    steps_per_epoch = _steps_per_epoch(loader, args)
    if steps_per_epoch:
        trainer.state.epoch = step / steps_per_epoch
    if steps_per_epoch and hasattr(loader, "skip_batches"):  # a loader of `accelerate`
        loader.skip_batches = step % steps_per_epoch * args.gradient_accumulation_steps
        set_epoch = loader.set_epoch  # The trainer counts epochs from its own start, and would shuffle otherwise.
        loader.set_epoch = lambda _: set_epoch(trainer.state.global_step // steps_per_epoch)
    # With these, the trainer divides its sums of losses by the right number of steps.
    vars(trainer).update(_globalstep_last_logged=step, _initial_global_step=step)


def _trainer_with(state: TrainerState) -> Trainer:
    """Return the trainer that calls a hook. Callbacks are not given it, so it is found on the call stack."""
    frame = inspect.currentframe()
    while frame is not None:
        trainer = frame.f_locals.get("self")
        if isinstance(trainer, Trainer) and trainer.state is state:
            return trainer
        frame = frame.f_back
    raise InvalidConfig("HuggingFaceCallback needs a transformers.Trainer; in a loop of your own, use p2pfl.join")


def _steps_per_epoch(loader: Any, args: TrainingArguments) -> int | None:
    """Return the optimizer's steps in an epoch; None for a stream, which has no length."""
    try:
        return math.ceil(len(loader) / args.gradient_accumulation_steps)
    except TypeError:
        return None
