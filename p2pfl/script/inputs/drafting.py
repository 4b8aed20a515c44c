"""Makes a transformer's entry in the list of inputs, from the rows of a trial's first copy.

All who are invited see the list. So it has no figure that comes from fewer than `FEW_ROWS` rows, and no ids.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import pandas as pd

from p2pfl.core.inputs import (
    FEW_ROWS,
    MAX_CATEGORIES,
    MAX_COLUMNS,
    MAX_TEXT,
    Feature,
    ListedBranch,
    ListedTransformer,
)
from p2pfl.script.inputs.own_lists import Categories, check_written, is_range, verify_listable
from p2pfl.script.inputs.selection import selected_columns
from p2pfl.script.inputs.steps import CALLER, Branch, Layout, refused
from p2pfl.script.inputs.table import Table, center_and_spread, features_of
from p2pfl.script.own_results import union_results

Place = tuple[int, str]
"""The number of a branch, and the name of one of its features."""


def drafted(name: str, layout: Layout, table: Table, united: Mapping[Place, Categories]) -> ListedTransformer:
    """Return the entry. `united` has the categories and gaps of the features that the script has not written.

    Raises:
        InvalidConfig: a written list has ids, or a column has too few values, or is beyond a limit of the list.
    """
    selected = selected_columns(layout, table)
    if (sum(map(len, selected)) if table.has_names else len(table.names)) > MAX_COLUMNS:
        raise refused(f"a transformer may have {MAX_COLUMNS:,} columns; select fewer")
    if not any(selected):
        raise refused("the transformer selects no column; check its branches")
    branches = []
    for number, (branch, steps, columns) in enumerate(zip(layout.branches, layout.texts, selected, strict=True)):
        if branch is None or not columns:
            branches.append(ListedBranch(steps=steps))
            continue
        own, names = features_of(table, branch, columns)
        if long := [each for each in (*columns, *names) if len(each) > MAX_TEXT]:
            raise refused(f"the name {long[0]!r:.40} has over {MAX_TEXT} characters; shorten it")
        written = branch.encoder.categories if branch.has_written_categories else [None] * len(names)
        if len(written) != len(names):
            raise refused(f"categories= has {len(written)} lists for {len(names)} columns; give one for each")
        features = tuple(
            _feature(own, each, branch, values, united.get((number, each)))
            for each, values in zip(names, written, strict=True)
        )
        branches.append(ListedBranch(steps=steps, columns=tuple(columns), features=features, summed=branch.summed))
    return ListedTransformer(name=name, width=None if table.has_names else len(table.names), branches=tuple(branches))


def _feature(
    table: Table, name: str, branch: Branch, written: Sequence[Any] | None, united: Categories | None
) -> Feature:
    values: dict[str, Any] = {"name": name, "kind": "number"}
    if branch.needs_numbers:
        values |= _center_and_scale(table, name, branch.marker)
        values["has_outer_ends"] = "extremes" in branch.summed
    elif branch.needs_categories:
        values["kind"] = "category"
    elif branch.is_text or not table.is_numeric(name):
        values["kind"] = "text"
    if written is not None:
        known = known_categories(written)
        _verify_written(table, name, branch, known)
        values |= {"categories": tuple(known), "is_written": True, "has_missing": len(known) < len(written)}
    elif united is not None:
        values |= {"is_written": united.is_written, "has_missing": united.has_missing}
        if branch.needs_categories and not united.values:
            raise refused(f"column {name!r} has no value in the trial; leave it out, or name its categories=")
        if branch.needs_categories:
            values["categories"] = tuple(united.values)
    return Feature(**values)


def known_categories(written: Sequence[Any]) -> list[Any]:
    """Return one list of `categories=` as plain values, without that for gaps."""
    return [each.item() if isinstance(each, np.generic) else each for each in written if not pd.isna(each)]


def _verify_written(table: Table, name: str, branch: Branch, written: Sequence[Any]) -> None:
    if not 0 < len(set(written)) == len(written) <= MAX_CATEGORIES:
        raise refused(f"column {name!r} needs 1 to {MAX_CATEGORIES:,} different categories, each once; correct them")
    verify_listable(written, f"column {name!r}", CALLER)
    if not (is_range(written) or frozenset(written) in union_results):  # `union` has guarded its own.
        check_written(set(written), name, table.counted(name, branch.marker).values, CALLER)


def _center_and_scale(table: Table, name: str, marker: Any) -> dict[str, float]:
    sample = table.sample(name, marker)
    if len(sample) < FEW_ROWS:
        raise refused(
            f"column {name!r} has {len(sample)} values in the trial, and the job's list needs {FEW_ROWS} for its "
            "center and scale; leave it out, or run the trial on rows that have it"
        )
    median, spread, is_shared = center_and_spread(sample)
    if not spread:  # The sample may have missed rare values.
        median, spread, is_shared = center_and_spread(table.known(name, marker))
    scale = 2.0 ** round(math.log2(spread)) if spread else 0.0
    if max(abs(median), scale) > 1e29 or 0 < scale < 1e-29:
        raise refused(f"column {name!r} is not between 1e-29 and 1e29 in size; choose another unit")
    if is_shared:
        return {"center": median, "scale": scale}
    if not scale:  # a few rows, of which most are equal
        return {"center": float(f"{median:.1g}"), "scale": scale}
    return {"center": round(2 * median / scale) * scale / 2, "scale": scale}
