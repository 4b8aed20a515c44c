"""The types of a vertical job's settings (`terms.py`), which read what a user writes in an option or in a file.

They are for pydantic: each turns the short forms, such as one text with commas, into the form that is stored.
"""

import re
from datetime import date
from typing import Annotated, Any, NamedTuple

from pydantic import AfterValidator, BeforeValidator, Field

MAX_TEXT = 200
"""Characters of a name."""


def _printable(text: str) -> str:
    if not text.isprintable():
        raise ValueError("has characters that cannot be printed")
    return text


def _listed(value: Any) -> Any:
    """Return one text or a list as a tuple. Anything else is left for validation to refuse."""
    if isinstance(value, str):
        return (value,)
    return tuple(value) if isinstance(value, list) else value


def _split_at_commas(value: Any) -> Any:
    return tuple(name.strip() for name in value.split(",")) if isinstance(value, str) else _listed(value)


def _by_partner(value: Any) -> Any:
    """Return one or several texts such as `shop:returns,basket` as a table. A table is left as it is."""
    texts = _listed(value)
    if not isinstance(texts, tuple):
        return value
    columns: dict[str, tuple[str, ...]] = {}
    for text in texts:
        partner, colon, names = str(text).partition(":")
        if not colon:
            raise ValueError("write PARTNER:COLUMN,COLUMN, such as shop:returns,basket")
        columns[partner.strip()] = columns.get(partner.strip(), ()) + _split_at_commas(names)
    return columns


def _as_text(value: Any) -> Any:
    """Take the number 1 for the class "1"."""
    return str(value) if type(value) is int else value


Text = Annotated[str, Field(min_length=1, max_length=MAX_TEXT), AfterValidator(_printable)]
LISTED = BeforeValidator(_listed)
SPLIT_AT_COMMAS = BeforeValidator(_split_at_commas)
ClassName = Annotated[Text, BeforeValidator(_as_text)]
_Picked = Annotated[tuple[Text, ...], Field(min_length=1, max_length=1000), SPLIT_AT_COMMAS]
ColumnsByPartner = Annotated[dict[Text, _Picked], Field(min_length=1), BeforeValidator(_by_partner)]


class TimeSplit(NamedTuple):
    """A validation out of time: rows whose `column` is before `day` train a model, and the others measure it."""

    column: str
    day: date


def parsed_time_split(text: str) -> TimeSplit:
    """Read COLUMN=DATE. A month or a year stands for its first day."""
    written = re.fullmatch(r"\s*(.*\S)\s*=\s*(\d{4})(?:-(\d\d?)(?:-(\d\d?))?)?\s*", text)
    if written is None:
        raise ValueError("write COLUMN=DATE with the year first, such as opened=2024-07-01")
    column, year, month, day = written.groups()
    return TimeSplit(column, date(int(year), int(month or 1), int(day or 1)))
