"""Finds the variables in which a script numbers its classes, the rows of an embedding, or its columns.

A trial takes those that fit the model. A member compares each variable that the job names, whether it fits or not.
"""

import hashlib
import json
import os
import re
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from numbers import Integral
from typing import Any, Literal

from p2pfl.core.terms.hints import VARIABLE
from p2pfl.script.hints.columns import gives_inputs, is_frame, selects_inputs
from p2pfl.script.model.sizes import FEWEST_ROWS, SPARE_ROWS, Layer, Sizes, shares_word, table_for
from p2pfl.script.variables import Held, attributes_of, is_a, walk

Kind = Literal["dataset", "classes", "rows", "columns"]
Numbers = dict[str | int, int]

_MAX_NAMES = 10**7
_OF_CLASSES = ("classes", "class_names")
_FILE_NAME = re.compile(r"\.[A-Za-z][A-Za-z0-9]{1,10}$")


@dataclass(frozen=True)
class Names:
    """The names in one variable, each with its number.

    Attributes:
        layer: the layer whose positions they name.
        fits: whether they fit that layer well enough for a trial to take them.
    """

    variable: str
    kind: Kind
    numbers: Numbers
    layer: Layer
    fits: bool

    @cached_property
    def digest(self) -> str:
        """Is equal for a list, an array and a dict that number alike."""
        pairs = sorted(self.numbers.items(), key=lambda pair: pair[1])
        return hashlib.sha256(json.dumps(["p2pfl/names/1", self.variable, pairs]).encode()).hexdigest()


def names_in(held: Sequence[Held], sizes: Sizes, pooled: Sequence[Any], wanted: Collection[str] = ()) -> list[Names]:
    """Return the variables that fit the model or are `wanted`, apart from those that may differ between members.

    `pooled` has what `p2pfl.fit` and `p2pfl.union` have returned.
    """
    search = _Search(held, sizes, pooled, wanted)
    by_variable: dict[str, Names] = {}
    for names in sorted(search.candidates(), key=lambda names: not names.fits):
        if (names.fits or names.variable in wanted) and re.fullmatch(VARIABLE, names.variable):
            by_variable.setdefault(names.variable, names)
    return [names for names in by_variable.values() if not names.layer.is_personal]


def digests_for_job(found: Sequence[Names]) -> dict[str, str]:
    return {names.variable: names.digest for names in found if names.fits}


class _Search:
    def __init__(self, held: Sequence[Held], sizes: Sizes, pooled: Sequence[Any], wanted: Collection[str]) -> None:
        self._held = held
        self._wanted = wanted
        self._pooled = _pooled_values(pooled)
        encoders = [each for each in pooled if hasattr(each, "classes_")]
        # Any other transformer has checked the columns against the job's list.
        has_fitted_inputs = len(pooled) > len(encoders) + sum(isinstance(each, list | tuple) for each in pooled)
        self._sizes = sizes._replace(first=Layer("", 0)) if has_fitted_inputs else sizes
        has_columns = self._sizes.first.size > 1
        self._frames = {id(each.value): each.value for each in held if has_columns and is_frame(each.value)}
        self._datasets = {each.path: classes for each in held if (classes := classes_of(each.value))}
        # What has been relabeled, or has given its classes for that, keeps this site's own.
        relabeled = [each.path for each in held if is_a(each.value, "p2pfl.script.inputs.relabel", "Relabeled")]
        self._compared_datasets = [] if encoders else relabeled or list(self._datasets)

    def candidates(self) -> Iterator[Names]:
        for path, classes in self._datasets.items():
            is_pooled = any(values == classes.keys() for values in self._pooled)
            if path in self._compared_datasets and not is_pooled:
                variable = ".".join((*path, "classes"))
                yield Names(variable, "dataset", classes, self._head(len(classes)), fits=len(classes) > 1)
        for each in self._held:
            if id(each.value) in self._frames:
                yield from self._of_frame(each)
            elif not each.is_item and (names := self._of_numbering(each)):
                yield names

    def _of_frame(self, held: Held) -> Iterator[Names]:
        first = self._sizes.first
        if held.value.shape[1] and (numbers := _numbers_of(held.value.columns)):
            yield Names(f"{held.name}.columns", "columns", numbers, first, gives_inputs(held.value, first.size))

    def _of_numbering(self, held: Held) -> Names | None:
        count = _length_of(held.value)
        if count < 2 or not (held.name in self._wanted or self._may_fit(held, count)):
            return None
        numbers = _numbers_of(held.value)
        if not numbers or any(2 * len(values.intersection(numbers)) > count for values in self._pooled):
            return None
        is_dict = issubclass(type(held.value), dict)
        has_texts = all(isinstance(name, str) for name in numbers)
        if has_texts and not is_dict and any(numbers.keys() <= {*each.columns} for each in self._frames.values()):
            fits = selects_inputs(list(numbers), list(self._frames.values()), self._sizes.first.size)
            if fits or not self._is_of_outputs(held, count):  # Otherwise they name the targets.
                return Names(held.name, "columns", numbers, self._sizes.first, fits)
        return self._as_rows_or_classes(held, numbers, is_dict=is_dict, has_texts=has_texts)

    def _as_rows_or_classes(self, held: Held, numbers: Numbers, *, is_dict: bool, has_texts: bool) -> Names | None:
        count = len(numbers)
        table = table_for(self._sizes, held.name, count, max(numbers.values()))
        is_full = table is not None and table.size - count <= SPARE_ROWS
        if not is_full and has_texts and self._is_of_outputs(held, count):
            if held.path[:-1] in self._datasets:  # Its `classes` stand for the dataset.
                return None
            return Names(held.name, "classes", numbers, self._head(count), not _are_files(numbers))
        if table is None:
            return Names(held.name, "classes", numbers, self._head(count), fits=False)
        # Scripts number much else, such as their files or persons. Only a dict of texts needs no further sign.
        is_likely = shares_word(held.name, table) or (has_texts and not self._sizes.has_tokenizer)
        return Names(held.name, "rows", numbers, table, (is_full and (is_dict or has_texts)) or (is_dict and is_likely))

    def _may_fit(self, held: Held, count: int) -> bool:
        """Judge by the length alone, which spares reading long lists of data."""
        tables = [
            table.size for table in (*self._sizes.tables, self._sizes.first) if FEWEST_ROWS <= count <= table.size
        ]
        if issubclass(type(held.value), dict):
            return bool(tables) or self._is_of_outputs(held, count)
        is_full = any(size - count <= SPARE_ROWS for size in tables)
        is_of_columns = any(count <= frame.shape[1] for frame in self._frames.values())
        return is_full or is_of_columns or self._is_of_outputs(held, count)

    def _is_of_outputs(self, held: Held, count: int) -> bool:
        if held.path[-1].lower() in _OF_CLASSES:  # Two classes may have one output, and a site may lack some.
            return any(count <= max(head.size, 2) for head in self._sizes.heads)
        return any(count == head.size for head in self._sizes.heads)

    def _head(self, count: int) -> Layer:
        return min(self._sizes.heads, key=lambda head: head.size != count, default=Layer("", 0))


def _pooled_values(pooled: Sequence[Any]) -> list[set[Any]]:
    """Return the values of each union, and the classes and categories of each encoder."""
    lists: list[Any] = [each for each in pooled if isinstance(each, list | tuple)]
    for part in walk([{"pooled": list(pooled)}]):
        fitted = attributes_of(part.value)
        lists += [fitted.get("classes_"), *fitted.get("categories_", ())]
    return [set(each) for each in lists if each is not None]


def _are_files(numbers: Numbers) -> bool:
    names = [str(name) for name in numbers]
    return all(map(_FILE_NAME.search, names)) or any(os.sep in name and os.path.lexists(name) for name in names)


def classes_of(value: Any) -> Numbers | None:
    """Return the classes of a dataset, if they are texts."""
    kind = type(value)
    if not (is_a(value, "torch.utils.data", "Dataset") or hasattr(kind, "__getitem__")) or issubclass(kind, type):
        return None
    numbers = _numbers_of(attributes_of(value).get("classes"))
    return numbers if numbers and all(isinstance(name, str) for name in numbers) else None


def _length_of(value: Any) -> int:
    """Return the length of a list, a dict, or an array of one dimension; 0 for anything else."""
    if issubclass(type(value), dict):
        return dict.__len__(value)
    is_array = (is_a(value, "numpy", "ndarray") or is_a(value, "pandas", "Index")) and value.ndim == 1
    return len(value) if is_array or type(value) in (list, tuple) else 0


def _numbers_of(value: Any) -> Numbers | None:
    """Return each name's number, if the value is a list of different texts, or a dict that numbers names."""
    count = _length_of(value)
    if not 0 < count <= _MAX_NAMES:
        return None
    if not issubclass(type(value), dict):
        if not all(issubclass(type(name), str) for name in value):
            return None
        pairs = list(zip(value, range(count), strict=True))
    else:
        pairs = list(dict.items(value))
        if issubclass(type(pairs[0][1]), str):
            pairs = [(name, number) for number, name in pairs]
    if not all(issubclass(type(name), str | Integral) and issubclass(type(number), Integral) for name, number in pairs):
        return None
    numbers: Numbers = {str(name) if isinstance(name, str) else int(name): int(number) for name, number in pairs}
    # A dict of counts repeats its values, or goes far beyond its length.
    is_numbering = len(numbers) == len(set(numbers.values())) == count and max(numbers.values()) < 2 * count
    return numbers if is_numbering and min(numbers.values()) >= 0 else None
