"""How a study names its columns: the types of such options, and `Needs`, which says how each column is used.

A study's options are the fields of a pydantic class (`study.py`), so the types here check what a user or another
member has written. A *level* is one value of a category.
"""

from collections.abc import Callable, Mapping
from typing import Annotated, NamedTuple

from pydantic import AfterValidator, Field

from p2pfl.core.table_terms import ColumnTerms

MAX_COLUMNS = 2000
MAX_LEVELS = 254
"""The most levels of a category. With two more codes, for "(other)" and for a missing value, a level fits one byte."""


def _distinct(names: tuple[str, ...]) -> tuple[str, ...]:
    if len(set(names)) < len(names):
        raise ValueError(f"has {next(name for name in names if names.count(name) > 1)!r} twice; remove one")
    return names


Name = Annotated[str, Field(min_length=1, max_length=200)]
MaybeName = Annotated[str, Field(max_length=200)]
Names = Annotated[tuple[Name, ...], Field(max_length=MAX_COLUMNS, strict=False), AfterValidator(_distinct)]
Levels = Annotated[
    tuple[Name, ...], Field(min_length=1, max_length=MAX_LEVELS, strict=False), AfterValidator(_distinct)
]
Positive = Annotated[MaybeName, Field(description="The value of the outcome that is the event, if not 1 or yes.")]
Usable = Callable[[], Mapping[str, ColumnTerms]]
"""A function that reads a table, and returns the columns that a study can use: all but ids and free text."""


def only_numbers(usable: Usable) -> Usable:
    """Return a `Usable` that leaves out all columns but numbers."""
    return lambda: {name: terms for name, terms in usable().items() if terms.kind == "number"}


class Needs(NamedTuple):
    """The names of the columns that a study reads. A column may stand in several of these fields.

    Attributes:
        columns: columns that may have missing values.
        complete: columns that must have a value. Rows that lack one are left out.
        categories: columns that are read as categories even if they hold numbers.
        outcomes: categories that hold the study's outcome. The proposal lists all their values, even rare ones.
        target: a column to predict. It is treated like `outcomes` if it has few values, and else as a number.
        keys: those of `complete` that only say which of a member's rows belong together, such as a patient's id. They
            may hold text. Their values are never listed, and the study gets a number in place of each.
    """

    columns: tuple[str, ...] = ()
    complete: tuple[str, ...] = ()
    categories: tuple[str, ...] = ()
    outcomes: tuple[str, ...] = ()
    target: str = ""
    keys: tuple[str, ...] = ()

    def names(self) -> tuple[str, ...]:
        """Return all columns, each once."""
        return tuple(dict.fromkeys([*self.columns, *self.complete]))

    def outcome_names(self) -> tuple[str, ...]:
        """Return the columns that may hold an event."""
        return (*self.outcomes, self.target)
