"""Checks a table of options against the dataclass that has them as its fields."""

import dataclasses
import json
from collections.abc import Collection, Mapping
from types import UnionType
from typing import Any

from pydantic import TypeAdapter, ValidationError
from pydantic.errors import PydanticUserError

from p2pfl.core.annotations import field_types
from p2pfl.core.errors import InvalidConfig


def options_for(
    kind: type, options: Mapping[str, Any], table: str, name: str = "", other: Collection[str] = ()
) -> dict[str, Any]:
    """Return options with the types of the fields, such as tuples for the lists of TOML.

    Args:
        kind: a dataclass, or another class, which then has no options.
        options: values by field.
        table: the dotted key of the table that they are from, for errors.
        name: how errors call the class. Default: its own name.
        other: fields that are no options.

    Raises:
        InvalidConfig: there is no such field, or a value has the wrong type.
    """
    fields = [field.name for field in dataclasses.fields(kind)] if dataclasses.is_dataclass(kind) else []
    fields = [field for field in fields if field not in other]
    types = field_types(kind)
    typed = {}
    for option, value in options.items():
        if option not in fields:
            listed = ", ".join(fields) or "none"
            raise InvalidConfig(f"{table}: {name or kind.__name__} has no {option!r}; it has {listed}")
        try:
            # As JSON, a list can be a tuple, and a whole number a float, but text no number.
            typed[option] = TypeAdapter(types[option]).validate_json(json.dumps(value), strict=True)
        except (ValidationError, PydanticUserError, TypeError) as error:
            if isinstance(error, PydanticUserError) and error.code == "class-not-fully-defined":
                raise InvalidConfig(
                    f"{table}: the type of {option} is not defined; import it outside `if TYPE_CHECKING:`"
                ) from error
            wanted = type_name(types[option])
            raise InvalidConfig(f"{table}: {option} must be of type {wanted}, not {value!r}") from error
    return typed


def type_name(kind: object) -> str:
    """Name a type in a message. From Python 3.14 on, `int | None` has a name too, which is only "Union"."""
    return str(kind) if isinstance(kind, UnionType) else getattr(kind, "__name__", str(kind))
