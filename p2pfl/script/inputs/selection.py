"""Finds the columns that a `ColumnTransformer` selects in a table."""

from difflib import get_close_matches
from typing import Any

import numpy as np
import pandas as pd

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.inputs import ListedTransformer
from p2pfl.script.inputs.steps import Layout, is_dropped, refused
from p2pfl.script.inputs.table import Table, naming_failure


def selected_columns(layout: Layout, table: Table) -> list[list[str]]:
    """Return the columns of each branch; none for one that drops them."""
    if layout.by_columns is None:
        return [table.names]
    selected = []
    for (name, part, selection), branch in zip(layout.by_columns.transformers, layout.branches, strict=False):
        with naming_failure(f"the selection of columns for {name!r}"):
            chosen = selection(table.rows) if callable(selection) else selection
            if branch is not None and branch.is_text:
                if not np.isscalar(chosen):
                    raise refused(f"HashingVectorizer takes one column; select it for {name!r} without brackets")
                chosen = [chosen]
            columns = _resolved(chosen, table, is_dropped(part))
        selected.append(columns)
    taken = {column for columns in selected for column in columns}
    selected.append([name for name in table.names if name not in taken])
    return [[] if branch is None else each for branch, each in zip(layout.branches, selected, strict=True)]


def withheld_columns(layout: Layout, table: Table) -> set[str]:
    """Return the columns that the script leaves out by name. A position or a type may select others at each member."""
    if layout.by_columns is None:
        return set()
    used: set[str] = set()
    dropped: set[str] = set()
    is_all_by_name = is_dropped(layout.by_columns.remainder)
    for _, part, selection in layout.by_columns.transformers:
        if (names := _names_in(selection)) is not None:
            (dropped if is_dropped(part) else used).update(names)
        elif not is_dropped(part):
            is_all_by_name = False
    return (set(table.names) if is_all_by_name else dropped) - used


def withheld_positions(layout: Layout, table: Table) -> set[str]:
    """Return the columns of an array that the script leaves out. A function may select others at each member."""
    selections = [] if layout.by_columns is None else [selection for _, _, selection in layout.by_columns.transformers]
    if table.has_names or any(map(callable, selections)):
        return set()
    return set(table.names).difference(*selected_columns(layout, table))


def moved_columns(layout: Layout, listed: ListedTransformer, table: Table) -> set[str]:
    """Return the listed columns that the script names for other branches.

    Empty ones are exempt: pandas reads them as numbers, which misleads a script that makes its lists by type.
    """
    if layout.by_columns is None:
        return set()
    moved: set[str] = set()
    *branches, remainder = listed.branches
    for (_, part, selection), branch in zip(layout.by_columns.transformers, branches, strict=True):
        if not is_dropped(part) and (names := _names_in(selection)) is not None:
            moved |= set(names).symmetric_difference(branch.columns) | set(names).intersection(remainder.columns)
    return {name for name in moved.intersection(listed.columns) if pd.notna(table.column(name)).any()}


def lacking_column(name: str, table: Table, others: list[str]) -> InvalidConfig:
    """Return the error for a column that is not in the table, with the most similar of the `others`."""
    if not table.has_names:
        return refused(f"the job needs the column {name!r}, but these rows have no names; give a DataFrame")
    by_lower_case = {other.lower(): other for other in others}
    if similar := get_close_matches(name.lower(), by_lower_case, n=1):
        return refused(f"the column {name!r} is missing; if it is {by_lower_case[similar[0]]!r}, rename that")
    return refused(f"the column {name!r} is missing; add it to this member's file")


def _names_in(selection: Any) -> list[str] | None:
    if callable(selection) or isinstance(selection, slice):
        return None
    keys = np.atleast_1d(np.asarray(selection, object)).tolist()
    return [str(key) for key in keys] if all(isinstance(key, str) for key in keys) else None


def _resolved(selection: Any, table: Table, is_for_dropping: bool) -> list[str]:
    if np.isscalar(selection) and not is_for_dropping:
        raise refused(f"a branch selects {selection!r} as a vector, but its steps take a table; write [{selection!r}]")
    if (names := _names_in(selection)) is not None:
        for name in names:
            if not (table.has_names and name in table) and not is_for_dropping:
                raise lacking_column(name, table, table.names)
        return names
    all_names = pd.Series(table.names, index=table.names)
    if isinstance(selection, slice):
        is_by_name = isinstance(selection.start, str) or isinstance(selection.stop, str)
        return list(all_names.loc[selection] if is_by_name else all_names.iloc[selection])
    return list(all_names.iloc[np.atleast_1d(selection)])
