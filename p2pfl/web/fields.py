"""The fields of forms, and how what a browser sends for them becomes values. `forms.py` says which fields there are."""

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Literal

from p2pfl.core.errors import InvalidConfig
from p2pfl.web.keyboard import listed, with_plain_separators, with_plain_signs

Filled = Mapping[str, Sequence[str]]
"""What a browser has sent: the values of each field."""

FieldKind = Literal[
    "column", "columns", "ordered", "members", "choice", "choices", "text", "lines", "list", "levels", "whole",
    "number", "flag", "expression", "pairs",
]  # fmt: skip
"""How a field is filled in:

    column, choice              one of the table's columns, or of the field's `choices`
    columns, members, choices   any number of them, with a checkbox for each
    ordered                     several columns, in an order that matters
    text, whole, number         a text, an integer, or any number
    lines                       a text with line breaks
    expression                  a text with signs and quotes, such as a filter
    pairs                       a text with columns between separators, such as `shop:returns,basket`
    list                        a text of values with commas
    levels                      a text with a line `COLUMN = A, B` for each column
    flag                        a single checkbox
"""
TICKED = ("columns", "members", "choices")
_IF_EMPTY = {"column": "choose one", "ordered": "choose one", **dict.fromkeys(TICKED, "choose at least one")}


@dataclass(frozen=True)
class Field:
    """A field of a form.

    Attributes:
        key: the setting that it fills, as `KEY` or `TABLE.KEY`. The table `options` has the member's own choices, such
            as its column of ids. All other settings are terms of the job.
        label, hint: its title, and a line of help.
        kind: see `FieldKind`.
        choices: for the kinds `choice` and `choices`, the label of each value.
        names: for the kind `members`, the members to choose from; None for all but this one. For the kind
            `columns`, the columns; None for the dataset's.
        count: for the kind `ordered`, the number of columns.
        is_required: whether it must be filled.
        is_rare: whether it is folded away under "More settings".
    """

    key: str
    label: str
    kind: FieldKind
    hint: str = ""
    choices: Mapping[str, str] | None = None
    names: tuple[str, ...] | None = None
    count: int = 1
    is_required: bool = False
    is_rare: bool = False

    def error(self, brief: str) -> InvalidConfig:
        """Return an error that stands at this field."""
        return InvalidConfig(f"{self.label}: {brief}", settings=(self.key,), brief=brief)


def values_of(fields: Sequence[Field], filled: Filled) -> dict[str, Any]:
    """Return the fields that are not empty, as nested tables.

    Raises:
        InvalidConfig: a required field is empty, or a field's text is not of its kind.
    """
    values: dict[str, Any] = {}
    for field in fields:
        if given := [each for each in filled.get(field.key, ()) if each.strip()]:
            table, _, key = field.key.rpartition(".")
            section = values.setdefault(table, {}) if table else values
            section[key] = _value(field, given)
        elif field.is_required:
            raise field.error(_IF_EMPTY.get(field.kind, "fill this in"))
    return values


def has_values(fields: Sequence[Field], filled: Filled) -> bool:
    """Return whether one of these fields is filled in. A list of choices counts if it is not at its first."""
    usual = {field.key: next(iter(field.choices or ()), "") for field in fields if field.kind == "choice"}
    return any(text != usual.get(field.key) for field in fields for text in filled.get(field.key, ()))


def filled_from(fields: Sequence[Field], values: Mapping[str, Any]) -> dict[str, list[str]]:
    """Return what a browser would send for these values. It is the inverse of `values_of`."""
    filled = {}
    for field in fields:
        table, _, key = field.key.rpartition(".")
        value = (values.get(table, {}) if table else values).get(key)
        if value is not False and value not in (None, "", [], {}):
            filled[field.key] = _texts(field, value)
    return filled


def _texts(field: Field, value: Any) -> list[str]:
    match value:
        case True:
            return ["on"]
        case float():
            return [f"{value:.15g}"]
        case dict():
            return ["\n".join(f"{column} = {', '.join(levels)}" for column, levels in value.items())]
        case list():
            texts = [text for each in value for text in _texts(field, each)]
            return texts if field.kind in TICKED else [", ".join(texts)]
    return [str(value)]


def _value(field: Field, given: list[str]) -> object:
    match field.kind:
        case "whole" | "number":
            return _number(field, given[0])
        case "columns" | "ordered" | "members" | "choices":
            return given
        case "lines":
            return given[0].replace("\r\n", "\n")  # Browsers send each line break as two characters.
        case "list":
            return listed(given[0])
        case "expression":
            return with_plain_signs(given[0])
        case "pairs":
            return with_plain_separators(given[0])
        case "levels":
            return _levels(field, given[0])
        case "flag":
            return True
    return given[0]


def _number(field: Field, text: str) -> float:
    with suppress(ValueError, OverflowError):
        number = int(text) if field.kind == "whole" else float(text)
        if math.isfinite(number):
            return number
    raise field.error("must be a whole number" if field.kind == "whole" else "must be a number")


def _levels(field: Field, text: str) -> dict[str, list[str]]:
    levels = {}
    for line in filter(str.strip, text.splitlines()):
        column, _, values = (part.strip() for part in line.replace("\N{FULLWIDTH EQUALS SIGN}", "=", 1).partition("="))
        if not column or not values or column in levels:
            raise field.error("write one line for each column, such as region = north, south")
        levels[column] = listed(values)
    return levels
