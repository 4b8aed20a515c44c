"""Evaluates a model on examples, and predicts classes for inputs, batch by batch. The model is not changed."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from itertools import chain
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from p2pfl.core.errors import InvalidConfig, P2pflError, RoundFailed
from p2pfl.learning.examples import classes_in
from p2pfl.learning.metrics import IGNORED, evaluation_of
from p2pfl.learning.metrics import Evaluation as Evaluation  # noqa: PLC0414 - programs import it from here
from p2pfl.learning.metrics import Ranking as Ranking  # noqa: PLC0414
from p2pfl.learning.metrics import ranking as ranking  # noqa: PLC0414 - released tasks import it from here
from p2pfl.learning.nested import Nested, call, each, on_tensors, scores_in, tensors
from p2pfl.learning.record import note, record_of
from p2pfl.learning.task import Examples, Task, blame
from p2pfl.learning.tensors.copies import send

CHUNK = 1024
"""Examples per forward pass of a task without `evaluation_batch`. A guess: a layer of 32 filters on 32 by 32 pixels
takes 128 MiB."""
MAX_JOINED = 1 << 28
"""The most bytes of outputs that a task's loss and metrics get at once: 6 million examples with 10 classes. A guess."""


def evaluate(task: Task, model: nn.Module, examples: Examples) -> Evaluation:
    """Evaluate a classifier on examples.

    Raises:
        InvalidConfig: the model fails on these inputs.
        RoundFailed: the outputs are not finite.
    """
    return evaluation_of(*predict(task, model, examples), examples.targets.numpy())


def are_classes(outputs: Tensor, targets: Nested) -> bool:
    """Return whether a model is a classifier: it has outputs [n, 2+], and targets [n] are numbers of these classes."""
    if not isinstance(targets, Tensor):
        return False
    if outputs.ndim != 2 or outputs.shape[1] < 2 or targets.ndim != 1 or targets.is_floating_point():
        return False
    return bool(((targets >= 0) & (targets < outputs.shape[1])).all())


def measure(task: Task, model: nn.Module, examples: Examples) -> Evaluation | dict[str, float]:
    """Return the figures that a report shows of a model.

    For a classifier, these are an `Evaluation`, with the task's other metrics in its field `further`. For any other
    model they are the task's metrics by name, or its loss if it has no metrics.

    Raises:
        InvalidConfig: the model or the metrics fail.
        RoundFailed: the outputs are not finite.
    """
    metrics = score(task, model, examples)
    without_loss = {name: value for name, value in metrics.items() if name != "loss"}
    with blame(task, "model"):
        if not _is_classifier(model, examples):
            return without_loss or metrics
    without_loss.pop("accuracy", None)  # `Evaluation` has its own.
    return replace(evaluate(task, model, examples), further=without_loss)


def _is_classifier(model: nn.Module, examples: Examples) -> bool:
    first = next(_batches(model, examples))
    gives_only_scalars = all(tensor.ndim == 0 for tensor in tensors(first.outputs))  # such as its own loss
    if gives_only_scalars or classes_in(examples) is None:
        return False
    return are_classes(forward(model, examples), examples.targets)


def score(
    task: Task,
    model: nn.Module,
    examples: Examples,
    failure: Callable[[str], P2pflError] = InvalidConfig,
    *,
    only_loss: bool = False,
) -> dict[str, float]:
    """Return the task's loss and metrics of a model, by name.

    They are computed on all outputs at once. Only where these have different shapes or exceed `MAX_JOINED`, as those
    of language models do, each is a mean over parts, weighted by their numbers of examples. If targets are
    `IGNORED`, the default accuracy is that of all other targets.

    Raises:
        P2pflError: what `failure` returns, if the task fails.
    """
    device = _device_of(model)
    parts = []
    sizes = []
    with blame(task, "model", failure):
        for outputs, targets, count in _joined(_batches(model, examples)):
            with blame(task, "loss", failure), torch.no_grad():  # on the device, as in training
                loss = float(task.loss(*_on_device((outputs, targets), device)))
            with blame(task, "metrics", failure), torch.no_grad():
                metrics = {} if only_loss else task.metrics(outputs, targets)
                parts.append({"loss": loss} | {name: float(value) for name, value in metrics.items()})
            sizes.append(_size_of(targets, count))
    if len(parts) == 1:
        return parts[0]
    is_accuracy_by_targets = type(task).metrics is Task.metrics and any(size.ignored for size in sizes)
    means = {}
    for name in parts[0]:
        values = [part.get(name, np.nan) for part in parts]
        means[name] = _mean_of_parts(values, sizes, by_targets=is_accuracy_by_targets and name == "accuracy")
    return means


class _Size(NamedTuple):
    """The number of a part's examples, and of its counted and its ignored targets."""

    examples: int
    counted: int
    ignored: int


def _size_of(targets: Nested, examples: int) -> _Size:
    if not isinstance(targets, Tensor) or targets.is_floating_point():
        return _Size(examples, counted=examples, ignored=0)
    ignored = int((targets.long() == IGNORED).sum())
    return _Size(examples, targets.numel() - ignored, ignored)


def _mean_of_parts(values: list[float], sizes: list[_Size], *, by_targets: bool) -> float:
    """Return the weighted mean of a figure, without the NaN of parts in which no target counts."""
    kept = [at for at, size in enumerate(sizes) if size.counted or not np.isnan(values[at])]
    if not kept:
        return np.nan
    weights = [sizes[at].counted if by_targets else sizes[at].examples for at in kept]
    return float(np.average([values[at] for at in kept], weights=weights))


def predict(task: Task, model: nn.Module, inputs: Nested) -> tuple[NDArray[np.int64], NDArray[np.float64]]:
    """Return the most probable class of each input [n, ...], int64 [n], and all probabilities, float64 [n, classes].

    Raises:
        InvalidConfig: the model fails on these inputs, or does not return outputs [n, classes].
        RoundFailed: the outputs are not finite.
    """
    with blame(task, "model"):
        outputs = forward(model, inputs)
    if outputs.ndim != 2 or outputs.shape[1] < 2:
        shape = list(outputs.shape)
        raise InvalidConfig(f"{type(task).__name__}.model gave outputs of shape {shape}; a classifier gives [n, 2+]")
    if not bool(torch.isfinite(outputs).all()):
        raise RoundFailed("the model's outputs are not finite: training diverged; use the model of an earlier round")
    probabilities: NDArray[np.float64] = torch.softmax(outputs.double(), 1).numpy()
    return outputs.argmax(1).numpy(), probabilities


def forward(model: nn.Module, inputs: Nested) -> Tensor:
    """Return a model's outputs [n, ...] for inputs [n, ...] or for `Examples`; of several outputs, its logits.

    The model is in evaluation mode. Inputs and outputs are on the CPU, wherever the model is.
    """
    if not isinstance(inputs, Examples):
        inputs = Examples(inputs, torch.empty(len(next(tensors(inputs)))))
    return torch.cat([scores_in(batch.outputs) for batch in _batches(model, inputs)])


def has_one_output(model: nn.Module, examples: Examples) -> bool:
    """Return whether a model returns a tensor, and not a dict or a tuple."""
    first = next(_batches(model, examples.subset(torch.arange(1))))
    return isinstance(first.outputs, Tensor)


class _Batch(NamedTuple):
    """A model's outputs for `size` examples, and their targets."""

    outputs: Nested
    targets: Nested
    size: int


def _batches(model: nn.Module, examples: Examples) -> Iterator[_Batch]:
    """Yield the outputs for one batch after another, on the CPU."""
    device = _device_of(model)
    batch_size = record_of(model).evaluation_batch or CHUNK  # The task's choice is stored on its model.
    previous = None
    for chosen in torch.arange(len(examples)).split(batch_size):
        inputs, targets = examples.take(chosen)
        # Copying outputs to the CPU waits for the GPU. So each batch is yielded one turn late, after the copying of the
        # next inputs to the GPU has begun.
        sent = on_tensors(lambda tensor: send(tensor, device), inputs)
        if previous is not None:
            yield on_tensors(Tensor.cpu, previous)
        previous = _Batch(_outputs(model, sent), targets, len(chosen))
    yield on_tensors(Tensor.cpu, previous)


def _outputs(model: nn.Module, inputs: Nested) -> Nested:
    """Return the tensors that a model gives in evaluation mode. Other values, such as caches, become None."""
    # Not `inference_mode`: a tensor that the model keeps from there could never take part in training.
    with _evaluating(model), torch.set_grad_enabled(record_of(model).needs_gradients):
        try:
            outputs = call(model, inputs)
        except RuntimeError as error:
            if "require grad" not in str(error) or torch.is_grad_enabled():
                raise
            # The model takes derivatives in its forward pass, as models of physical forces do. Retry with gradients.
            note(model, needs_gradients=True)
            return _outputs(model, inputs)
    return each(lambda value: value.detach() if isinstance(value, Tensor) else None, outputs)


def _joined(batches: Iterator[_Batch]) -> Iterator[_Batch]:
    """Join consecutive batches as far as their shapes and the memory allow."""
    group: list[_Batch] = []
    group_bytes = 0
    group_shapes = None
    for batch in batches:
        shapes = _row_shapes(batch)
        batch_bytes = sum(tensor.nbytes for tensor in tensors(batch))
        fits_group = shapes is not None and shapes == group_shapes and group_bytes + batch_bytes <= MAX_JOINED
        if group and not fits_group:
            yield _concatenated(group)
            group = []
            group_bytes = 0
        group.append(batch)
        group_bytes += batch_bytes
        group_shapes = shapes
    yield _concatenated(group)


def _row_shapes(batch: _Batch) -> list[torch.Size] | None:
    """Return the shape of one example in each tensor of a batch; None if the batch cannot be joined with any other.

    It can if it has only tensors with a row for each example, and single numbers such as a mean loss.
    """
    # A list may have an item for each example, such as the boxes in each picture.
    if any(isinstance(part, list) and len(part) == batch.size for part in (batch.outputs, batch.targets)):
        return None
    target_values: list[object] = []
    each(target_values.append, batch.targets)  # Collects all values in the nested targets.
    if not all(isinstance(value, Tensor) for value in target_values):
        return None
    if any(tensor.ndim and len(tensor) != batch.size for tensor in tensors(batch)):
        return None
    return [tensor.shape[1:] for tensor in tensors(batch)]


def _concatenated(group: list[_Batch]) -> _Batch:
    """Return one batch with the examples of all batches of a group."""
    if len(group) == 1:
        return group[0]
    sizes = [batch.size for batch in group]

    def join(*parts: Any) -> Any:
        if not isinstance(parts[0], Tensor):
            return None
        if parts[0].ndim > 0:
            return torch.cat(parts)
        # Each part is a mean over its batch, such as a loss.
        return sum(part * size for part, size in zip(parts, sizes, strict=True)) / sum(sizes)

    outputs = each(join, *(batch.outputs for batch in group))
    targets = each(join, *(batch.targets for batch in group))
    return _Batch(outputs, targets, sum(sizes))


def _on_device(values: Nested, device: torch.device) -> Nested:
    return on_tensors(lambda tensor: tensor.to(device), values)


def _device_of(model: nn.Module) -> torch.device:
    return next((tensor.device for tensor in chain(model.parameters(), model.buffers())), torch.device("cpu"))


@contextmanager
def _evaluating(model: nn.Module) -> Iterator[None]:
    modes = [(module, module.training) for module in model.modules()]
    model.eval()
    try:
        yield
    finally:
        for module, was_training in modes:
            module.training = was_training
