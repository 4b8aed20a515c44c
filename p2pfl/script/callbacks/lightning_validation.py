"""Runs Lightning's validation in the middle of `fit`, and finds the sums behind what the module logs.

Lightning has no public way to do either.
"""

import copy
import threading
import warnings
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial
from importlib import import_module
from operator import itemgetter
from typing import Any

from p2pfl.core.terms.shared import EXAMPLES, MAX_SHARED_NUMBERS
from p2pfl.script.callbacks.replacing import replacing
from p2pfl.script.sharing.metric_kinds import Additive, CountedExamples, Local, parts_of, weighted_mean
from p2pfl.script.sharing.numbers import array_of, is_tensor
from p2pfl.script.sharing.torch_metrics import is_metric, read_metric

_EXTREME = 'is logged with reduce_fx="max" or "min", which no sum gives; log a mean, or give the callback evaluate='


def validate(trainer: Any) -> dict[str, Any]:
    """Run the validation loop, and return what the module has logged, with `examples`."""
    sources = _Sources(trainer.fit_loop.epoch_loop.val_loop, trainer.lightning_module)
    with sources.watching():
        logged = logged_in_validation(trainer)
    metrics = {name: sources.metric(name, value) for name, value in logged.items()}
    return metrics | {EXAMPLES: CountedExamples(sources.examples)}


def logged_in_validation(trainer: Any) -> dict[str, Any]:
    """Run the validation loop, and return its part of `callback_metrics`.

    `Trainer.validate` would tear the training down. Callbacks, loggers and schedules see nothing of this pass.
    """
    loop = trainer.fit_loop.epoch_loop.val_loop
    earlier = trainer._logger_connector._callback_metrics
    connector = type(trainer._logger_connector)(trainer)
    connector._callback_metrics.update(earlier)  # The module's hooks may read them.
    connector.log_metrics = lambda *_, **__: None
    with (
        replacing(trainer, callbacks=_ForOtherThreads(trainer.callbacks), _logger_connector=connector),
        replacing(trainer, state=copy.copy(trainer.state), _last_val_time=0.0),
        replacing(trainer.lightning_module, _current_fx_name=None),
        replacing(loop, _has_run=False, batch_progress=type(loop.batch_progress)()),
    ):
        trainer.validating = True
        try:
            loop.run()
        finally:
            connector.reset_results()
    return {name: value for name, value in connector._callback_metrics.items() if value is not earlier.get(name)}


class _ForOtherThreads(list[Any]):
    """An empty list, in which other threads still find the callbacks. Rich's progress bar looks itself up in one."""

    def __init__(self, callbacks: list[Any]) -> None:
        self._callbacks = callbacks
        self._thread = threading.get_ident()

    def __iter__(self) -> Iterator[Any]:
        return iter(() if threading.get_ident() == self._thread else self._callbacks)


class _Sources:
    """Reads the states of logged metrics before the module or Lightning resets them."""

    def __init__(self, loop: Any, module: Any) -> None:
        self._loop = loop
        self._module = module
        self._step = loop._evaluation_step
        self._end_epoch = loop._on_evaluation_epoch_end
        self._log = module.log
        self._utilities = import_module(type(loop).__module__.partition(".loops.")[0] + ".utilities.data")
        self._metrics: dict[str, Additive | Local] = {}
        self._computed: list[tuple[Any, Additive]] = []
        """Each single number that a `compute()` has returned at the end of the epoch, with its states."""
        self._weights: set[int] = set()
        self._rows = 0

    @contextmanager
    def watching(self) -> Iterator[None]:
        with replacing(self._loop, _evaluation_step=self._counted_step, _on_evaluation_epoch_end=self._watched_end):
            yield

    @property
    def examples(self) -> int:
        """The weight that Lightning has given this rank's means, if they have one; else the rows of its batches."""
        return max(self._weights) if len(self._weights) == 1 else self._rows or max(self._weights, default=0)

    def metric(self, name: str, logged: Any) -> Any:
        """Return a logged value in the form that can be added over members."""
        metric = self._metrics.get(name, logged)
        return replace(metric, compute=lambda _: logged) if isinstance(metric, Local) else metric

    def _counted_step(self, batch: Any, *arguments: Any, **options: Any) -> None:
        with suppress(Exception), warnings.catch_warnings(action="ignore"):  # Such a module logs with `batch_size=`.
            self._rows += self._utilities.extract_batch_size(batch)
        self._step(batch, *arguments, **options)

    def _watched_end(self) -> None:
        results = self._loop._results
        for result in results.values():
            if result.meta.on_epoch and not result.has_reset and (metric := self._of_steps(result)) is not None:
                self._metrics |= dict.fromkeys(results._forked_name(result, on_step=False), metric)
        with replacing(self._module, log=self._watched_log), ExitStack() as watched:
            for each in filter(is_metric, self._module.modules()):
                watched.enter_context(replacing(each, compute=partial(self._watched_compute, each, each.compute)))
            self._end_epoch()

    def _of_steps(self, result: Any) -> Additive | Local | None:
        """Return what the steps have logged under one name; None for a plain mean."""
        if not result.is_tensor:
            return read_metric(result.value)
        if result.meta.is_sum_reduction:
            return Additive("Sum", {"sum": array_of(result.value)}, itemgetter("sum"), is_empty=False)
        if not result.meta.is_mean_reduction:
            return Local(lambda _: result.value, _EXTREME)
        weight = int(result.cumulated_batch_size)
        if self._loop.num_dataloaders > 1:
            return weighted_mean(float(result.value / weight), weight)
        self._weights.add(weight)
        return None

    def _watched_compute(self, metric: Any, compute: Callable[[], Any]) -> Any:
        read = read_metric(metric)
        result = compute()
        parts = {key: part for key, part in parts_of("", result).items() if is_tensor(part) and part.numel() == 1}
        if isinstance(read, Additive):
            # Each part is shared with all the states. Those of very many classes would not fit, and stay means.
            repeated = (len(parts) - 1) * sum(state.size for state in read.states.values())
            if repeated <= MAX_SHARED_NUMBERS // 2:
                self._computed += [(part, read.part(key, float(part))) for key, part in parts.items()]
        return result

    def _watched_log(self, name: str, value: Any, *arguments: Any, **options: Any) -> None:
        """Also find the metric in `self.log("auc", self.auc.compute())`, which would else become a mean of AUCs."""
        if is_metric(value):
            self._metrics[name] = read_metric(value)
        for result, metric in self._computed:
            # `auc *= 100` changes the result in place.
            if result is value and repr(float(value)) == repr(metric.logged):  # As texts, two NaNs are equal.
                self._metrics[name] = metric
        self._log(name, value, *arguments, **options)
