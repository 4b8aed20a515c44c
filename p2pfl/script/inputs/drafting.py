"""Makes a transformer's entry in the list of inputs, from the rows of a trial's first copy.

All who are invited see the list. So it has no figure that comes from fewer than `FEW_ROWS` rows, and no ids.
"""

import math
import re
from collections.abc import Sequence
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
from p2pfl.script.inputs.selection import selected_columns
from p2pfl.script.inputs.steps import CALLER, Branch, Layout, refused
from p2pfl.script.inputs.table import Counted, Table, center_and_spread, features_of
from p2pfl.script.variables import held_objects
from p2pfl.script.warning import Mistake, some, warn

_MANY_VALUES = 20
"""A guess: a column with fewer values is no id of persons."""
_ID_NAME = re.compile(
    r"(^|[^a-z])(id|uid|uuid|mrn|ssn|iban|name|surname|email|phone|patient|subject|person|customer|client|user|account)"
    r"[^a-z]?(id|no|nr|num|number|code|key)?$"
)
_RARE_LISTED = Mistake(
    "rare-category-listed",
    f"fewer than {FEW_ROWS} rows have {{values}} in column {{column!r}}, and all whom you invite see the job's list",
    "{advice}",
    CALLER,
)


def drafted(name: str, layout: Layout, table: Table, classes: Sequence[Any] | None) -> ListedTransformer:
    """Return the entry. `classes` are those that the script has written for `LabelEncoder`.

    Raises:
        InvalidConfig: a column is an id, has too few values, or is beyond a limit of the list.
    """
    selected = selected_columns(layout, table)
    if (sum(map(len, selected)) if table.has_names else len(table.names)) > MAX_COLUMNS:
        raise refused(f"a transformer may have {MAX_COLUMNS:,} columns; select fewer")
    if not any(selected):
        raise refused("the transformer selects no column; check its branches")
    branches = []
    for branch, steps, columns in zip(layout.branches, layout.texts, selected, strict=True):
        if branch is None or not columns:
            branches.append(ListedBranch(steps=steps))
            continue
        own, names = features_of(table, branch, columns)
        if len(names) > MAX_COLUMNS:
            raise refused(f"{branch.text} makes {len(names):,} columns, and may make {MAX_COLUMNS:,}; select fewer")
        if long := [each for each in (*columns, *names) if len(each) > MAX_TEXT]:
            raise refused(f"the name {long[0]!r:.40} has over {MAX_TEXT} characters; shorten it")
        written = branch.encoder.categories if branch.has_written_categories else [classes] * len(names)
        if len(written) != len(names):
            raise refused(f"categories= has {len(written)} lists for {len(names)} columns; give one for each")
        features = tuple(_feature(own, each, branch, values) for each, values in zip(names, written, strict=True))
        branches.append(ListedBranch(steps=steps, columns=tuple(columns), features=features, summed=branch.summed))
    return ListedTransformer(name=name, width=None if table.has_names else len(table.names), branches=tuple(branches))


def _feature(table: Table, name: str, branch: Branch, written: Sequence[Any] | None) -> Feature:
    values: dict[str, Any] = {"name": name, "kind": "number"}
    if branch.needs_numbers:
        values |= _center_and_scale(table, name, branch.marker)
    elif branch.needs_categories:
        values["kind"] = "category"
    elif not table.is_numeric(name):
        values["kind"] = "text"
    if written is not None:
        known = [each.item() if isinstance(each, np.generic) else each for each in written if not pd.isna(each)]
        values |= {"categories": _listable(name, known), "is_written": True, "has_missing": len(known) < len(written)}
        _check_written(table, name, branch, known)
    elif branch.needs_categories:
        values["categories"] = _categories(name, table.counted(name, branch.marker), branch)
    encodes_missing = branch.encoder and not branch.is_label and branch.strategy != "most_frequent"
    if written is None and (branch.has_indicator or encodes_missing):
        values["has_missing"] = bool(table.missing(name, branch.marker))
    return Feature(**values)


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


def _categories(name: str, counted: Counted, branch: Branch) -> tuple[Any, ...]:
    how = "give LabelEncoder a list of all classes" if branch.is_label else "name its values with categories="
    if branch.encoder is None:
        how = "impute it with another strategy"
    counts = counted.values
    _verify_no_id(name, counts)
    kept = [value for value, count in counts.items() if count >= FEW_ROWS or not branch.tolerates_unknown]
    if not kept:
        raise refused(f"no value of column {name!r} has {FEW_ROWS} rows in the trial; leave it out, or {how}")
    categories = tuple(sorted(_listable(name, kept)))
    if not branch.tolerates_unknown:
        advice = how if branch.is_label else f"{how}, or let handle_unknown tolerate others, which leaves them out"
        _warn_of_rare(name, counts, advice)
    return categories


def _check_written(table: Table, name: str, branch: Branch, written: Sequence[Any]) -> None:
    """Check a written list like the rows' own values if they have half of it, since `unique()` may have made it."""
    if all(isinstance(each, int) for each in written) and max(written) - min(written) < len(written):
        return  # A range shows no row's value.
    listed = set(written)
    if branch.is_label:
        name, counts = _held_labels(listed) or (name, {})
    else:
        counts = {value: count for value, count in table.counted(name, branch.marker).values.items() if value in listed}
    if 2 * len(counts) >= len(listed):
        _verify_no_id(name, counts)
        _warn_of_rare(name, counts, "if the script takes its list from your rows, write a public one instead")


def _held_labels(classes: set[Any]) -> tuple[str, dict[Any, int]] | None:
    """Return the name and counts of the script's longest column of these classes. `fit` has got only their list."""
    found = []
    for _, held in held_objects():
        if issubclass(type(held), pd.Series | pd.DataFrame):
            for name, column in pd.DataFrame(held).items():
                # The first rows spare most columns the full test.
                if all(each.dropna().isin(classes).all() for each in (column.iloc[:FEW_ROWS], column)):
                    found.append((str(name), {value: rows for value, rows in column.value_counts().items() if rows}))
    return max(found, key=lambda each: (sum(each[1].values()), len(each[1])), default=None)


def _verify_no_id(name: str, counts: dict[Any, int]) -> None:
    if _is_id(name, counts):
        raise refused(
            f"column {name!r} has {len(counts):,} values in {sum(counts.values()):,} rows, like an id, and all whom "
            "you invite would see them; leave it out, or encode it by a public list without p2pfl.fit"
        )


def _warn_of_rare(name: str, counts: dict[Any, int], advice: str) -> None:
    if rare := sorted(value for value, count in counts.items() if count < FEW_ROWS):
        warn(_RARE_LISTED.format(values=some([repr(each) for each in rare]), column=name, advice=advice))


def _is_id(name: str, counts: dict[Any, int]) -> bool:
    rows = sum(counts.values())
    if len(counts) < _MANY_VALUES:
        return len(counts) >= FEW_ROWS and len(counts) > rows / 2
    words = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name).lower()
    return sum(count for count in counts.values() if count < FEW_ROWS) > rows / 2 or _ID_NAME.search(words) is not None


def _listable(name: str, values: Sequence[Any]) -> tuple[Any, ...]:
    if not 0 < len(set(values)) == len(values) <= MAX_CATEGORIES:
        raise refused(f"column {name!r} needs 1 to {MAX_CATEGORIES:,} different categories, each once; correct them")
    for value in values:
        if isinstance(value, str):
            is_valid = len(value) <= MAX_TEXT and not re.search("[\ud800-\udfff]", value)
        else:
            is_valid = isinstance(value, int | float) and abs(value) < 2**63
        if not is_valid or isinstance(value, str) != isinstance(values[0], str):
            raise refused(
                f"column {name!r} has the category {value!r:.40}; give it only finite numbers, or only texts of at "
                f"most {MAX_TEXT} characters, as with astype(str)"
            )
    return tuple(values)
