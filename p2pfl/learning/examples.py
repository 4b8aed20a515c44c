"""A peer's examples: in memory, or in a `Dataset` that reads them when they are needed.

Importing this module does not load torch.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any

from p2pfl.learning.nested import LABELS, Nested, as_tensors, each, on_tensors, tensors

if TYPE_CHECKING:
    from torch import Tensor

_AT_ONCE = 64
"""How many examples of a dataset are read at a time to collect their targets. A guess."""


@dataclass(frozen=True)
class Examples:
    """Inputs with their targets. Arrays, data frames and lists of numbers become tensors.

    Attributes:
        inputs: a tensor [n, ...]; or a dict or tuple of such, which the model gets as its arguments.
        targets: a tensor [n, ...], int64 [n] for class numbers; or a dict or tuple of such.

    Raises:
        ValueError: the numbers of inputs and targets differ, or they are no numbers.
    """

    inputs: Nested
    targets: Nested

    def __post_init__(self) -> None:
        object.__setattr__(self, "inputs", as_tensors(self.inputs))
        object.__setattr__(self, "targets", as_tensors(self.targets, are_targets=True))
        inputs = [list(tensor.shape) for tensor in tensors(self.inputs)]
        targets = [list(tensor.shape) for tensor in tensors(self.targets)]
        if not (inputs and targets and _have_equal_rows(inputs + targets)):
            raise ValueError(
                f"inputs of shape {', '.join(map(str, inputs))} and targets of shape {', '.join(map(str, targets))}: "
                "give one target for each input"
            )

    def __len__(self) -> int:
        """Return the number of examples."""
        return len(next(tensors(self.targets)))

    @property
    def is_plain(self) -> bool:
        """Whether these are two tensors in memory."""
        return not isinstance(self.inputs, dict | tuple) and not isinstance(self.targets, dict | tuple)

    def take(self, chosen: Tensor) -> tuple[Nested, Nested]:
        """Return copies of the inputs and targets at these indices, int64 [m]."""

        def select(tensor: Tensor) -> Tensor:
            return tensor.index_select(0, chosen.to(tensor.device))

        return on_tensors(select, self.inputs), on_tensors(select, self.targets)

    def subset(self, chosen: Tensor) -> Examples:
        """Return the examples at these indices, int64 [m]."""
        return Examples(*self.take(chosen))


def _have_equal_rows(shapes: list[list[int]]) -> bool:
    """Return whether all shapes have a first dimension, and the same one."""
    return all(shapes) and len({shape[0] for shape in shapes}) == 1


class DatasetExamples(Examples):
    """Examples that a dataset reads when they are needed. It may be larger than the memory.

    Args:
        dataset: has a length, and an item for each index: (input, target), (input, input, ..., target), or a dict with
            the target under `labels` or `label`.
        collate: makes a minibatch of the same form from a list of items.
    """

    _dataset: Any
    _collate: Callable[[list[Any]], Nested]

    def __init__(self, dataset: Any, collate: Callable[[list[Any]], Nested]) -> None:
        vars(self).update(_dataset=dataset, _collate=collate)  # The base class is frozen.

    def __len__(self) -> int:
        """Return the number of examples."""
        return len(self._dataset)

    def __repr__(self) -> str:
        return f"DatasetExamples({type(self._dataset).__name__})"

    @property
    def is_plain(self) -> bool:
        """See `Examples.is_plain`."""
        return False

    @cached_property
    def targets(self) -> Nested:
        """All targets, for which the whole dataset is read once. None if their shapes differ between minibatches."""
        import torch  # noqa: PLC0415 - importing this module must not load torch

        parts = []
        row_shapes = set()
        for chosen in torch.arange(len(self)).split(_AT_ONCE):
            _, targets = self.take(chosen)
            parts.append(targets)
            row_shapes.add(tuple(tensor.shape[1:] for tensor in tensors(targets)))
        return _concatenated(parts) if len(row_shapes) == 1 else None

    def take(self, chosen: Tensor) -> tuple[Nested, Nested]:
        """Read a minibatch; see `Examples.take`.

        Raises:
            ValueError: it has no targets. The dataset may raise anything.
        """
        batch = self._collate([self._dataset[index] for index in chosen.tolist()])
        if isinstance(batch, Mapping) and (LABELS in batch or "label" in batch):
            # The targets also stay among the inputs, for a model that takes the argument `labels`.
            inputs = {LABELS if key == "label" else key: value for key, value in batch.items()}
            return inputs, inputs[LABELS]
        if isinstance(batch, tuple | list) and len(batch) > 1:
            *arguments, targets = batch
            return (arguments[0] if len(arguments) == 1 else tuple(arguments)), targets
        raise ValueError("a minibatch has no targets; it must be (inputs, targets), or a dict with the key 'labels'")

    def subset(self, chosen: Tensor) -> Examples:
        """See `Examples.subset`."""
        from torch.utils.data import Subset  # noqa: PLC0415 - importing this module must not load torch

        return DatasetExamples(Subset(self._dataset, chosen.tolist()), self._collate)


def joined(parts: Sequence[Examples]) -> Examples:
    """Return the examples of all parts, one after another. The parts are of one kind."""
    import torch  # noqa: PLC0415 - importing this module must not load torch

    if datasets := [part for part in parts if isinstance(part, DatasetExamples)]:
        whole: Any = torch.utils.data.ConcatDataset([part._dataset for part in datasets])
        return DatasetExamples(whole, datasets[0]._collate)
    return Examples(_concatenated([part.inputs for part in parts]), _concatenated([part.targets for part in parts]))


def _concatenated(values: Sequence[Nested]) -> Nested:
    """Join values of one structure, tensor by tensor, along the first dimension."""
    import torch  # noqa: PLC0415 - importing this module must not load torch

    return each(lambda *pieces: torch.cat(pieces), *values)


def classes_in(examples: Examples) -> Tensor | None:
    """Return the targets if they are class numbers, [n]; else None."""
    import torch  # noqa: PLC0415 - importing this module must not load torch

    targets = examples.targets
    are_classes = isinstance(targets, torch.Tensor) and targets.ndim == 1 and not targets.is_floating_point()
    return targets if are_classes else None
