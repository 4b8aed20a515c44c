"""Reads a column's values row by row. Unlike the methods of `Column`, nothing here fails because of a row.

What is wrong with a column's terms raises `InvalidConfig` also without any rows, and so before a study starts.
"""

import numpy as np

from p2pfl.mpc.study import Array
from p2pfl.studies.levels import Schema
from p2pfl.studies.noisy.survey import Cells
from p2pfl.studies.rows import Column, Rows, count


def numbers_of(column: Column) -> Array:
    """Return the numbers, also of a category whose levels are numerals; NaN for a value that is not listed."""
    return column.without_unlisted().numbers()


def labels_of(column: Column, positive: str) -> Array:
    """Return 1 for each row with the event, 0 for the other listed values, and NaN for the rest."""
    event = column.event(positive)
    return column.recoded([*(level == event for level in column.listed_levels), np.nan])


def groups_of(rows: Rows, by: str) -> Cells:
    """Return each row's level of the column `by`; without that, one cell for all rows."""
    return Cells(rows[by].values, len(rows[by].levels)) if by else Cells(np.zeros(count(rows)), 1)


def no_rows(columns: Schema) -> Rows:
    """Return a table with these columns and no rows, with which terms can be checked."""
    return {name: Column(name, np.zeros(0), terms) for name, terms in columns.items()}
