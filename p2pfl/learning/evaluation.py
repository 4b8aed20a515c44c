"""Evaluates a model on examples, and predicts classes for inputs. The model is not changed."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from itertools import chain
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from p2pfl.core.errors import InvalidConfig, RoundFailed
from p2pfl.learning.copies import send
from p2pfl.learning.task import Examples, Task, blame

CHUNK = 1024
"""Examples per forward pass, which limits the memory of intermediate layers. A guess: a layer of 32 filters on 32 by 32
pixels takes 128 MiB."""


@dataclass(frozen=True)
class Evaluation:
    """The result of `evaluate`.

    Attributes:
        accuracy: the fraction of correct classifications.
        auc: the area under the ROC curve of class 1 against class 0; for more classes the mean of one-vs-rest; nan if
            the examples have only one class.
        ks: the Kolmogorov-Smirnov statistic, the maximum of |TPR - FPR| over all thresholds; for more classes the mean
            as for `auc`.
        confusion: how many examples of class i (row) were classified as j (column), int64 [classes, classes].
        n: the number of examples.
        further: what the task itself measures, by name, without the accuracy.
    """

    accuracy: float
    auc: float
    ks: float
    confusion: NDArray[np.int64]
    n: int
    further: Mapping[str, float] = field(default_factory=dict)


@dataclass(frozen=True)
class Ranking:
    """How well scores separate positives from negatives. `auc` and `ks` are as in `Evaluation`."""

    auc: float
    ks: float


def evaluate(task: Task, model: nn.Module, examples: Examples) -> Evaluation:
    """Evaluate a classifier on examples.

    Raises:
        InvalidConfig: the model fails on these inputs.
        RoundFailed: the outputs are not finite.
    """
    from sklearn.metrics import confusion_matrix  # noqa: PLC0415 - slow to load, and training does not need it

    labels, probabilities = predict(task, model, examples.inputs)
    targets = examples.targets.numpy()
    classes = probabilities.shape[1]
    rankings = [ranking(targets == c, probabilities[:, c]) for c in ([1] if classes == 2 else range(classes))]
    defined = [r for r in rankings if not np.isnan(r.auc)]
    return Evaluation(
        accuracy=float((labels == targets).mean()),
        auc=float(np.mean([r.auc for r in defined])) if defined else float("nan"),
        ks=float(np.mean([r.ks for r in defined])) if defined else float("nan"),
        confusion=confusion_matrix(targets, labels, labels=range(classes)).astype(np.int64),
        n=len(examples),
    )


def are_classes(outputs: Tensor, targets: Tensor) -> bool:
    """Return whether a model is a classifier: it has outputs [n, 2+], and targets [n] are numbers of these classes."""
    if outputs.ndim != 2 or outputs.shape[1] < 2 or targets.ndim != 1 or targets.is_floating_point():
        return False
    return bool(((targets >= 0) & (targets < outputs.shape[1])).all())


def measure(task: Task, model: nn.Module, examples: Examples) -> Evaluation | dict[str, float]:
    """Measure a model: with `evaluate` and the task's metrics if it is a classifier, else with these alone.

    Raises:
        InvalidConfig: the model or the metrics fail.
        RoundFailed: the outputs are not finite.
    """
    targets = examples.targets
    with blame(task, "model"):
        outputs = forward(model, examples.inputs)
    with blame(task, "metrics"), torch.inference_mode():
        metrics = {name: float(value) for name, value in task.metrics(outputs, targets).items()}
    if not are_classes(outputs, targets):
        return metrics
    metrics.pop("accuracy", None)
    return replace(evaluate(task, model, examples), further=metrics)


def predict(task: Task, model: nn.Module, inputs: Tensor) -> tuple[NDArray[np.int64], NDArray[np.float64]]:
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


def forward(model: nn.Module, inputs: Tensor) -> Tensor:
    """Return a model's outputs [n, ...] for inputs [n, ...], in evaluation mode and without gradients.

    Inputs and outputs are on the CPU, wherever the model is.
    """
    device = next((tensor.device for tensor in chain(model.parameters(), model.buffers())), inputs.device)
    with _evaluating(model), torch.inference_mode():
        if len(inputs) <= CHUNK:
            return model(send(inputs, device)).cpu()  # type: ignore[no-any-return]
        outputs: list[Tensor] = []
        for chunk in inputs.split(CHUNK):
            sent = send(chunk, device)  # before waiting for the last outputs, so it travels while they are computed
            if outputs:
                outputs[-1] = outputs[-1].cpu()
            outputs.append(model(sent))
        return torch.cat([each.cpu() for each in outputs])


def ranking(positive: NDArray[np.bool_], scores: NDArray[Any]) -> Ranking:
    """Evaluate scores [n], which should be higher for `positive` ones, bool [n]; nan unless there are both kinds.

    The AUC is the trapezoidal area under scikit-learn's ROC curve, and KS is the maximum of |TPR - FPR| on that curve.
    """
    from sklearn.metrics import auc, roc_curve  # noqa: PLC0415 - slow to load, and training does not need it

    if positive.all() or not positive.any():
        return Ranking(float("nan"), float("nan"))
    false, true, _ = roc_curve(positive, scores, drop_intermediate=False)
    return Ranking(float(auc(false, true)), float(np.abs(true - false).max()))


@contextmanager
def _evaluating(model: nn.Module) -> Iterator[None]:
    was_training = model.training
    model.eval()
    try:
        yield
    finally:
        model.train(was_training)
