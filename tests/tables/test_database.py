"""The result of a query is a table like any other, and no message has the password."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import ColumnTerms, TableTerms, TargetTerms
from p2pfl.tables.check import check_table
from p2pfl.tables.files.database import VARIABLE
from p2pfl.tables.reader import read_columns
from p2pfl.tables.translate import encode_rows

TERMS = TableTerms(
    target=TargetTerms(column="lapsed", classes=("no", "yes")),
    columns={
        "premium": ColumnTerms(kind="number", low=0, high=4000, missing="zero"),
        "region": ColumnTerms(kind="category", values=("north", "Köln")),
        "since": ColumnTerms(kind="number", low=2000, high=2030),
    },
)
ROWS = [(1250.5, "north", "2024-07-02", 0), (None, "Köln", "2020-01-01", 1), (80, "Köln", "2021-01-01", 1)]


@pytest.fixture
def query(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a file with a query over a database that the environment names."""
    with closing(sqlite3.connect(tmp_path / "bank.db")) as database:
        database.execute("CREATE TABLE policies (premium DECIMAL, region TEXT, since DATE, lapsed INT)")
        database.executemany("INSERT INTO policies VALUES (?, ?, ?, ?)", ROWS)
        database.commit()
    monkeypatch.setenv(VARIABLE, f"sqlite:///{tmp_path / 'bank.db'}")
    path = tmp_path / "policies.sql"
    path.write_text("-- 100 % of them\nSELECT * FROM policies WHERE region LIKE '%n%';\n")
    return path


def test_a_query_gives_the_same_inputs_as_its_rows_in_a_file(query: Path, tmp_path: Path) -> None:
    rows = [
        "premium,region,since,lapsed",
        *(",".join("" if cell is None else str(cell) for cell in row) for row in ROWS),
    ]
    (tmp_path / "policies.csv").write_text("\n".join(rows))
    found, plain = check_table(query, TERMS), check_table(tmp_path / "policies.csv", TERMS)
    assert found.faults == plain.faults == ()
    assert found.inputs is not None
    assert plain.inputs is not None
    assert found.inputs.tolist() == plain.inputs.tolist()
    assert found.targets is not None
    assert found.targets.tolist() == [0, 1, 1]


@pytest.mark.parametrize(
    "text",
    [
        "DELETE FROM policies",
        "DROP TABLE policies",
        "WITH x AS (SELECT 1) DELETE FROM policies RETURNING *",
        "PRAGMA user_version = 7",
        "VACUUM INTO 'FOLDER/copy.db'",
    ],
)
def test_a_query_changes_nothing(query: Path, text: str) -> None:
    query.write_text(text.replace("FOLDER", str(query.parent)))
    before = {file: file.read_bytes() for file in query.parent.iterdir()}
    with pytest.raises(InvalidConfig, match="it may only read; write a SELECT"):
        read_columns(query)
    assert {file: file.read_bytes() for file in query.parent.iterdir()} == before
    query.write_text("SELECT * FROM policies")
    assert len(read_columns(query)) == len(ROWS)


@pytest.mark.parametrize(
    ("address", "text", "line"),
    [
        (None, "SELECT 1", f"set the variable {VARIABLE} to the database"),
        ("secret", "SELECT 1", f"{VARIABLE} is no address of a database"),
        ("oracle+gone://eve:secret@host/db", "SELECT 1", f"{VARIABLE} is no address of a database"),
        ("sqlite://", "SELECT secret", "the database refuses the query: no such column"),
        ("sqlite://", "", "is empty; write a SELECT"),
    ],
)
def test_what_gives_no_table_is_one_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, address: str | None, text: str, line: str
) -> None:
    monkeypatch.delenv(VARIABLE, raising=False)
    if address is not None:
        monkeypatch.setenv(VARIABLE, address)
    (tmp_path / "a.sql").write_text(text)
    with pytest.raises(InvalidConfig) as caught:
        read_columns(tmp_path / "a.sql")
    assert line in str(caught.value)
    assert len(str(caught.value).splitlines()) == 1
    assert "eve" not in str(caught.value)


def test_bytes_are_bits_text_or_digits(query: Path) -> None:
    query.write_text("SELECT x'01' AS bit, CAST('Köln' AS BLOB) AS city, x'ff00aa' AS id, value FROM json_each('[5]')")
    columns = read_columns(query)
    assert [columns.text(name).values for name in columns.names] == [("1",), ("Köln",), ("0xff00aa",), ("5",)]


def test_text_that_is_not_utf_8_changes_no_other_row_that_is_translated(query: Path) -> None:
    query.write_text("SELECT 'Köln' AS city, 1 AS y UNION ALL SELECT CAST(x'4bf66c6e' AS TEXT), 0")
    city = ColumnTerms(kind="category", values=("Köln",), other=True)
    terms = TableTerms(target=TargetTerms(column="y", classes=("0", "1")), columns={"city": city})
    assert encode_rows(query, terms).inputs.tolist() == [[1, 0], [0, 1]]
    with pytest.raises(InvalidConfig, match="the database refuses the query"):
        read_columns(query)
