"""Finds the charter's tensors in a script's model, where wrappers such as `DataParallel` or Opacus change the keys."""

import itertools
from collections.abc import Collection, Mapping

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.tensors.tensor_names import bare, is_within, running_statistics
from p2pfl.script.links.terms import Terms
from p2pfl.script.model.sizes import sizes_of, table_remedy
from p2pfl.script.model.weights import Weights

_SIZE_FROM_DATA = (
    "If the script takes this size from its data, a likely cause is a category or class that is missing at one member; "
    "write the proposer's list into the script, as in p2pfl.relabel(dataset, classes), or run a new trial with "
    "p2pfl.fit or p2pfl.union, which give all members the same"
)


def match(weights: Weights, terms: Terms) -> tuple[dict[str, str], list[str]]:
    """Compare a script's model with the charter's initial one.

    Returns:
        The model's key for each of the charter's names; and the names of the personal tensors that have other shapes.

    Raises:
        InvalidConfig: the two models differ. The message has the first difference.
    """
    charter = terms.charter
    charter_shapes = terms.shapes
    shapes = weights.shapes()
    names = _names_by_key(shapes, charter_shapes)
    keys = {name: key for key, name in names.items()}
    unmatched_keys = _unmatched_keys(shapes, keys.values(), weights.tied())
    unmatched_names = [name for name in charter_shapes if name not in keys]
    other_shapes = []
    for key, shape in shapes.items():
        if key in unmatched_keys:
            hint = f", and it has {unmatched_names[0]}" if unmatched_names else ""
            raise _differs(terms, f"has {key} {list(shape)}, which the charter's lacks{hint}")
        name = names.get(key)  # None for a further key of a tied tensor
        if name is not None and list(shape) != charter_shapes[name]:
            if not charter.is_script or not is_personal(charter, name):
                raise _other_shape(weights, terms, key, name)
            other_shapes.append(name)
    if unmatched_names:
        name = unmatched_names[0]
        raise _differs(terms, f"lacks {name} {charter_shapes[name]}")
    if charter.exempts_statistics and (charter.training.clip_norm or charter.averaging.bounds == "measured"):
        _verify_buffers(weights, terms, keys)
    return keys, other_shapes


def _other_shape(weights: Weights, terms: Terms, key: str, name: str) -> InvalidConfig:
    own, agreed = list(weights.shapes()[key]), terms.shapes[name]
    for table in sizes_of(weights).tables:
        if own[1:] == agreed[1:] and f".{bare(key).removesuffix('.weight')}".endswith(f".{table.name}"):
            remedy = table_remedy(table._replace(name=name.removesuffix(".weight")))
            return InvalidConfig(f"{key} has {own[0]} rows here, and {agreed[0]} in the job; {remedy}")
    how = f"has {key} of shape {own}, the charter's {agreed}"
    return InvalidConfig(f"{_differs(terms, how)}. {_SIZE_FROM_DATA}")


def kept_by_baseline(weights: Weights, terms: Terms, *, has_own_lists: bool) -> dict[str, str]:
    """Return the keys, by the charter's names, of the tensors that a site alone would not take from the initial model.

    These are its buffers, but for batch norm's statistics; and with its own lists, the tensors of other shapes.
    """
    shapes = weights.shapes()
    buffers = set(terms.buffers) - set(running_statistics(terms.buffers))
    return {
        name: key
        for key, name in _names_by_key(shapes, terms.shapes).items()
        if (name in buffers if list(shapes[key]) == terms.shapes[name] else has_own_lists)
    }


def _verify_buffers(weights: Weights, terms: Terms, keys: Mapping[str, str]) -> None:
    """Refuse a start file whose names, ties or list of buffers would exempt other tensors from the norm bound."""
    buffers = {name: keys[name] for name in terms.buffers if name in keys}
    are_all_exempt = not terms.charter.training.clip_norm
    advice = "agree on a start file that p2pfl.save_model wrote from this model"
    if trained := weights.parameters_among(list(buffers.values()), guess=are_all_exempt):
        raise InvalidConfig(
            f"{terms.initial} lists {trained[0]} as a buffer, which can exempt it from the norm bound, but it is a "
            f"parameter of the script's model; {advice}"
        )
    exempt = {terms.tied.get(name, name) for name in running_statistics(terms.buffers)}
    own_ties = weights.tied()
    own = {own_ties.get(key, key) for key in running_statistics(weights.shapes())}
    for name, key in buffers.items():
        if terms.tied.get(name, name) in exempt and own_ties.get(key, key) not in own:
            raise InvalidConfig(
                f"{terms.initial} lists {name} as a buffer with running statistics, which exempts it from the norm "
                f"bound, but the script's {key} holds none; {advice}"
            )


def _unmatched_keys(keys: Collection[str], matched: Collection[str], tied: Mapping[str, str]) -> set[str]:
    """Return the keys of the tensors that the charter lacks.

    A tied tensor has several keys, and it is enough that one of them is matched. `tied` maps them to its first key.
    """
    matched_tensors = {tied.get(key, key) for key in matched}
    return {key for key in keys if tied.get(key, key) not in matched_tensors}


def _names_by_key(keys: Collection[str], names: Collection[str]) -> dict[str, str]:
    """Return the charter's name for each key that has one.

    Either model may be wrapped. So this tries each way to strip a common prefix from the keys and one from the names,
    and takes the way that matches most. `bare` removes the parts that wrappers insert.
    """
    best: dict[str, str] = {}
    for key_prefix, name_prefix in itertools.product(_common_prefixes(keys), _common_prefixes(names)):
        name_by_rest = {bare(name).removeprefix(name_prefix): name for name in names}
        rests = {key: bare(key).removeprefix(key_prefix) for key in keys}
        matched = {key: name_by_rest[rest] for key, rest in rests.items() if rest in name_by_rest}
        if len(matched) > len(best):
            best = matched
    return best


def _common_prefixes(names: Collection[str]) -> list[str]:
    """Return the beginnings up to a dot that all names have, from the empty one to the longest."""
    prefixes = [""]
    for parts in zip(*(bare(name).split(".")[:-1] for name in names), strict=False):
        if len(set(parts)) > 1:
            break
        prefixes.append(f"{prefixes[-1]}{parts[0]}.")
    return prefixes


def is_personal(charter: Charter, name: str) -> bool:
    """Return whether a tensor is personal."""
    return any(is_within(name, part) for part in charter.training.traits.personal)


def _differs(terms: Terms, how: str) -> InvalidConfig:
    return InvalidConfig(f"the script's model {how}; build the model whose weights are in {terms.initial}")
