"""Reads a member's file for a noisy study, one with differential privacy. That happens at two times.

1. `draft_noisy`, when a member proposes the study. Other members see the draft, so it uses only the file's header, and
   no row. A column is a category if people have listed its values, in `--levels` or under `reading` in the member's
   settings. All other columns are numbers.
2. `read_strictly`, when the study runs. Noise hides what one row adds to a sum, but not what it does to other rows. So
   this uses the *strict* reader, which guesses no encoding or number format from the rows.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import ColumnTerms
from p2pfl.mpc.study import Array
from p2pfl.studies.levels import Schema, listing
from p2pfl.studies.noisy.catalog import noisy_of
from p2pfl.studies.rows import NUMBER, Column, Rows
from p2pfl.studies.study import Study
from p2pfl.tables.read_options import ReadOptions
from p2pfl.tables.strict import read_strict_table, verify_header
from p2pfl.tables.strict_cells import keys_in, places_in


def draft_noisy(study: Study, paths: Sequence[Path], options: ReadOptions) -> tuple[Study, Schema]:
    """Return the study with its columns filled in, and its schema: the type of each column that it reads.

    Raises:
        InvalidConfig: the study is not offered with noise, a header lacks a column, or the terms do not fit.
    """
    noisy_of(study)  # Raises if this kind of study is not offered with noise.
    # Without noise, columns that the user has not named would now be chosen by looking at the rows.
    study = study.completed(_refuse_to_choose_columns)
    names = study.all_needs().names()
    if unused := sorted(set(study.levels) - set(names)):
        raise InvalidConfig(f"--levels: the study does not read a column {unused[0]!r}; correct the name")
    for path in paths:
        verify_header(path, names, options)
    _verify_categories_listed(study, options)
    schema = {name: _column_terms(study, name, options) for name in names}
    noisy_of(study).verify_terms(schema)
    return study, schema


def _refuse_to_choose_columns() -> NoReturn:
    raise InvalidConfig("a study with noise cannot choose its columns by the rows; name them with --columns")


def _verify_categories_listed(study: Study, options: ReadOptions) -> None:
    """Raise `InvalidConfig` that names all columns which must be categories, and whose values nobody has listed."""
    needs = study.all_needs()
    unlisted = [name for name in needs.names() if not study.levels.get(name, options.of(name).values)]
    categories = [name for name in unlisted if name in needs.categories or options.of(name).kind == "category"]
    if not categories:
        return
    names = ", ".join(map(repr, categories))
    lists = " --levels ".join(f"{name}=A,B" for name in categories)
    message = f"a study with noise cannot take the values of {names} from the rows; list them with --levels {lists}"
    # Only the rows could tell which of the other columns hold text.
    if others := ", ".join(name for name in unlisted if name not in categories):
        message += f"; do the same for each of these that is a category: {others}"
    raise InvalidConfig(message)


def _column_terms(study: Study, name: str, options: ReadOptions) -> ColumnTerms:
    """Return a column's type: a category with the values that people have listed, or else a number."""
    declared = options.of(name)
    if levels := study.levels.get(name, declared.values):
        return listing(name, levels)
    return NUMBER.model_copy(update={"notation": declared.notation})


def read_strictly(
    study: Study, path: Path, schema: Schema, options: ReadOptions, person: str | None
) -> tuple[Rows, Array | None]:
    """Return all rows of a file, and whose they are, so that each person can be limited to one row.

    Args:
        study: the study that reads the file.
        path: the file.
        schema: the type of each column to read.
        options: the member's settings under `reading`.
        person: the column that says whose row it is; None if each row is a person.

    Returns:
        The rows, and int64 [rows] that are equal for the rows of one person; None in its place without `person`.

    Raises:
        InvalidConfig: the header does not fit, or the file as a whole is damaged.
    """
    table = read_strict_table(path, [*schema, person] if person else [*schema], options)
    target = getattr(study, "target", "")  # Only some kinds of study have this setting.
    outcomes = (*study.needs().outcome_names(), target)
    rows = {}
    for name, terms in schema.items():
        if terms.values:  # A category: each row gets the index of its value in that list.
            values = places_in(table.text(name), terms.values, options.of(name))
        else:
            values = table.numbers(name, terms.notation)
        column = Column(name, values, terms)
        # A value that is not listed counts as missing in an outcome, and as "(other)" in any other column.
        rows[name] = column.without_unlisted() if name in outcomes else column
    persons = keys_in(table.text(person), options.of(person)) if person else None
    return rows, persons
