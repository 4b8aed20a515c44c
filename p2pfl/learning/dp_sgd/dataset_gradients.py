"""DP-SGD for a script's own model, dataset and loss."""

import math
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.utils.data import IterableDataset, Subset, TensorDataset

from p2pfl.core.errors import InvalidConfig, P2pflError, RoundFailed
from p2pfl.learning.dp_sgd.example_gradients import ExampleGradients, Objective
from p2pfl.learning.dp_sgd.isolated_model import Loss
from p2pfl.learning.dp_sgd.noisy_sum import verify_rounding
from p2pfl.learning.dp_sgd.private_layers import verify_layers
from p2pfl.learning.dp_sgd.sampling_units import SamplingUnits
from p2pfl.learning.dp_sgd.steps import ExampleNoise, PrivateGradients
from p2pfl.learning.examples import DatasetExamples, Examples
from p2pfl.learning.loading.task_errors import place_of, reason_of
from p2pfl.learning.nested import LABELS, Nested
from p2pfl.learning.task import Data
from p2pfl.tables.missing import ALL_MISSING

Collate = Callable[[list[Any]], Nested]
WITHOUT_ID = "rows whose id in persons= is missing, or no number or text, are left out; give each its person's id"
_NOBODY = -1


def dataset_gradients(
    model: nn.Module,
    dataset: Any,
    loss: Loss | None = None,
    *,
    noise: ExampleNoise,
    batch_size: int,
    persons: Any = None,
    collate: Collate | None = None,
    public_shapes: bool = False,
    is_verified: bool = False,
) -> PrivateGradients:
    """Return the steps of DP-SGD for the parameters that require a gradient.

    Args:
        model: the model, on one device.
        dataset: has a length, and a row for each index: (input, ..., target), or a dict of the model's arguments with
            the target under `labels` or `label`. Any other row is its own target. Rows may differ in shape.
        loss: gets the outputs and the targets of a batch of one row. None takes the `loss` in the outputs.
        noise: the member's noise, with its stored count.
        batch_size: the expected number of rows in a step, unless the terms' rate allows fewer.
        persons: an id for each row, a number or a text. Rows without one are left out, with a note.
        collate: makes a batch of a list of rows. By default, numbers become tensors, and text is left out of dicts.
        public_shapes: see `ExampleGradients`.
        is_verified: whether the first step leaves out `PrivateGradients.verify`.

    Raises:
        InvalidConfig: an argument is not as described, or the model has a layer that DP-SGD cannot train.
    """
    numbers = _person_numbers(persons, _length(dataset))
    if loss is not None and (isinstance(loss, type) or not callable(loss)):
        raise InvalidConfig("loss= must be a function of outputs and targets; give one such as nn.CrossEntropyLoss()")
    verify_layers(model, "the model")
    parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
    if not parameters:
        raise InvalidConfig("all parameters of the model are frozen; call requires_grad_() on those to train")
    _verify_devices(model)
    verify_rounding(noise.terms.noise, noise.terms.clip, sum(parameter.numel() for parameter in parameters))
    examples = _examples(dataset, collate)
    left_out = None if numbers is None else numbers == _NOBODY
    units = SamplingUnits(Data(examples, examples, persons=numbers), noise.entropy, left_out)
    noise = noise.counted(len(units))
    rate, divisor = noise.sampling(len(units), batch_size)
    objective = Objective(own_loss if loss is None else loss, "loss=", _blame, is_in_model=loss is None)
    clipped = ExampleGradients(
        objective,
        model,
        parameters,
        examples,
        noise.terms.clip,
        math.ceil(divisor),
        noise.entropy,
        capacity=noise.capacity(rate),
        is_verified=is_verified,
        public_shapes=public_shapes,
    )
    private = PrivateGradients(model, parameters, clipped, units, noise, rate, divisor, tests_loss=loss is not None)
    if left_out is not None and left_out.any():
        private.note(WITHOUT_ID)
    return private


def count_units(dataset: Any, persons: Any = None) -> int:
    """Return the exact number of persons, or without them of rows.

    Raises:
        InvalidConfig: see `dataset_gradients`.
    """
    rows = _length(dataset)
    numbers = _person_numbers(persons, rows)
    return rows if numbers is None else len(np.unique(numbers[numbers != _NOBODY]))


def held_out_units(dataset: Any, persons: Any, collate: Collate | None) -> tuple[Examples, SamplingUnits, bool]:
    """Return a dataset's examples, their units, and whether any row is left out for lack of an id.

    Raises:
        InvalidConfig: see `dataset_gradients`.
    """
    numbers = _person_numbers(persons, _length(dataset), needs_an_id=False)
    examples = _examples(dataset, collate)
    left_out = None if numbers is None else numbers == _NOBODY
    units = SamplingUnits(Data(examples, examples, persons=numbers), os.urandom, left_out)
    return examples, units, left_out is not None and bool(left_out.any())


def _verify_devices(model: nn.Module) -> None:
    """Only the CPU and the device of the trained parameters get secret seeds, and checks of ranges."""
    first, trained = next((name, each) for name, each in model.named_parameters() if each.requires_grad)
    for name, each in model.named_parameters():
        may_be_elsewhere = not each.requires_grad and (each.is_cpu or each.is_meta)
        if each.device != trained.device and not may_be_elsewhere:
            raise InvalidConfig(
                f"DP-SGD trains on one device, but {first} is on {trained.device} and {name} on {each.device}; call "
                "model.to(device), and leave only frozen layers on the CPU"
            )


def _length(dataset: Any) -> int:
    has_index = hasattr(dataset, "__len__") and hasattr(dataset, "__getitem__")
    is_by_column = isinstance(dataset, Mapping | tuple) or hasattr(dataset, "iloc")
    if not has_index or is_by_column or isinstance(dataset, IterableDataset | str):
        raise InvalidConfig(
            f"DP-SGD draws rows by their index, which a {type(dataset).__name__} does not allow; give a map-style "
            "dataset, such as TensorDataset(inputs, targets), a list of rows or loader.dataset"
        )
    return len(dataset)


def _person_numbers(persons: Any, rows: int, *, needs_an_id: bool = True) -> NDArray[np.int64] | None:
    """Return a number for each row's person, or `_NOBODY`, [rows]."""
    if persons is None:
        return None
    if isinstance(persons, str | Mapping | set) or not hasattr(persons, "__len__") or len(persons) != rows:
        raise InvalidConfig("persons= must have one id for each row; give a list or an array as long as the dataset")
    if getattr(persons, "ndim", 1) != 1:  # A data frame would give the names of its columns.
        raise InvalidConfig('persons= must have one dimension; give one column, as in frame["patient"]')
    ids = [_id_text(person) for person in persons]
    # Persons who share a mark such as "n/a" would displace each other's rows, which moves a sum by two clips.
    numbers = dict.fromkeys(ALL_MISSING, _NOBODY)
    if needs_an_id and ids and ALL_MISSING.issuperset(ids):
        raise InvalidConfig("each id in persons= is missing, or no number or text; give each row its person's id")
    return np.array([numbers.setdefault(person, len(numbers)) for person in ids], np.int64)


def _id_text(person: Any) -> str:
    """Return an id as a table has it, so that 7, 7.0 and "7 " are one person; empty for what is no id."""
    value = person.tolist() if hasattr(person, "tolist") else person
    if isinstance(value, float | Decimal) and math.isfinite(value):
        return str(int(value) if value == int(value) else float(value))
    if isinstance(value, bytes):
        value = value.decode(errors="surrogateescape")
    return str(value).strip() if isinstance(value, int | str | UUID) else ""


def _examples(dataset: Any, collate: Collate | None) -> Examples:
    # Tensors need not be read row by row. A subclass may read them in another way.
    if collate is None and type(dataset) is TensorDataset:
        return Examples(*_inputs_and_targets(dataset.tensors))
    if collate is None and type(dataset) is Subset and type(dataset.dataset) is TensorDataset:
        rows = torch.as_tensor(dataset.indices, dtype=torch.int64, device="cpu")
        return Examples(*_inputs_and_targets(dataset.dataset[rows]))
    return DatasetExamples(dataset, lambda rows: _inputs_and_targets((collate or _collate)(rows)))


def _inputs_and_targets(batch: Nested) -> tuple[Nested, Nested]:
    if isinstance(batch, tuple | list):
        *inputs, targets = batch
        if not inputs:
            return targets, targets
        return (inputs[0] if len(inputs) == 1 else tuple(inputs)), targets
    if isinstance(batch, Mapping):
        named = dict(batch)
        if "label" in named:
            named.setdefault(LABELS, named.pop("label"))
        return named, named.get(LABELS, named)
    return batch, batch


def _collate(rows: list[Any]) -> Nested:
    """Make a batch. Unlike in torch's default, a list of numbers is one tensor, and floats get the default type."""
    first = rows[0]
    if isinstance(first, Tensor):
        return torch.stack(rows)
    if isinstance(first, Mapping):
        return {key: _collate([row[key] for row in rows]) for key, value in first.items() if not _is_text(value)}
    if _is_text(first):
        return rows
    if isinstance(first, tuple) or (isinstance(first, list) and not _is_array(first)):
        return tuple(_collate(list(column)) for column in zip(*rows, strict=True))
    batch = torch.from_numpy(np.array(rows))
    return batch.to(torch.get_default_dtype()) if batch.dtype == torch.float64 else batch


def _is_text(value: Any) -> bool:
    if isinstance(value, list) and value:
        return all(map(_is_text, value))
    return value is None or isinstance(value, str | bytes)


def _is_array(values: list[Any]) -> bool:
    """Return whether a list has only numbers, or only such lists."""
    are_numbers = all(isinstance(value, int | float | np.number) for value in values)
    return are_numbers or all(isinstance(value, list) and _is_array(value) for value in values)


def own_loss(outputs: Nested, _targets: Nested) -> Tensor:
    loss = outputs.get("loss") if isinstance(outputs, Mapping) else getattr(outputs, "loss", outputs)
    if not isinstance(loss, Tensor) or (loss is outputs and loss.ndim):
        raise RoundFailed("the model returns no loss of its own; give loss=, or rows with the key 'labels'")
    return loss


@contextmanager
def _blame(part: str) -> Iterator[None]:
    try:
        yield
    except P2pflError:
        raise
    except (Exception, SystemExit) as error:
        place = place_of(Path(getattr(sys.modules["__main__"], "__file__", "the script")), error)
        if part == "data":
            raise RoundFailed(f"{place}: reading a row raised {reason_of(error)}; correct the dataset") from error
        raise RoundFailed(
            f"{place}: the model or the loss raised {reason_of(error)}; make loss(model(inputs), targets) work for a "
            "batch of one row"
        ) from error
