"""The totals and the list of inputs as a deployed model needs them: in the columns' own units.

Members sum numbers after subtracting the list's center and dividing by its scale, and count them in cells around that
center. A job stores and carries those sums, which mean nothing without the list.
"""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
from safetensors.numpy import load, save

from p2pfl.core.charter import Charter
from p2pfl.core.inputs import Feature, Inputs, ListedTransformer, Part
from p2pfl.node.disk.inputs_file import inputs_of
from p2pfl.node.disk.shared_values import Values
from p2pfl.node.disk.totals_file import totals_content
from p2pfl.script.inputs.grids import EXTREME_WORDS, HISTOGRAM, unit_of
from p2pfl.script.inputs.pooled import Numbers

_SIZES: dict[Part, int] = {
    "count": 1, "missing": 1, "sum": 1, "squares": 1, "fractions": 1,
    "histogram": HISTOGRAM.size, "extremes": 2 * EXTREME_WORDS,
}  # fmt: skip
"""How many numbers a feature has in each part of a sum. Its `categories` have one each, and one for all others."""
_IN_CELLS = ("histogram", "extremes", "fractions")
_SHARES = np.linspace(0, 1, 101)


def exported_totals(charter: Charter, files: Path, run: Path) -> bytes:
    """Return the safetensors file with the totals over all members' rows. Raises as `totals_content` does."""
    totals = load(totals_content(charter, files, run))
    inputs = inputs_of(charter, files)
    for transformer in () if inputs is None else inputs.transformers:
        totals |= _true_sums(transformer, totals)
        for part in _IN_CELLS:
            totals.pop(f"{transformer.name}/{part}", None)
    return bytes(save(totals))


def exported_inputs(charter: Charter, files: Path, run: Path) -> bytes:
    """Return JSON with the job's columns, their statistics, and its classes. Raises as `totals_content` does."""
    inputs = inputs_of(charter, files) or Inputs(format=1)
    totals = load(totals_content(charter, files, run)) if charter.shared_statistics else {}
    described = {
        "format": 1,
        "transformers": [_described(each, totals) for each in inputs.transformers],
        "unions": {each.name: each.values for each in inputs.unions},
    }
    return json.dumps(described, indent=1, allow_nan=False).encode()


def _totals_by_feature(transformer: ListedTransformer, totals: Values) -> Iterator[tuple[Feature, dict[Part, Any]]]:
    """Yield each feature with its share of the totals, in which the branches follow each other."""
    used: dict[Part, int] = {}
    for branch in transformer.branches:
        for feature in branch.features:
            sizes: dict[Part, int] = {**_SIZES, "categories": len(feature.categories or ()) + 1}
            parts: dict[Part, Any] = {}
            for part in sizes.keys() & set(branch.summed):
                start = used.get(part, 0)
                used[part] = start + sizes[part]
                values = totals[f"{transformer.name}/{part}"][start : used[part]]
                parts[part] = values[0] if _SIZES.get(part) == 1 else values
            if "extremes" in parts:
                parts["extremes"] = parts["extremes"].reshape(2, EXTREME_WORDS)
            yield feature, parts


def _true_sums(transformer: ListedTransformer, totals: Values) -> Values:
    sums: dict[str, list[float]] = {}
    for feature, parts in _totals_by_feature(transformer, totals):
        if "sum" not in parts:
            continue
        center, unit = feature.center or 0.0, unit_of(feature)
        total = unit * parts["sum"]
        sums.setdefault("sum", []).append(total + center * parts["count"])
        if "squares" in parts:
            squares = unit**2 * parts["squares"] + 2 * center * total + center**2 * parts["count"]
            sums.setdefault("squares", []).append(squares)
    return {f"{transformer.name}/{part}": np.array(values, np.float64) for part, values in sums.items()}


def _described(transformer: ListedTransformer, totals: Values) -> dict[str, Any]:
    features = _totals_by_feature(transformer, totals)
    branches = [
        {
            "steps": branch.steps,
            "columns": branch.columns,
            "features": [_statistics(*next(features)) for _ in branch.features],
        }
        for branch in transformer.branches
    ]
    return {"name": transformer.name, "branches": branches}


def _statistics(feature: Feature, parts: dict[Part, Any]) -> dict[str, Any]:
    """Return what the totals tell of a feature's values, before any is imputed."""
    numbers = Numbers(feature, parts)
    described: dict[str, Any] = {"name": feature.name, "kind": feature.kind, "has_missing": feature.has_missing}
    if feature.categories is not None:
        described["categories"] = feature.categories
    if "categories" in parts:
        described["category_counts"] = parts["categories"].tolist()
    described |= {part: int(parts[part]) for part in ("count", "missing") if part in parts}
    if "sum" in parts:
        described["mean"] = numbers.mean
    if "squares" in parts:
        described["variance"] = numbers.variance
    if "extremes" in parts:
        described["minimum"], described["maximum"] = (each.value for each in numbers.extremes())
    if "histogram" in parts:
        described["percentiles"] = [numbers.quantile(share).value for share in _SHARES]
    return described
