"""`p2pfl.relabel`: a dataset whose labels are the positions of their classes in the job's list."""

import copy
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

import numpy as np
import torch
from torch.utils.data import ConcatDataset, Dataset, Subset

from p2pfl.core.errors import InvalidConfig
from p2pfl.script.inputs.own_lists import listed_forms, shown
from p2pfl.script.own_results import own_results, relabeled
from p2pfl.script.role import own_role
from p2pfl.script.stops import stop
from p2pfl.script.warning import Mistake

CALLER = "p2pfl.relabel"
IGNORED = -100
"""The label of a class that the list lacks. torch's cross-entropy skips it, and no prediction equals it."""
_PAIRS = ("samples", "imgs")
"""torchvision's lists of files with their labels."""
_COLUMNS = ("targets", "labels")
"""A dataset's labels, one for each example."""
_OF_LABELS = (*_PAIRS, *_COLUMNS, "classes", "class_to_idx", "target_transform")
_UNLISTED = Mistake(
    "input-unlisted",
    "the dataset has the classes {values}, which the list lacks",
    "give p2pfl.union the classes of all your datasets, or drop these examples",
    CALLER,
)


def relabel(dataset: Any, classes: Sequence[Any]) -> Any:
    """Return the dataset with each label replaced by the position of its class in `classes`.

        classes = p2pfl.union(train_set.classes)
        train_set, test_set = (p2pfl.relabel(each, classes) for each in (train_set, test_set))

    Args:
        dataset: one of torch that has `classes`, such as `ImageFolder`, or a `Subset` or `ConcatDataset` of such. An
            example is a tuple whose second item is the label, or a dict with `label` or `labels`. It stays unchanged.
        classes: the names of all classes, usually from `union`.

    Returns:
        A dataset with the new `classes`, `class_to_idx` and `targets`, and otherwise the attributes of the given one.

    Raises:
        InvalidConfig: the dataset has no `classes`, has a `target_transform`, or has a class that the list lacks. The
            result raises it for a label with a 0 or 1 for each class, and if its labels or `samples` are replaced.
    """
    names = _as_list(classes)
    if len(set(names)) < len(names):
        raise InvalidConfig(f"{CALLER}: the classes have repeats; give it the result of p2pfl.union")
    lacking: set[Any] = set()
    result = _relabeled(dataset, names, lacking)
    has_lost_labels = bool(lacking) and IGNORED in getattr(result, "targets", [IGNORED])
    # A site alone cannot know a class that only its test set has. A trial starts such a baseline again.
    if has_lost_labels and not (frozenset(names) in own_results and own_role() is None):
        stop(_UNLISTED.format(values=shown(lacking)))
    return result


def _relabeled(dataset: Any, classes: list[Any], lacking: set[Any]) -> Any:
    if isinstance(dataset, Subset):
        whole = _relabeled(dataset.dataset, classes, lacking)
        result: Any = Subset(whole, dataset.indices) if type(dataset) is Subset else copy.copy(dataset)
        for name in (*_COLUMNS, *_PAIRS):  # A trial's part keeps copies of these.
            vars(result).pop(name, None)
        result.dataset = whole
        if (targets := getattr(whole, "targets", None)) is not None:
            rows = [int(index) for index in dataset.indices]
            vars(result)["targets"] = [targets[row] for row in rows] if isinstance(targets, list) else targets[rows]
    elif isinstance(dataset, ConcatDataset):
        result = ConcatDataset([_relabeled(part, classes, lacking) for part in dataset.datasets])
        if all(hasattr(part, "targets") for part in result.datasets):
            result.targets = [int(label) for part in result.datasets for label in part.targets]
    else:
        result = Relabeled(dataset, classes)
        lacking.update(name for label, name in _names_by_label(dataset).items() if result._numbers[label] == IGNORED)
    with suppress(TypeError):  # A class with `__slots__` has no weak references.
        relabeled.update({id(result): result, id(dataset): dataset})
    vars(result).update(classes=classes, class_to_idx={name: number for number, name in enumerate(classes)})
    return result


def _names_by_label(dataset: Any) -> dict[int, Any]:
    """Return the class of each label. A script that renames or merges its `classes` leaves `class_to_idx` behind."""
    names = _as_list(dataset.classes)
    labels = getattr(dataset, "class_to_idx", None) or {}
    if len(set(names)) == len(names) and labels.keys() >= set(names):
        return {int(label): name for name, label in labels.items()}
    return dict(enumerate(names))


def _as_list(values: Any) -> list[Any]:
    return list(values.tolist() if hasattr(values, "tolist") else values)


class Relabeled(Dataset[Any]):
    """Translates each label as it is loaded. Other attributes, such as `transform`, are those of the dataset."""

    def __init__(self, dataset: Any, classes: Sequence[Any]) -> None:
        if getattr(dataset, "classes", None) is None:
            raise InvalidConfig(
                f"{CALLER}: this {type(dataset).__name__} has no classes; set that attribute to the names of its "
                "labels, or number them with classes.index(name)"
            )
        if getattr(dataset, "target_transform", None) is not None:
            raise InvalidConfig(f"{CALLER}: target_transform hides the labels; transform the batch's labels instead")
        new = {name: number for number, name in enumerate(classes)}
        names = _names_by_label(dataset)
        forms = listed_forms(names.values(), classes)
        numbers = {label: new.get(forms.get(name, name), IGNORED) for label, name in names.items()}
        vars(self).update(_source=dataset, _numbers=numbers)
        if (targets := getattr(dataset, "targets", None)) is not None:
            vars(self)["targets"] = self._translated(targets)
        with suppress(AttributeError, TypeError, InvalidConfig):  # Under this name, a dataset may have anything.
            vars(self)["labels"] = self._translated(dataset.labels)
        for name in _PAIRS:
            pairs = getattr(dataset, name, None)
            if isinstance(pairs, list) and all(isinstance(each, tuple) and len(each) == 2 for each in pairs):
                vars(self)[name] = [(file, self._numbers.get(label, label)) for file, label in pairs]

    def __len__(self) -> int:
        return len(self._source)

    def __getitem__(self, index: Any) -> Any:
        example = self._source[index]
        if isinstance(example, Mapping) and (keys := example.keys() & {"label", "labels"}):
            return {**example, **{key: self._of_example(example[key]) for key in keys}}
        if isinstance(example, tuple | list) and len(example) > 1:
            return (example[0], self._of_example(example[1]), *example[2:])
        raise InvalidConfig(f"{CALLER}: an example has no label; let the dataset return (inputs, label)")

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):  # `__getitems__` would load untranslated batches, and copying asks an empty object.
            raise AttributeError(name)
        return getattr(self._source, name)

    def __setattr__(self, name: str, value: Any) -> None:
        if name in _OF_LABELS:
            raise InvalidConfig(f"{CALLER}: the labels would be translated twice, or not at all; set {name} before it")
        # The given dataset, and copies of this one, may serve with another `transform`.
        vars(self)["_source"] = copy.copy(self._source)
        setattr(self._source, name, value)

    def _of_example(self, label: Any) -> Any:
        is_vector = isinstance(label, list | tuple) or getattr(label, "ndim", 0) == 1
        if is_vector and len(label) == len(self._numbers) > 1 and all(each in (0, 1) for each in _as_list(label)):
            raise InvalidConfig(
                f"{CALLER}: a label has a 0 or 1 for each class, and so no number to translate; let the dataset build "
                "it by the result of p2pfl.union, without relabel"
            )
        return self._translated(label)

    def _translated(self, labels: Any) -> Any:
        """Return a label, or a list or an array of them, in its own type."""
        if isinstance(labels, torch.Tensor):
            dtype = labels.dtype if labels.is_floating_point() else None  # A small integer type may overflow.
            return torch.tensor(self._translated(labels.tolist()), dtype=dtype, device=labels.device)
        if hasattr(labels, "tolist") and not isinstance(labels, np.generic):
            return np.array(self._translated(labels.tolist()))
        if isinstance(labels, list | tuple):
            return [self._translated(label) for label in labels]
        if labels not in self._numbers:
            raise InvalidConfig(f"{CALLER}: the label {labels!r:.40} is no position in the dataset's classes; add it")
        return self._numbers[labels]
