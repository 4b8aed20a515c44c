"""Evaluates a model on examples, and predicts classes for inputs. The model is not changed."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from itertools import chain
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from p2pfl.core.errors import InvalidConfig, P2pflError, RoundFailed
from p2pfl.learning.copies import send
from p2pfl.learning.examples import classes_in
from p2pfl.learning.loading.task_loader import EVALUATION_BATCH
from p2pfl.learning.metrics import Evaluation as Evaluation  # noqa: PLC0414 - programs import it from here
from p2pfl.learning.metrics import Ranking as Ranking  # noqa: PLC0414
from p2pfl.learning.metrics import evaluation_of
from p2pfl.learning.metrics import ranking as ranking  # noqa: PLC0414 - released tasks import it from here
from p2pfl.learning.nested import Nested, call, each, on_tensors, scores_in, tensors
from p2pfl.learning.task import Examples, Task, blame

CHUNK = 1024
"""Examples per forward pass of a task without `evaluation_batch`. A guess: a layer of 32 filters on 32 by 32 pixels
takes 128 MiB."""
MAX_JOINED = 1 << 28
"""The most bytes of outputs that a task's loss and metrics get at once: 6 million examples with 10 classes. A guess."""
_NEEDS_GRADIENTS = "_p2pfl_needs_gradients"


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
    """Measure a model: with `evaluate` and the task's metrics if it is a classifier, else with these alone.

    Raises:
        InvalidConfig: the model or the metrics fail.
        RoundFailed: the outputs are not finite.
    """
    metrics = score(task, model, examples)
    with blame(task, "model"):
        first_outputs, _, _ = next(_pieces(model, examples))
        has_rows = any(tensor.ndim for tensor in tensors(first_outputs))
        may_be_classes = has_rows and classes_in(examples) is not None
        if not (may_be_classes and are_classes(forward(model, examples), examples.targets)):
            # The loss is reported only if the task has no other metric.
            return {name: value for name, value in metrics.items() if name != "loss"} or metrics
    del metrics["loss"]
    metrics.pop("accuracy", None)
    return replace(evaluate(task, model, examples), further=metrics)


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
    of language models do, each is a mean over parts, weighted by their numbers of examples.

    Raises:
        P2pflError: what `failure` returns, if the task fails.
    """
    device = _device_of(model)
    parts = []
    counts = []
    with blame(task, "model", failure):
        for outputs, targets, count in _joined(_pieces(model, examples)):
            with blame(task, "loss", failure), torch.no_grad():  # on the device, as in training
                loss = float(task.loss(*on_tensors(lambda tensor: tensor.to(device), (outputs, targets))))
            with blame(task, "metrics", failure), torch.no_grad():
                metrics = {} if only_loss else task.metrics(outputs, targets)
                parts.append({"loss": loss} | {name: float(value) for name, value in metrics.items()})
            counts.append(count)
    if len(parts) == 1:
        return parts[0]
    return {name: float(np.average([part.get(name, np.nan) for part in parts], weights=counts)) for name in parts[0]}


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
    return torch.cat([scores_in(outputs) for outputs, _, _ in _pieces(model, inputs)])


def has_one_output(model: nn.Module, examples: Examples) -> bool:
    """Return whether a model returns a tensor, and not a dict or a tuple."""
    outputs, _, _ = next(_pieces(model, examples.subset(torch.arange(1))))
    return isinstance(outputs, Tensor)


_Piece = tuple[Nested, Nested, int]
"""Outputs and targets on the CPU, and their number."""


def _pieces(model: nn.Module, examples: Examples) -> Iterator[_Piece]:
    """Yield the outputs for one batch after another."""
    device = _device_of(model)
    last = None
    for chosen in torch.arange(len(examples)).split(vars(model).get(EVALUATION_BATCH) or CHUNK):
        inputs, targets = examples.take(chosen)
        # Sent before waiting for the last outputs, so that they travel while these are computed.
        sent = on_tensors(lambda tensor: send(tensor, device), inputs)
        if last is not None:
            yield on_tensors(Tensor.cpu, last)
        last = _outputs(model, sent), targets, len(chosen)
    yield on_tensors(Tensor.cpu, last)


def _outputs(model: nn.Module, inputs: Nested) -> Nested:
    """Return the tensors that a model gives in evaluation mode. Other values, such as caches, become None."""
    # Not `inference_mode`: a tensor that the model keeps from there could never take part in training.
    with _evaluating(model), torch.set_grad_enabled(_NEEDS_GRADIENTS in vars(model)):
        try:
            outputs = call(model, inputs)
        except RuntimeError as error:
            if "require grad" not in str(error) or torch.is_grad_enabled():
                raise
            vars(model)[_NEEDS_GRADIENTS] = True  # it differentiates in its forward pass, as models of forces do
            return _outputs(model, inputs)
    return each(lambda value: value.detach() if isinstance(value, Tensor) else None, outputs)


def _joined(pieces: Iterator[_Piece]) -> Iterator[_Piece]:
    """Join consecutive pieces as far as their shapes and the memory allow."""
    group: list[_Piece] = []
    size = 0
    group_shapes = None  # None: nothing can be joined to the group
    for piece in pieces:
        shapes = [tensor.shape[1:] for tensor in tensors(piece)]
        has_rows = _has_rows(piece)
        piece_size = sum(tensor.nbytes for tensor in tensors(piece))
        if group and (shapes != group_shapes or size + piece_size > MAX_JOINED or not has_rows):
            yield _one_of(group)
            group = []
            size = 0
        group.append(piece)
        size += piece_size
        group_shapes = shapes if has_rows else None
    yield _one_of(group)


def _has_rows(piece: _Piece) -> bool:
    """Return whether a piece consists of tensors with a row for each example, and of means."""
    outputs, targets, count = piece
    leaves: list[object] = []
    each(leaves.append, targets)
    # A list may have an item for each example, such as the boxes in each picture.
    is_list = any(isinstance(part, list) and len(part) == count for part in (outputs, targets))
    are_tensors = all(isinstance(leaf, Tensor) for leaf in leaves)
    return are_tensors and not is_list and all(one.shape[:1] in ((), (count,)) for one in tensors(piece))


def _one_of(group: list[_Piece]) -> _Piece:
    """Return one piece with the examples of all pieces of a group."""
    counts = [count for _, _, count in group]

    def join(*parts: Any) -> Any:
        if isinstance(parts[0], Tensor) and parts[0].ndim:
            return torch.cat(parts)
        if isinstance(parts[0], Tensor):  # a mean over its batch, such as a loss
            return sum(part * count for part, count in zip(parts, counts, strict=True)) / sum(counts)
        return None

    if len(group) == 1:
        return group[0]
    outputs, targets = each(join, *(piece[:2] for piece in group))
    return outputs, targets, sum(counts)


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
