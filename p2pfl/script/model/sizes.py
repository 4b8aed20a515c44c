"""Reads the sizes of a model's inputs, outputs and embeddings, by which a script's names are matched to it."""

import re
from collections.abc import Collection
from typing import Any, NamedTuple

from p2pfl.learning.tensors.tensor_names import bare
from p2pfl.script.model.leaves import is_instance, is_torch_model
from p2pfl.script.model.weights import Weights

FEWEST_ROWS = 20
"""Fewer names fit almost any embedding."""
SPARE_ROWS = 5
"""For padding, unknown words and the like."""
_FILLERS = {"", "to", "id", "idx", "index", "row", "map", "emb", "embed", "embedding", "model", "self"}


class Layer(NamedTuple):
    """A layer's name, and its number of inputs, outputs or rows."""

    name: str
    size: int
    is_personal: bool = False


class Sizes(NamedTuple):
    """The layers whose positions have names.

    Attributes:
        first: the layer that takes the columns; of size 0 in a model of images or tokens.
        heads: those that give the outputs.
        tables: the embeddings.
        has_tokenizer: whether it is a model of transformers, whose tokenizer numbers the words.
    """

    first: Layer
    heads: list[Layer]
    tables: list[Layer]
    has_tokenizer: bool = False


def sizes_of(weights: Weights, personal: Collection[str] = ()) -> Sizes:
    """Return a model's sizes. `personal` has the keys of the tensors that are not averaged."""
    personal = {bare(key) for key in personal}
    if is_torch_model(weights.model):
        return _of_module(weights.model, personal)
    shapes = weights.shapes()
    layers = {key: shape for key, shape in shapes.items() if len(shape) > 1}
    if not layers:
        return Sizes(Layer("", max((shape[0] for shape in shapes.values() if shape), default=0)), [], [])
    first, last = next(iter(layers)), next(reversed(layers))  # Keras and Flax have the inputs first.
    tables = [_layer(key, shape[0], personal) for key, shape in layers.items() if "embed" in key.lower()]
    width = layers[first][0] if len(layers[first]) == 2 and "embed" not in first.lower() else 0
    return Sizes(_layer(first, width, personal), [_layer(last, layers[last][-1], personal)], tables)


def _of_module(model: Any, personal: Collection[str]) -> Sizes:
    from p2pfl.learning.loading.weights import unwrapped  # noqa: PLC0415 - imports torch

    modules = list(unwrapped(model).named_modules())
    tables, layers, widths = [], {}, []
    for prefix, module in modules:
        for key, tensor in module.named_parameters(prefix, recurse=False):
            is_embedding = hasattr(module, "num_embeddings")
            if tensor.ndim > 1:
                widths.append(_layer(key, tensor.shape[1] if tensor.ndim == 2 and not is_embedding else 0, personal))
            if tensor.ndim == 2 and (is_embedding or "weight" not in key.rpartition(".")[2]):
                tables.append(_layer(key, tensor.shape[0], personal))
            elif tensor.ndim > 1:
                layers[key] = (module, tensor.shape)
    # Layers need not be made in the order of their use, and a model may have several heads.
    inputs = {shape[1] for _, shape in layers.values()}
    ends = [
        key for key, (module, shape) in layers.items() if hasattr(module, "out_features") and shape[0] not in inputs
    ]
    heads = [_layer(key, layers[key][1][0], personal) for key in dict.fromkeys([*list(layers)[-1:], *ends])]
    has_tokenizer = any(is_instance(module, "transformers.modeling_utils", "PreTrainedModel") for _, module in modules)
    return Sizes(widths[0] if widths else Layer("", 0), heads, tables, has_tokenizer)


def _layer(key: str, size: int, personal: Collection[str]) -> Layer:
    return Layer(bare(key).removesuffix(".weight"), int(size), bare(key) in personal)


def table_for(sizes: Sizes, variable: str, count: int, last: int) -> Layer | None:
    """Return the embedding or bag of words that so many names, with numbers up to `last`, most likely index."""
    if count < FEWEST_ROWS:
        return None
    bags = [sizes.first] if 0 <= sizes.first.size - count <= SPARE_ROWS else []
    return min(
        (table for table in (*sizes.tables, *bags) if last < table.size),
        key=lambda table: (
            not shares_word(variable, table),
            table.size - count > SPARE_ROWS,
            not table.is_personal,
            table.size,
        ),
        default=None,
    )


def shares_word(variable: str, table: Layer) -> bool:
    return bool((_words_of(variable) & _words_of(table.name)) - _FILLERS)


def _words_of(name: str) -> set[str]:
    """Return the words in a variable's or a layer's name, in the singular."""
    return {word.lower().removesuffix("s") for word in re.findall("[A-Z]?[a-z]+|[A-Z]+", name)}


def table_remedy(table: Layer, variable: str = "") -> str:
    """Say how an embedding's rows get one meaning at all sites, by what its name or that of its dict suggests."""
    words = _words_of(f"{table.name} {variable}")
    personal = (
        "if its rows are this site's own users, keep it personal: --set training.algorithm=partial-sharing "
        f"--set 'training.options.personal=[\"{table.name}\"]'"
    )
    hashing = (
        "give each word the row zlib.crc32(word.encode()) % ROWS, with a constant ROWS, or use a pretrained tokenizer"
    )
    union = "number the values of all sites, which p2pfl.union(values) returns"
    if words & {"user", "customer", "patient", "client", "person", "uid"}:
        return personal
    if words & {"vocab", "vocabulary", "word", "token", "tok", "stoi", "ito"}:
        return hashing
    return f"for items or codes, {union}; for words, {hashing}; {personal}"
