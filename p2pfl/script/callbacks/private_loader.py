"""Under DP-SGD, takes the rows out of a trainer's loader, and makes the loader that the trainer gets in its place.

A trainer derives its steps and schedules from its loader's length, which would show the exact number of rows.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NoReturn

import torch
from torch import Tensor
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    Dataset,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    Subset,
    TensorDataset,
    default_collate,
)

from p2pfl.core.errors import InvalidConfig
from p2pfl.script.privacy.rules import refusal

READS_BATCH = (
    "p2pfl: this job has DP-SGD, so only training_step and the hooks of batch transfer get rows; move what this hook "
    "does with its batch there"
)
READS_LENGTH = (
    "p2pfl: this job has DP-SGD, which hides the number of rows, so the trainer's dataset has no length; write a "
    "constant that does not follow from the rows, or count steps with the length of the loader"
)
_IS_IMMUTABLE = 1 << 8
"""`Py_TPFLAGS_IMMUTABLETYPE`, which the types that are written in C have."""


@dataclass
class NoRows:
    """The batch that Lightning's hooks get. `self.log` takes its batch size from the tensor."""

    size: Tensor = field(default_factory=partial(torch.zeros, 1))

    def __getitem__(self, _: object) -> NoReturn:
        raise InvalidConfig(READS_BATCH)


class _Unsized(Dataset[int]):
    """The stand-in's dataset. Any length would be taken for the number of rows, as in the weight of a KL term."""

    def __getitem__(self, index: int) -> int:
        return index

    def __len__(self) -> NoReturn:
        raise TypeError(READS_LENGTH)  # Libraries know this error from streams, and go on without a length.


def verify_loader(loader: Any) -> None:
    """Raise `InvalidConfig` unless drawing from `loader.dataset` with equal probabilities is what the loader means."""
    if not isinstance(loader, DataLoader) or type(loader).__iter__ is not DataLoader.__iter__:
        raise refusal(f"a {type(loader).__name__} as the training loader", "give one DataLoader of one dataset")
    if isinstance(loader.dataset, IterableDataset):
        raise refusal("a stream of rows", "give a dataset with a length and an index")
    if loader.batch_sampler is None:
        raise refusal("a dataset of whole batches", "let it return single rows, and give the DataLoader a batch_size")
    sampler = loader.batch_sampler.sampler if type(loader.batch_sampler) is BatchSampler else loader.batch_sampler
    is_shuffle = type(sampler) is RandomSampler and not sampler.replacement and sampler._num_samples is None
    is_plain = (is_shuffle or type(sampler) is SequentialSampler) and len(sampler) == len(loader.dataset)  # type: ignore[arg-type]
    if not is_plain:
        raise refusal(
            f"the sampler {type(sampler).__name__}, since all rows are drawn equally often",
            "remove it; choose rows with a Subset, and weigh classes by constants in the loss",
        )


def has_one_shape(loader: DataLoader[Any]) -> bool:
    """Return whether all rows have the same shape, whatever the data is."""
    dataset = loader.dataset
    while type(dataset) is Subset:
        dataset = dataset.dataset
    return type(dataset) is TensorDataset and loader.collate_fn is default_collate


def stand_in_loader(steps: int, batch_size: int, batch: Callable[[], object]) -> DataLoader[Any]:
    """Return a loader of so many results of `batch`. Its dataset has a length only within `with_lengths_of`."""
    sampler = SequentialSampler(range(steps * batch_size))
    return DataLoader(_Unsized(), batch_size, sampler=sampler, collate_fn=lambda _: batch())


@contextmanager
def with_lengths_of(stand_in: DataLoader[Any], dataset: Any) -> Iterator[None]:
    """Give every loader the stand-in's length, and both datasets as many batches, unless `dataset` is a list."""
    steps = len(stand_in)
    rows = steps * (stand_in.batch_size or 1)
    kind, own_length = type(dataset), type(dataset).__len__
    with ExitStack() as lengths:
        lengths.enter_context(_with_length(DataLoader, lambda _: steps))
        lengths.enter_context(_with_length(_Unsized, lambda _: rows))
        if not kind.__flags__ & _IS_IMMUTABLE:
            lengths.enter_context(_with_length(kind, lambda each: rows if each is dataset else own_length(each)))
        yield


@contextmanager
def _with_length(kind: Any, length: Callable[[Any], int]) -> Iterator[None]:
    own = vars(kind).get("__len__")
    kind.__len__ = length
    try:
        yield
    finally:
        if own is None:
            del kind.__len__
        else:
            kind.__len__ = own
