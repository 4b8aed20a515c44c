"""Reads a member's table into the rows on which a study computes.

The study's *schema* says how each column is read: as a number, or as a category with a list of values, its *levels*.
`drafting.py` makes the schema when the study is proposed. Two kinds of columns are special:

- A *key* holds ids, such as a patient's, which only say which rows belong together.
- With `--propensity`, some columns are not in the table. They are computed by the model of an earlier study, the
  *propensity model*: each row's probability of treatment, and weights that follow from it.
"""

import hashlib
import math
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from p2pfl.studies.levels import Schema
from p2pfl.studies.models.fitted import Fitted
from p2pfl.studies.propensity import propensity_columns, used_columns
from p2pfl.studies.rows import Column, Rows
from p2pfl.studies.study import Study
from p2pfl.tables.missing import ALL_MISSING
from p2pfl.tables.notes import Note
from p2pfl.tables.read_options import ReadOptions
from p2pfl.tables.table import Table, read_table


def read_study_rows(
    study: Study, path: Path, schema: Schema, options: ReadOptions, propensity: Fitted | None
) -> tuple[Rows, tuple[Note, ...]]:
    """Return all columns of a study, from the file and the propensity model, and notes on how the file was read."""
    computed_names = study.made_columns()
    table_schema = {name: terms for name, terms in schema.items() if name not in computed_names}
    keys = study.all_needs().keys
    if propensity is None:
        return read_rows(path, table_schema, options, keys)
    # The file is read twice, because the model needs its columns as they were in its own fit. The study may list other
    # levels for them, or take codes as numbers.
    about = propensity.about
    model_schema = {**about.columns, about.target.column: about.target_terms}
    model_inputs, model_notes = read_rows(path, model_schema, options)
    computed_columns = used_columns(propensity_columns(propensity, model_inputs), computed_names)
    if not table_schema:
        return computed_columns, model_notes
    table_columns, table_notes = read_rows(path, table_schema, options, keys)
    distinct_notes = tuple(dict.fromkeys([*table_notes, *model_notes]))
    return {**table_columns, **computed_columns}, distinct_notes


def read_rows(
    path: Path, schema: Schema, options: ReadOptions, keys: Sequence[str] = ()
) -> tuple[Rows, tuple[Note, ...]]:
    """Return the columns of a schema from a file, and notes on how it was read. `keys` names those that hold ids.

    Raises:
        InvalidConfig: the file does not fit the columns.
    """
    table = read_table(path, {name: terms for name, terms in schema.items() if name not in keys}, options, texts=keys)
    key_columns = {name: _key_column(name, table.texts[name], options) for name in keys}
    return {**rows_of(table), **key_columns}, table.notes


def rows_of(table: Table) -> Rows:
    """Return a table's columns as a study reads them."""
    rows = {}
    for name, column in table.columns.items():
        values = column.values
        if column.levels:  # A table marks a missing level by a negative position.
            values = np.where(values < 0, np.nan, values)
        rows[name] = Column(name, values, column.terms)
    return rows


def _key_column(name: str, texts: Sequence[str], options: ReadOptions) -> Column:
    """Return a column of ids as numbers that are equal where the ids are: 53 bits of a hash, which a float holds."""
    missing_marks = {"", *ALL_MISSING, *options.of(name).missing}
    numbers = {}
    for text in set(texts):
        key = (text or "").strip()
        digest = hashlib.blake2b(key.encode(errors="replace"), digest_size=8).digest()
        numbers[text] = math.nan if key in missing_marks else int.from_bytes(digest, "big") >> 11
    return Column(name, np.array([numbers[text] for text in texts], float))
