"""Finds the frames whose columns may be a model's inputs, and the lists that select those columns."""

from collections.abc import Sequence
from typing import Any

from p2pfl.script.variables import Held, is_a

_MAX_ROWS = 100_000
"""In which categories are counted."""


def is_frame(value: Any) -> bool:
    return is_a(value, "pandas", "DataFrame")


def input_frames(held: Sequence[Held], width: int) -> list[Held]:
    return [each for each in held if width > 1 and is_frame(each.value) and gives_inputs(each.value, width)]


def selects_inputs(names: Sequence[Any], frames: Sequence[Any], width: int) -> bool:
    """Return whether these are columns of one of the frames, and enough for the model's input."""
    return any(
        set(names) <= set(frame.columns) and gives_inputs(frame.iloc[:_MAX_ROWS][list(names)], width)
        for frame in frames
    )


def has_numbers_for(frame: Any, width: int) -> bool:
    """Return whether a frame has the inputs as numbers, so that no categories remain to be encoded."""
    return sum(dtype.kind in "biuf" for dtype in frame.dtypes) >= width


def gives_inputs(frame: Any, width: int) -> bool:
    """Return whether a frame has that many inputs, as it is or with its texts encoded. It may still have the target."""
    is_number = [dtype.kind in "biuf" for dtype in frame.dtypes]
    numbers = sum(is_number)
    if numbers > width + 1:
        return False
    counts = [_categories(frame.iloc[:_MAX_ROWS, place]) for place, is_one in enumerate(is_number) if not is_one]
    counts = [count for count in counts if count]
    encoded = (numbers, numbers + len(counts), numbers + sum(counts), numbers + sum(counts) - len(counts))
    return any(columns - width in (0, 1) for columns in encoded)


def _categories(column: Any) -> int:
    """Return a column's number of categories; 0 if most rows have a value of their own, such as a path."""
    try:
        count = int(column.nunique())
    except TypeError:  # Its cells are lists or arrays.
        return 0
    return count if 2 * count <= len(column) else 0
