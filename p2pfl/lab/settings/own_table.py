"""A user's own table as the task of a scenario: `data.task = "tabular"`, with `path` and `target` in its settings."""

from collections.abc import Mapping
from pathlib import Path

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import TableTerms
from p2pfl.tables.draft import draft_table
from p2pfl.tables.read_options import options_of
from p2pfl.tables.table import read_table

TARGET = "target"


def table_of(settings: Mapping[str, object]) -> TableTerms:
    """Draft the columns from the table that a scenario's `data.settings` name.

    The scaling is that of the whole table. Real members agree on the same in their first round, which an engine without
    a protocol does not have.

    Raises:
        InvalidConfig: `path` or `target` is missing, or the table cannot be read.
    """
    path, target = settings.get("path"), settings.get(TARGET)
    if not isinstance(path, str) or not isinstance(target, str):
        raise InvalidConfig(
            "data.settings: the task tabular needs path, a table, and target, its column to predict; add them"
        )
    options = options_of(settings)
    terms = draft_table(Path(path), target, options).terms
    numbers = {name: column for name, column in terms.columns.items() if column.kind == "number"}
    table, scaled = read_table(Path(path), numbers, options), dict(terms.columns)
    for name, column in numbers.items():
        values = table[name].clipped()
        mean, deviation = float(np.nanmean(values)), float(np.nanstd(values))
        scaled[name] = column.model_copy(update={"mean": mean, "deviation": deviation or 1.0})
    return terms.model_copy(update={"columns": scaled, "scaling": "charter"})
