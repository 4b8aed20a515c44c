"""Stops a script whose classes, vocabulary or columns differ from those of the job's trial, or from a union."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import islice
from typing import Any

from p2pfl.core.text import printable
from p2pfl.script.hints.names import Names, classes_of
from p2pfl.script.inputs.own_lists import composed
from p2pfl.script.model.sizes import table_remedy
from p2pfl.script.own_results import relabeled
from p2pfl.script.variables import Held, attributes_of, walk
from p2pfl.script.warning import Mistake

OTHER_CLASSES = Mistake(
    "other-names",
    "{variable} ({some}) differs from {source}, so an output would stand for another class at each site",
    "{trial}take the classes of all sites from p2pfl.union(labels), or from one written list",
)
OTHER_DATASET = replace(
    OTHER_CLASSES,
    advice="{trial}write classes = p2pfl.union({variable}), replace each dataset by p2pfl.relabel(dataset, classes), "
    "and give the model len(classes) outputs",
)
OTHER_ROWS = replace(
    OTHER_CLASSES,
    problem="{variable} differs from {source}, so the average would mix rows of the layer {layer} that mean other "
    "things",
    advice="{trial}{remedy}",
)
OTHER_COLUMNS = replace(
    OTHER_CLASSES,
    problem="{variable} ({some}) differs from {source}, so an input would be another column at each site",
    advice="{trial}select the columns by one written list, as in frame[FEATURES], or prepare them with "
    "p2pfl.fit(transformer, frame)",
)
NOT_RELABELED = replace(
    OTHER_CLASSES,
    problem="the dataset {variable} numbers its classes otherwise than the result of p2pfl.union, so its labels stand "
    "for other classes",
    advice="before join, replace it by p2pfl.relabel(dataset, classes), or delete it if its labels are not used",
)
_SHOWN = 8
_MISTAKES = {"dataset": OTHER_DATASET, "classes": OTHER_CLASSES, "rows": OTHER_ROWS, "columns": OTHER_COLUMNS}
_AMONG_MEMBERS = "use the proposer's, in the same order, or agree on a job from a new trial of a mended script: "


def other_names(found: Sequence[Names], digests: Mapping[str, str], *, is_trial: bool) -> Mistake | None:
    """Return the mistake for the first variable whose digest is not the job's."""
    compared = [names for names in found if names.variable in digests]
    equal = [names for names in compared if names.digest == digests[names.variable]]
    for names in compared:
        if names.digest != digests[names.variable] and not any(_selects_from(each, names) for each in equal):
            return _MISTAKES[names.kind].format(
                variable=names.variable,
                some=_some(names),
                source="the first site's" if is_trial else "the job's",
                layer=names.layer.name,
                remedy=table_remedy(names.layer, names.variable),
                trial="" if is_trial else _AMONG_MEMBERS,
            )
    return None


def not_relabeled(held: Sequence[Held], pooled: Sequence[Any]) -> Mistake | None:
    """Return the mistake for a dataset whose classes are in a union at other positions, unless `relabel` has had it."""
    unions = [list(map(composed, each)) for each in pooled if isinstance(each, list)]
    excused = {id(each.value) for each in walk([{str(key): each for key, each in relabeled.items()}])}
    for each in held if unions else ():
        # A `target_transform` may translate the labels.
        if id(each.value) in excused or attributes_of(each.value).get("target_transform") is not None:
            continue
        own = list(map(composed, classes_of(each.value) or ()))
        related = [union for union in unions if own and set(own).issubset(union)]
        if related and not any(union[: len(own)] == own for union in related):
            return NOT_RELABELED.format(variable=each.name)
    return None


def _some(names: Names) -> str:
    shown = [printable(str(name))[:30] for name in islice(names.numbers, _SHOWN)]
    return ", ".join(shown if len(names.numbers) <= _SHOWN else [*shown, "..."])


def _selects_from(equal: Names, differing: Names) -> bool:
    """Return whether the inputs come from columns that are equal at all members, whatever the file's order is."""
    if not equal.kind == differing.kind == "columns":
        return False
    is_closer = len(equal.numbers) == equal.layer.size != len(differing.numbers)
    return is_closer or equal.numbers.keys() <= differing.numbers.keys()
