"""Turns a *term* of a study, which is a field of a pydantic model, into an option of its command, and back.

`study.py` calls `option_for` when it builds a command, and `value_of` on what typer has parsed. A list is written
A,B,C, and a table of lists COLUMN=A,B.
"""

import csv
from typing import TYPE_CHECKING, Annotated, Any, Literal, get_args, get_origin

import typer

from p2pfl.core.errors import InvalidConfig

if TYPE_CHECKING:
    from pydantic.fields import FieldInfo


def option_for(name: str, field: "FieldInfo", *, is_hidden: bool) -> Any:
    """Return the annotation from which typer makes the option for a term."""
    value_type = _type_of(field)
    origin = get_origin(value_type)
    text = field.description or ""
    if origin is Literal:
        text = f"{', '.join(get_args(value_type))}. {text}"
    if not field.is_required() and field.default and not field.default_factory:
        default = ",".join(map(str, field.default)) if origin is tuple else field.default
        text += f" Default: {default}."
    parsed_as: Any = str
    if origin in (tuple, dict):
        parsed_as = list[str]
    elif value_type in (int, float, bool):
        parsed_as = value_type
    metavar = {tuple: "A,B,...", dict: "COLUMN=A,B"}.get(origin)
    option = typer.Option(f"--{name.replace('_', '-')}", help=text, metavar=metavar, hidden=is_hidden)
    return Annotated[parsed_as | None, option]


def value_of(name: str, field: "FieldInfo", given: Any) -> Any:
    """Convert an option, as typer has parsed it, to the value of its term; None if it was not given."""
    if given and get_origin(_type_of(field)) is dict:
        return _lists_by_column(name, field, given)
    if isinstance(given, list):  # The option may be repeated, and each time have several items.
        return [item for text in given for item in _items(name, field, text)] or None
    return given


def _type_of(field: "FieldInfo") -> Any:
    """Return the type of a term's value, without None and without constraints."""
    annotation: Any = field.annotation
    if type(None) in get_args(annotation):  # T | None
        annotation = get_args(annotation)[0]
    if get_origin(annotation) is Annotated:  # Annotated[T, constraints]
        annotation = get_args(annotation)[0]
    return annotation


def _lists_by_column(name: str, field: "FieldInfo", texts: list[str]) -> dict[str, list[Any]]:
    """Return `{"job": ["a", "b"]}` for `["job=a,b"]`."""
    values_by_column: dict[str, str] = {}
    for text in texts:
        column, equals_sign, values = text.partition("=")
        if not equals_sign or column in values_by_column:
            raise InvalidConfig(f"--{name}: needs COLUMN=A,B,..., once for each column")
        values_by_column[column] = values
    return {column.strip(): _items(name, field, values) for column, values in values_by_column.items()}


def _items(name: str, field: "FieldInfo", text: str) -> list[Any]:
    """Split a text at its commas, as a line of CSV: an item with a comma is in quotes. Convert numbers if needed."""
    line = " ".join(text.splitlines())
    words = [word.strip() for word in next(csv.reader([line], skipinitialspace=True), [])]
    holds_numbers = "float" in str(field.annotation)  # at any depth of the type, as in dict[str, tuple[float, ...]]
    if not holds_numbers:
        return words
    try:
        return [float(word) for word in words]
    except ValueError:
        raise InvalidConfig(f"--{name}: needs numbers, separated by commas; got {text!r}") from None
