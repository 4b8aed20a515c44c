"""Writes small tables, and reads them back."""

from pathlib import Path

import numpy as np

from p2pfl.core.table_terms import ColumnTerms, TableTerms, TargetTerms
from p2pfl.tables.cells.inference import NumberColumn
from p2pfl.tables.check import CheckedTable, check_table
from p2pfl.tables.draft import TableDraft, draft_table
from p2pfl.tables.guess import guess_answers
from p2pfl.tables.read_options import NO_OPTIONS, ReadOptions, with_answers
from p2pfl.tables.reader import read_columns
from p2pfl.tables.translate import encode_rows

TERMS = TableTerms(
    target=TargetTerms(column="lapsed", classes=("no", "yes")),
    columns={
        "premium": ColumnTerms(kind="number", low=0, high=4000),
        "region": ColumnTerms(kind="category", values=("north", "Köln", "北京"), missing="zero"),
    },
)
PLAIN = "premium,region,lapsed\n1250.5,north,no\n80,Köln,yes\n3999,北京,no\n"


def written(folder: Path, text: str | bytes, name: str = "a.csv") -> Path:
    path = folder / name
    path.write_bytes(text if isinstance(text, bytes) else text.encode())
    return path


def column(folder: Path, cells: list[str], **reading: str) -> NumberColumn:
    """Return a column of cells, in a file where nothing else shows how numbers are written."""
    path = written(folder, "x;y\n" + "".join(f"{cell};a\n" for cell in cells))
    return read_columns(path, None, ReadOptions(**reading)).numbers("x")


def drafted(folder: Path, header: str, rows: list[str], **options) -> TableDraft:
    return draft_table(written(folder, "\n".join([header, *rows]) + "\n"), "y", ReadOptions(**options))


def same_as_plain(folder: Path, found: CheckedTable) -> bool:
    plain = check_table(written(folder, PLAIN, "plain.csv"), TERMS)
    assert plain.faults == found.faults == ()
    assert plain.inputs is not None
    assert found.inputs is not None
    assert plain.targets is not None
    assert found.targets is not None
    return np.array_equal(plain.inputs, found.inputs) and np.array_equal(plain.targets, found.targets)


def kept_for(path, options=NO_OPTIONS):
    return options.model_copy(update={"kept": {str(path): guess_answers(path, options)}})


def values_of(tmp_path, cells, column, answers=(), first=None):
    """Return the numbers that a model gets for cells, by the answers about the cells `first`; and the warnings."""
    path = tmp_path / "one.csv"
    terms = {"kind": "number", "missing": "zero", **column}
    table_terms = TableTerms.model_validate({"target": {"column": "y", "classes": ["a", "b"]}, "columns": {"x": terms}})
    path.write_text("x;y\n" + "".join(f"{cell};a\n" for cell in first or cells))
    options = kept_for(path, with_answers(NO_OPTIONS, answers))
    path.write_text("x;y\n" + "".join(f"{cell};a\n" for cell in cells))
    table = encode_rows(path, table_terms, options)
    values = (table.inputs[:, 0].astype(float) + 1) / 2 * (column["high"] - column["low"]) + column["low"]
    kinds = {note.kind for note in table.notes if note.is_warning} - {"suspect", "code"}
    return [
        None if missing else round(value, 2) for value, missing in zip(values, table.inputs[:, 1], strict=True)
    ], kinds
