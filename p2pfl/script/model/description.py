"""Reads what a model of transformers or PEFT says about the meaning of its tensors. It imports neither package."""

from collections.abc import Collection
from typing import Any

from p2pfl.learning.tensors.tensor_names import bare, is_within
from p2pfl.node.jobs.training.script.described import LABELS, SCALING, TOKENS
from p2pfl.script.model.leaves import is_instance, is_torch_model
from p2pfl.script.model.weights import Weights

_Layers = list[tuple[str, Any]]


def description_of(weights: Weights, personal: Collection[str], tokenizer: Any) -> dict[str, Any]:
    """Return the values that members compare unasked, by the keys of `p2pfl.node.jobs.training.script.described`.

    Args:
        weights: the script's model.
        personal: the keys of its tensors that are not averaged. What concerns only these is left out.
        tokenizer: a trainer's tokenizer or processor, if it has one.
    """
    if not is_torch_model(weights.model):
        return {}
    from p2pfl.learning.loading.weights import unwrapped  # noqa: PLC0415 - imports torch

    layers = [(bare(name), layer) for name, layer in unwrapped(weights.model).named_modules()]
    personal = {bare(key) for key in personal}
    values: dict[str, Any] = {}
    for names, numbered in (
        (LABELS, _labels(weights, layers, personal)),
        (TOKENS, _added_tokens(tokenizer, layers, personal)),
    ):
        if numbered:
            values |= {names.order: numbered, names.content: {name for _, name in numbered}}
    if scaling := _scaling(layers, personal):
        values[SCALING] = scaling
    return values


def _labels(weights: Weights, layers: _Layers, personal: Collection[str]) -> set[tuple[int, str]]:
    for _, layer in layers:
        if not is_instance(layer, "transformers.modeling_utils", "PreTrainedModel"):
            continue
        labels = {(int(index), str(name)) for index, name in (getattr(layer.config, "id2label", None) or {}).items()}
        if all(name == f"LABEL_{index}" for index, name in labels):  # The script has not named them.
            continue
        return set() if _head_of(weights, len(labels)) in personal else labels
    return set()


def _head_of(weights: Weights, labels: int) -> str | None:
    """Return the key of the last matrix with a row for each label. A detector has one more, for "no object"."""
    rows = {key: shape[0] for key, shape in weights.shapes().items() if len(shape) > 1}
    for count in (labels, labels + 1):
        if keys := [key for key in rows if rows[key] == count]:
            return bare(keys[-1])
    return None


def _added_tokens(tokenizer: Any, layers: _Layers, personal: Collection[str]) -> set[tuple[int, str]]:
    tokenizer = getattr(tokenizer, "tokenizer", tokenizer)  # that of a processor
    if not hasattr(tokenizer, "get_added_vocab"):
        return set()
    tokens = {(int(index), str(token)) for token, index in tokenizer.get_added_vocab().items()}
    last = max((index for index, _ in tokens), default=0)
    tables = [name for name, layer in layers if getattr(layer, "num_embeddings", 0) > last]
    return set() if tables and f"{tables[0]}.weight" in personal else tokens


def _scaling(layers: _Layers, personal: Collection[str]) -> list[Any]:
    """Return the factor of each averaged adapter in each layer. It follows from alpha, the rank and `use_rslora`."""
    factors = []
    for name, layer in layers:
        scaling = getattr(layer, "scaling", None)
        if is_instance(layer, "peft.tuners.tuners_utils", "BaseTunerLayer") and isinstance(scaling, dict):
            kept_local = {part for key in personal if is_within(key, name) for part in key[len(name) :].split(".")}
            factors += [scaling[adapter] for adapter in sorted(scaling.keys() - kept_local)]
    return factors
