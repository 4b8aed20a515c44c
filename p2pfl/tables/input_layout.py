"""Where each column of a table is among the model's inputs."""

from dataclasses import dataclass

from p2pfl.core.table_terms import ColumnTerms, TableTerms


@dataclass(frozen=True)
class InputLayout:
    """The position of each column in the model's inputs.

    First come the numbers, scaled to -1 to 1. Then comes one input for each number that may be missing, which is 1 if
    it is. Then each category has one input per value, one for other values and one for missing ones, if the charter
    allows them. Columns are in alphabetical order.

    Attributes:
        numbers: the names of the columns with numbers.
        absent: the positions in `numbers` of those that may be missing.
        categories: the names of the columns with categories.
        width: the number of inputs.
    """

    numbers: tuple[str, ...]
    absent: tuple[int, ...]
    categories: tuple[str, ...]
    width: int

    @classmethod
    def of(cls, terms: TableTerms) -> "InputLayout":
        """Return the layout of a table."""
        columns = terms.columns
        numbers = tuple(name for name in sorted(columns) if columns[name].kind == "number")
        absent = tuple(place for place, name in enumerate(numbers) if columns[name].missing == "zero")
        categories = tuple(name for name in sorted(columns) if columns[name].kind == "category")
        width = len(numbers) + len(absent) + sum(inputs_of(columns[name]) for name in categories)
        return cls(numbers, absent, categories, width)


def inputs_of(column: ColumnTerms) -> int:
    """Return how many inputs a category has."""
    return len(column.values or ()) + bool(column.other) + (column.missing == "zero")
