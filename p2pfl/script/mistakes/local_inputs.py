"""Notices a script that prepares its inputs or labels by itself, so that they may differ between members."""

import hashlib
import sys
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from secrets import token_hex
from typing import Any

import numpy as np

from p2pfl.script.model.sizes import Sizes, table_for
from p2pfl.script.variables import Held, walk
from p2pfl.script.warning import Mistake

HINT_PREFIX = "sklearn."
"""Among a job's digests, it marks the variables that hold transformers."""
Transformers = dict[str, list[tuple[Any, Mistake]]]
"""By their variable's name among those digests, each with the mistake that it is if members' differ."""
_UNUSED = "if it never feeds the model, as one for a metric, --allow local-inputs is right"
OWN_TRANSFORMER = Mistake(
    "local-inputs",
    "the script has fitted its own {kind}, in the variable {name}, so the same row may give other inputs at each "
    "member, which spoils the average",
    "fit it on all members' rows with p2pfl.fit(transformer, rows); if all load the same one, put its fitted "
    "values into same=; if it numbers this site's own users, name their table in training.options.personal; if it is "
    "meant to be local, pass same={{}}; " + _UNUSED,
)
OWN_FEATURES = replace(
    OWN_TRANSFORMER,
    problem="the script has fitted its own {kind}, in the variable {name}, so the model may get other features at each "
    "member, which spoils the average",
    advice="give all members one written list of features, or for words p2pfl.fit(make_pipeline(HashingVectorizer(), "
    "TfidfTransformer()), texts); if it is meant to be local, pass same={{}}; " + _UNUSED,
)
OWN_TABLE = replace(
    OWN_TRANSFORMER,
    problem="the model's inputs seem to come from the DataFrame {name}, and nothing checks that its columns have the "
    "same order, categories and scale at each member",
    advice="prepare them with p2pfl.fit(transformer, rows), or compare the encoded columns' names with "
    "same={{'columns': [...]}}; same={{}} turns this warning off",
)
ADVICE_UNDER_DP = (
    "under differential privacy, select the columns by a written list, scale by constants, and give p2pfl.fit only "
    "encoders with written categories; if it is meant to be local or never feeds the model, pass same={}"
)
ADVICE_UNDER_DP_SGD = (
    "it also voids epsilon, because one row changes the inputs of all; scale by constants, and give p2pfl.fit only "
    "encoders with written categories; if it never feeds the model or was fitted on public rows, pass same={}"
)
_STATELESS = {"Binarizer", "FunctionTransformer", "Normalizer", "PolynomialFeatures"}
_CHOOSING = ("sklearn.feature_selection.", "sklearn.decomposition.", "sklearn.feature_extraction.")
_OF_NO_VALUES = ("feature_names_in_", "n_samples_seen_", "n_bins_", "references_", "drop_idx_")


def own_transformers(held: Sequence[Held], sizes: Sizes, pooled: Sequence[Any], same: Any) -> Transformers:
    """Return the transformers whose fitted values are not `pooled` or in `same`."""
    if "sklearn" not in sys.modules:
        return {}
    own = [(each, OWN_TRANSFORMER) for each in held if _depends_on_rows(each.value)]
    own += [(each, OWN_FEATURES) for each in held if _chooses_features(each.value, sizes.first.size)]
    if not own:
        return {}
    shared = [each.value for each in walk([{"pooled": list(pooled)}])]
    agreed = set(_leaves([same, [each for each in pooled if isinstance(each, list | tuple)]]))
    agreed.update(_leaves([_fitted_values(each) for each in shared if _is_of_sklearn(each)]))
    by_variable: Transformers = {}
    for each, mistake in own:
        values = [leaves for array in _fitted_values(each.value) if (leaves := set(_leaves(array)))]
        is_agreed = any(leaves <= agreed for leaves in values)
        if not (is_agreed or any(each.value is part for part in shared) or _is_for_personal_layer(each, sizes)):
            named = mistake.format(kind=type(each.value).__name__, name=each.path[0])
            by_variable.setdefault(HINT_PREFIX + each.path[0][:100], []).append((each.value, named))
    return by_variable


def digest_of(transformers: Sequence[tuple[Any, Mistake]]) -> str:
    """Return a digest of what they have learned."""
    states = [(type(each).__name__, _state_of(each)) for each, _ in transformers]
    try:
        return hashlib.sha256(sys.modules["joblib"].hash(states, "sha1").encode()).hexdigest()
    except Exception:  # noqa: BLE001 - A script's own class may hold anything, and then equals no other.
        return token_hex()


def _state_of(transformer: Any) -> dict[str, Any]:
    """Return its attributes without the number of rows, and without plain parameters, which change between releases."""
    state = {key: value for key, value in vars(transformer).items() if key != "n_samples_seen_" and not callable(value)}
    return {
        key: value for key, value in state.items() if key.endswith("_") or not (value is None or np.isscalar(value))
    }


def _is_of_sklearn(value: Any) -> bool:
    return _depends_on_rows(value) or str(type(value).__module__).startswith(_CHOOSING)


def _is_for_personal_layer(encoder: Held, sizes: Sizes) -> bool:
    """Return whether it numbers the rows of a personal table, or the outputs of a personal head."""
    state = vars(encoder.value)
    lists = state.get("categories_") or [state.get("classes_", ())]
    counts = [len(each) for each in lists]
    if len(counts) != 1:
        return False
    (count,) = counts
    layers = [each for each in (*sizes.heads, *sizes.tables) if each.size == count]
    table = table_for(sizes, encoder.name, count, count - 1)
    return any(layer.is_personal for layer in (layers if table is None else [table]))


def _fitted_values(transformer: Any) -> list[Any]:
    """Return the arrays that a transformer has learned. Any one of them shows whether two were fitted alike."""
    state = {key: value for key, value in vars(transformer).items() if key.endswith("_") and key not in _OF_NO_VALUES}
    values = [value for value in state.values() if isinstance(value, np.ndarray | list | dict)]
    if hasattr(transformer, "get_support"):  # With `prefit`, a selector works without having names.
        values.append(transformer.get_support(indices=True))
    chooses_names = hasattr(transformer, "get_support") or not {"vocabulary_", "categories_"}.isdisjoint(state)
    if state and chooses_names and type(transformer).__name__ not in ("OrdinalEncoder", "TargetEncoder"):
        values.append(transformer.get_feature_names_out())
    return values


def _leaves(value: Any) -> Iterator[Any]:
    """Yield the texts and numbers in a value. Scripts cast to float32, and a `ColumnTransformer` adds prefixes."""
    value = value.tolist() if hasattr(value, "tolist") else value
    if isinstance(value, str):
        yield value.rpartition("__")[2]
    elif isinstance(value, Mapping | Collection):
        for item in value.items() if isinstance(value, Mapping) else value:
            yield from _leaves(item)
    elif isinstance(value, int | float):
        yield f"{value:.5g}" if isinstance(value, float) and not value.is_integer() else value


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
    except AttributeError, ValueError:  # It is not fitted, or is stateless.
        return False
