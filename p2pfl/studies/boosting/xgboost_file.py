"""Completes a model in XGBoost's JSON format, the *document* of `Forest.to_xgboost`, for export to users.

It gets column names that XGBoost accepts, and the *levels* of each category: its values, in the order of their codes.

Since 3.1, XGBoost recodes the categories of a data frame by the levels in a model's file. Without them it takes the
frame's own codes, which are wrong as soon as the frame lacks a level. Earlier versions ignore the levels.
"""

import json
import re
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from p2pfl.core.table_terms import ColumnTerms
from p2pfl.studies.rows import OTHER

_REFUSED_SIGNS = str.maketrans({"[": "(", "]": ")", "<": "_lt_"})
"""XGBoost refuses data whose names have one of these signs."""
_WHOLE_NUMBER = re.compile(r"0|-?[1-9][0-9]{0,17}")
_INT64 = 15
"""XGBoost's code for the type of whole numbers as levels."""


def feature_names(names: Sequence[str]) -> list[str]:
    """Return distinct names that XGBoost accepts. A name that it accepts anyway stays as it is."""
    taken = set(names)
    accepted = []
    for name in names:
        feature = name.translate(_REFUSED_SIGNS)
        if feature != name:
            while feature in taken:
                feature += "_"
            taken.add(feature)
        accepted.append(feature)
    return accepted


def exported(document: Mapping[str, Any], columns: Mapping[str, ColumnTerms]) -> dict[str, Any]:
    """Return a copy of a document with names that XGBoost accepts, and with the levels that `columns` lists."""
    learner = document["learner"]
    names = learner["feature_names"]
    levels = [_levels_of(columns[name]) if name in columns else [] for name in names]
    model = dict(learner["gradient_booster"]["model"])
    if any(levels):
        model["cats"] = _categories_section(levels)
    booster = learner["gradient_booster"] | {"model": model}
    return {**document, "learner": learner | {"feature_names": feature_names(names), "gradient_booster": booster}}


def without_export(document: Mapping[str, Any], names: Sequence[str]) -> dict[str, Any]:
    """Return the document that `exported` was given, for a model whose columns have these names."""
    learner = document["learner"]
    model = {key: value for key, value in learner["gradient_booster"]["model"].items() if key != "cats"}
    booster = learner["gradient_booster"] | {"model": model}
    return {**document, "learner": learner | {"feature_names": list(names), "gradient_booster": booster}}


def file_content(document: Mapping[str, Any]) -> bytes:
    """Return a model's file. XGBoost does not decode JSON's escapes of letters outside ASCII, so there are none."""
    return json.dumps(document, ensure_ascii=False, allow_nan=False).encode()


def _levels_of(terms: ColumnTerms) -> list[int] | list[str]:
    """Return a column's levels in the order of their codes, and in the type that a data frame gives them."""
    if not terms.values:
        return []
    if all(_WHOLE_NUMBER.fullmatch(level) for level in terms.values):
        return [int(level) for level in terms.values]
    if all(level.isascii() for level in terms.values):
        return [*terms.values, OTHER]
    # XGBoost 3.2 cuts a frame's texts outside ASCII at the wrong bytes, and silently takes them for other levels.
    # So the codes 0, 1, ... serve as levels, the last for `OTHER`. Then it refuses texts, and reads codes rightly.
    return list(range(len(terms.values) + 1))


def _categories_section(levels: Sequence[Sequence[Any]]) -> dict[str, Any]:
    """Return XGBoost's record of the `levels` of each column.

    `sorted_idx` has the sort orders of all columns one after the other, and `feature_segments` their borders.
    """
    ends = np.cumsum([len(of_column) for of_column in levels]).tolist()
    return {
        "enc": [_encoded(of_column) for of_column in levels],
        "feature_segments": [0, *ends],
        "sorted_idx": [code for of_column in levels for code in _sort_order(of_column)],
    }


def _sort_order(levels: Sequence[Any]) -> list[int]:
    """Return the indices that would sort the levels."""
    return sorted(range(len(levels)), key=levels.__getitem__)


def _encoded(levels: Sequence[Any]) -> dict[str, Any]:
    """Return one column's levels as XGBoost stores them: whole numbers, or texts as bytes with their ends."""
    if not levels:
        return {"offsets": [], "values": []}
    if isinstance(levels[0], int):
        return {"type": _INT64, "values": list(levels)}
    ends = np.cumsum([len(level) for level in levels]).tolist()
    return {"offsets": [0, *ends], "values": list("".join(levels).encode())}
