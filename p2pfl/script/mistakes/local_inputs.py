"""Notices a script that prepares a table by itself, so that the model's inputs may differ between members.

It reads the variables of the script's frames and of `__main__`, and what the script's own objects hold. It imports
neither pandas nor scikit-learn.
"""

import sys
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from p2pfl.core.charter import Charter
from p2pfl.script.model.leaves import is_torch_model
from p2pfl.script.model.weights import Weights
from p2pfl.script.variables import held_objects, is_a, walk
from p2pfl.script.warning import Mistake

OWN_TRANSFORMER = Mistake(
    "local-inputs",
    "the script has fitted its own {kind}, in the variable {name}, so the same row may give other inputs at each "
    "member, which spoils the average",
    "fit it on all members' rows with p2pfl.fit(transformer, rows); if it is meant to be local, pass same={{}}",
)
OWN_TABLE = replace(
    OWN_TRANSFORMER,
    problem="the model's inputs seem to come from the DataFrame {name}, and nothing checks that its columns have the "
    "same order, categories and scale at each member",
    advice="prepare them with p2pfl.fit(transformer, rows), or compare the encoded columns' names with "
    "same={{'columns': [...]}}; same={{}} turns this warning off",
)
OWN_FEATURES = replace(
    OWN_TRANSFORMER,
    problem="the script has fitted its own {kind}, in the variable {name}, so the model may get other features at each "
    "member, which spoils the average",
    advice="p2pfl.fit cannot pool it, so give all members one written list of features; same={{}} turns this warning "
    "off",
)
_ADVICE_UNDER_DP = (
    "under differential privacy, select the columns by a written list, scale by constants, and give p2pfl.fit only "
    "encoders with written categories; same={} turns this warning off"
)
_STATELESS = {"Binarizer", "FunctionTransformer", "Normalizer", "PolynomialFeatures"}
_CHOOSING = ("sklearn.feature_selection.", "sklearn.decomposition.", "sklearn.feature_extraction.")
_MAX_ROWS = 100_000
"""In which categories are counted."""


def local_inputs(weights: Weights, charter: Charter, pooled: Sequence[Any]) -> Mistake | None:
    """Return the mistake if the script holds a fitted transformer, or a DataFrame as wide as the model's input.

    `pooled` has what `p2pfl.fit` has returned. With any, only transformers of other classes count, since the script may
    hold copies of these.
    """
    if "sklearn" not in sys.modules and "pandas" not in sys.modules:
        return None
    mistake = _finding(weights, pooled)
    return mistake if mistake is None or charter.privacy is None else replace(mistake, advice=_ADVICE_UNDER_DP)


def _finding(weights: Weights, pooled: Sequence[Any]) -> Mistake | None:
    width = _input_width(weights)
    table = None
    pooled_kinds = {type(part.value) for part in walk([{"pooled": list(pooled)}])}
    for name, value in held_objects():
        if type(value) not in pooled_kinds and _depends_on_rows(value):
            return OWN_TRANSFORMER.format(kind=type(value).__name__, name=name)
        if _chooses_features(value, width):
            return OWN_FEATURES.format(kind=type(value).__name__, name=name)
        if table is None and width > 1 and is_a(value, "pandas", "DataFrame") and _gives_inputs(value, width):
            table = name
    return None if table is None or pooled else OWN_TABLE.format(name=table)


def _depends_on_rows(value: Any) -> bool:
    """Return whether a value is a fitted scaler, encoder or imputer of scikit-learn that has learned from rows."""
    kinds = {
        kind.__name__
        for kind in type(value).__mro__
        if str(kind.__module__).startswith(("sklearn.preprocessing.", "sklearn.impute."))
    }
    if not kinds or kinds & _STATELESS:
        return False
    state = vars(value)
    has_written_categories = any(not isinstance(state.get(key), str | None) for key in ("categories", "classes"))
    if (has_written_categories and "TargetEncoder" not in kinds) or state.get("strategy") == "constant":
        return False
    return any(key.endswith("_") and not key.startswith("_") for key in state)


def _chooses_features(value: Any, width: int) -> bool:
    """Return whether a value has learned the model's features from rows. One of another width may serve a plot."""
    if not str(type(value).__module__).startswith(_CHOOSING) or getattr(value, "fixed_vocabulary_", False):
        return False
    try:
        if hasattr(value, "get_support"):  # With `prefit`, a selector works without having names.
            return int(value.get_support().sum()) == width
        return len(value.get_feature_names_out()) == width
    except (AttributeError, ValueError):  # It is not fitted, or is stateless.
        return False


def _input_width(weights: Weights) -> int:
    """Return the number of columns that the first layer takes; 0 for a model of images or tokens."""
    if is_torch_model(weights.model):
        for layer in weights.model.modules():
            if shapes := [each.shape for each in layer.parameters(recurse=False) if each.ndim > 1]:
                return int(shapes[0][1]) if len(shapes[0]) == 2 and not hasattr(layer, "num_embeddings") else 0
        return 0
    shapes = list(weights.shapes().values())
    if kernel := next((shape for shape in shapes if len(shape) > 1), None):
        return kernel[0] if len(kernel) == 2 else 0  # Keras and Flax have the inputs first.
    return max((shape[0] for shape in shapes if shape), default=0)


def _gives_inputs(frame: Any, width: int) -> bool:
    """Return whether a frame has that many inputs, as it is or with its texts encoded. It may still have the target."""
    is_number = [dtype.kind in "biuf" for dtype in frame.dtypes]
    numbers = sum(is_number)
    if numbers > width + 1:
        return False
    counts = [_categories(frame.iloc[:_MAX_ROWS, place]) for place, is_one in enumerate(is_number) if not is_one]
    counts = [count for count in counts if count]
    encoded = (numbers, numbers + len(counts), numbers + sum(counts), numbers + sum(counts) - len(counts))
    return any(columns - width in (0, 1) for columns in encoded)


def _categories(column: Any) -> int:
    """Return a column's number of categories; 0 if most rows have a value of their own, such as a path."""
    try:
        count = int(column.nunique())
    except TypeError:  # Its cells are lists or arrays.
        return 0
    return count if 2 * count <= len(column) else 0
