"""`p2pfl.union`: the values that any member has, in one order."""

import math
import os
from collections import Counter
from collections.abc import Iterable, Mapping, Set
from numbers import Real
from pathlib import Path
from typing import Any

from p2pfl.core.errors import InvalidConfig
from p2pfl.script.inputs.listing import Listing
from p2pfl.script.inputs.own_lists import (
    GAP,
    OwnList,
    are_classes,
    is_plain_list,
    listed_forms,
    persons_by_value,
    seems_label,
)
from p2pfl.script.inputs.unlisted import stop_for_forms
from p2pfl.script.links.remote.command import via
from p2pfl.script.own_results import union_results
from p2pfl.script.role import ALONE, FOLDER, own_role
from p2pfl.script.sharing.statistics import listing_for, note_result

CALLER = "p2pfl.union"


def union(values: Any, *, persons: Any = None, folder: str | Path | None = None, job: str | None = None) -> list[Any]:
    """Return the classes or categories of all members, sorted and equal at each. Call it before `join`.

        classes = p2pfl.union(train_set.classes)
        items = p2pfl.union(ratings["item"])

    A trial collects them from its sites, and a survey from real members. A training takes them from the job's list of
    inputs, and sends nothing. Outside a job, and in a baseline, they are this member's own. Texts that are canonically
    equal in Unicode are one value, which a member gets in its own form unless it gives a dataset's `classes`.

    Args:
        values: strings or whole numbers. Of a Series, an array or a list with repeats, [rows], a member contributes
            those that five rows have; missing ones are skipped. It contributes all of a dataset's `classes`, or of a
            list of up to 100 values without repeats. A list may have 10,000 values of 200 characters.
        persons: each row's person, [rows]. A value then needs five persons.
        folder: as for `join`.
        job: as for `join`.

    Raises:
        InvalidConfig: the values are ids, a label is too rare to be listed, or the job's list lacks a label or values
            that cover 5 % of the rows.
    """
    cells = _cells(values)
    is_outside = folder is None and own_role() is None and not (os.environ.keys() & {ALONE, FOLDER} or via())
    listing = Listing([], [], has_own_values=True) if is_outside else listing_for(folder, job, CALLER)
    rows = Counter(cells)
    rows.pop(GAP, None)
    column = name if isinstance(name := getattr(values, "name", None), str) else ""
    is_written = bool(rows) and persons is None and is_plain_list(values)
    is_label = is_written or seems_label(column, rows)
    own = OwnList(
        listing.union_name(column or "union", frozenset(rows.items())),
        f"column {column!r}" if column else "the list",
        CALLER,
        column,
        rows,
        len(cells),
        is_written=is_written,
        is_label=is_label,
        is_strict=is_label,
    )
    if persons is not None:
        own.persons = persons_by_value(cells, persons, len(cells), CALLER)
        own.persons.pop(GAP, None)
    united = _in_own_forms(own, listing.united(own))
    union_results.add(frozenset(united))
    if not is_outside:
        note_result(united, folder, job)
    return united


def _in_own_forms(own: OwnList, listed: list[Any]) -> list[Any]:
    """Return the list so that the script finds its texts there. For a dataset's classes, `relabel` sees to that."""
    forms = listed_forms(own.rows, listed)
    if not forms or are_classes(set(own.rows)):
        return listed
    own_forms = {text: value for value, text in forms.items()}
    united = [own_forms.get(value, value) for value in listed]
    # A script may sort the list again, as encoders do. And it would miss one of two forms that its rows have.
    if united != sorted(united) or len(own.in_forms_of(listed).rows) < len(own.rows):
        stop_for_forms(own, forms)
    return united


def _cells(values: Any) -> list[Any]:
    """Return the values as plain strings and ints, with `GAP` for missing ones."""
    if isinstance(values, Set | Mapping | str) or not isinstance(values, Iterable) or getattr(values, "ndim", 1) != 1:
        raise InvalidConfig(
            f"{CALLER} got a {type(values).__name__} that is no single column; give it a value for each row, a "
            "dataset's classes, or a written list"
        )
    cells = values.tolist() if hasattr(values, "tolist") else values
    return [cell if type(cell) in (str, int) else _plain(cell) for cell in cells]


def _plain(cell: Any) -> str | int | None:
    if getattr(cell, "ndim", None) == 0:
        cell = cell.item()
    if isinstance(cell, str):
        return str(cell)
    if cell is None or type(cell).__name__ == "NAType" or (isinstance(cell, Real) and math.isnan(cell)):
        return GAP
    if isinstance(cell, Real) and float(cell).is_integer():  # pandas reads whole numbers with gaps as floats.
        return int(cell)  # type: ignore[call-overload,no-any-return]
    raise InvalidConfig(f"{CALLER} got {cell!r:.40}, and takes strings or whole numbers; convert them with astype(str)")
