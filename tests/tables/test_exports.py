"""What reports, accounting programs and databases export is read as it is meant, and nothing is lost without a word."""

import datetime
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import openpyxl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import ColumnTerms
from p2pfl.tables.cells.numbers import COMMAS_NOTE
from p2pfl.tables.check import check_table
from p2pfl.tables.columns import Columns
from p2pfl.tables.draft import TableDraft, draft_table
from p2pfl.tables.input_layout import to_inputs
from p2pfl.tables.read_options import ReadOptions
from p2pfl.tables.reader import read_columns
from p2pfl.tables.table import read_table
from tests.tables.samples import PLAIN, TERMS, column, drafted, same_as_plain, written


def workbook(folder: Path, rows: Sequence[Sequence[object]]) -> Columns:
    book = openpyxl.Workbook()
    for row in rows:
        book.worksheets[0].append(row)
    book.save(folder / "a.xlsx")
    return read_columns(folder / "a.xlsx")


def draft_of(folder: Path, cells: Sequence[str], targets: Sequence[str] = ("no", "yes")) -> TableDraft:
    rows = [f"{cells[row % len(cells)]};{row % 7};{targets[row % len(targets)]}" for row in range(120)]
    return drafted(folder, "x;k;y", rows)


@pytest.mark.parametrize(
    ("text", "note"),
    [
        ("Report\n\n" + PLAIN.replace("\n", ",\n"), "the header is in line 3"),
        ("Report\n" + PLAIN.replace("\n", ",2024\n"), "the header is in line 2"),
        ("Report\n" + "".join(f"{n or ''},{line}\n" for n, line in enumerate(PLAIN.split())), "header is in line 2"),
        (PLAIN + "\n(3 rows affected)\n", ""),
        (PLAIN + "\x1a", ""),
        (PLAIN.replace("\n", "\n-------,------,------\n", 1), "row 1 has no values"),
        (PLAIN.replace("\n80", "\n\ufeffpremium,region,lapsed\n80"), "row 2 has the header again"),
        (PLAIN + "5329.5,Gesamtergebnis,\n1776.5,Mittelwert,\n,,\nQuelle: SAP,,\n", "row 5 has a remark below"),
    ],
)
def test_rows_around_a_table_are_not_part_of_it(tmp_path: Path, text: str, note: str) -> None:
    found = check_table(written(tmp_path, text), TERMS)
    assert same_as_plain(tmp_path, found)
    assert note in "\n".join(found.notes)


@pytest.mark.parametrize("end", ["5,,\n", "5,Mean,\n", "5,Total,\n7,north,\n"])
def test_last_rows_with_gaps_stay(tmp_path: Path, end: str) -> None:
    assert len(read_columns(written(tmp_path, PLAIN + end))) == 3 + end.count("\n")


def test_utf_32(tmp_path: Path) -> None:
    assert same_as_plain(tmp_path, check_table(written(tmp_path, PLAIN.encode("utf-32")), TERMS))


@pytest.mark.parametrize("name", ["Betrag, netto", "Betrag (EUR, netto, Jahr)"])
def test_commas_in_names_and_numbers_are_no_separators(tmp_path: Path, name: str) -> None:
    assert read_columns(written(tmp_path, f"{name};y\n1,5;ja\n2,5;nein\n")).names == (name, "y")


@pytest.mark.parametrize(
    ("cells", "values"),
    [
        (["12,-", "1.300,-- €", "7,50-"], [12, 1300, -7.5]),
        (["$ -", "$(5.00)", "($4.00)", "US$ 3"], [0, -5, -4, 3]),
        (["R$ 3,5", "4 BRL"], [3.5, 4]),
        (["₹1,200.5"], [1200.5]),
        (["02JUL2024", "02JUL2024:10:00:00", "2 Jul 2024 10:00", "Jul 2 2024 1:00PM"], [2024.5] * 4),
        (["2024-07-02 10:00:00+01", "2024-07-02 10:00:00 UTC"], [2024.5] * 2),
        (["Jan-2011", "2012-01", "2013年1月", "Januar 2014", "Market 2021"], [2011, 2012, 2013, 2014, np.nan]),
    ],
)
def test_amounts_and_dates(tmp_path: Path, cells: list[str], values: list[float]) -> None:
    np.testing.assert_array_equal(column(tmp_path, cells).values, values)


def test_dollars_of_two_countries_are_two_currencies(tmp_path: Path) -> None:
    assert "amounts are in $ and HK$" in column(tmp_path, ["US$ 3", "HK$ 4"]).doubt.problem


def test_a_decimal_comma_that_other_columns_decide_is_told(tmp_path: Path) -> None:
    assert read_columns(written(tmp_path, "x;z\n1,234;3,5\n")).numbers("x").notes == (COMMAS_NOTE,)


def test_text_in_a_workbook_has_two_readings_and_its_numbers_have_one(tmp_path: Path) -> None:
    columns = workbook(tmp_path, [["text", "stored"], ["1.234", 1.234], ["2.345", "n/a"]])
    assert "may be 1234" in columns.numbers("text").doubt.problem
    answered = read_columns(tmp_path / "a.xlsx", None, ReadOptions(decimal=","))
    assert [answered.numbers(name).values[0] for name in columns.names] == [1234, 1.234]
    assert columns.text("stored").values == ("1.234", "n/a")
    assert workbook(tmp_path, [["x", "z"], ["1.234", "3,5"]]).numbers("x").values[0] == 1234


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
def test_a_query_from_windows_with_long_keys(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, encoding: str) -> None:
    monkeypatch.setenv("P2PFL_DATABASE", "sqlite://")
    query = "SELECT 'Köln' AS city, 1234567890123456789 AS id;\r\n"
    columns = read_columns(written(tmp_path, query.encode(encoding), "a.sql"), None, ReadOptions(encoding="cp1252"))
    assert [columns.text(name).values for name in columns.names] == [("Köln",), ("1234567890123456789",)]


def test_parquet_from_pandas_is_drafted_like_csv(tmp_path: Path) -> None:
    cells = {
        "net\nincome": [1.5, 2.5] * 30,
        "zip": pa.array(["01067", "04109"] * 30, pa.large_string()),
        "__index_level_0__": [7919 * row % 10007 for row in range(60)],
        "y": [0, 1] * 30,
    }
    pq.write_table(pa.table(cells), tmp_path / "a.parquet")
    terms = draft_table(tmp_path / "a.parquet", "y").terms
    assert {name: each.kind for name, each in terms.columns.items()} == {"net income": "number", "zip": "category"}
    assert not check_table(tmp_path / "a.parquet", terms).faults


def test_spellings_of_one_value_are_one_value(tmp_path: Path) -> None:
    draft = draft_of(tmp_path, ["New\xa0York", "L'Aquila", "L\u2019Aquila"], ["no", "yes", "N", "Y"])
    assert draft.terms.columns["x"] == ColumnTerms(kind="category", values=("L'Aquila", "New York"))
    assert draft.terms.target.classes == ("N", "Y")
    assert "'Y', 'yes' are one value" in draft.review[0]
    assert not check_table(tmp_path / "a.csv", draft.terms).faults
    assert draft_of(tmp_path, "FNT").terms.columns["x"].values == ("F", "N", "T")


@pytest.mark.parametrize("cell", ["inf", "1e40", "about 5"])
def test_one_odd_cell_leaves_an_input_or_a_target_a_number(tmp_path: Path, cell: str) -> None:
    cells = [cell, *(f"{row}.5" for row in range(119))]
    draft = draft_of(tmp_path, cells, cells)
    assert (draft.terms.columns["x"].kind, draft.terms.target.classes) == ("number", None)
    assert sum("not a number in row 1" in line for line in draft.review) == 2


def test_names_do_not_leave_as_classes(tmp_path: Path) -> None:
    with pytest.raises(InvalidConfig, match="column 'y' looks like a key"):
        draft_of(tmp_path, "12", [f"person {row}" for row in range(120)])


@pytest.mark.parametrize(
    ("cells", "line"),
    [
        (["None", "mild"], "x: 'None' is a value"),
        (["NA", "EU"], "x: 'NA' is read as missing"),
        (["36 months", "60 months"], "x: is read as text"),
        (["31.01.24", "01-Feb-23"], "x: is read as text"),
    ],
)
def test_a_draft_says_what_may_be_meant_otherwise(tmp_path: Path, cells: list[str], line: str) -> None:
    assert line in "\n".join(draft_of(tmp_path, cells).review)


def test_a_column_that_differs_from_another_in_letter_case_is_told(tmp_path: Path) -> None:
    assert "also has 'x'; rename one" in "\n".join(drafted(tmp_path, "x,X,y", ["1,2,0", "3,4,1"] * 20).review)


@pytest.mark.parametrize(
    ("cells", "values"), [(["yes", "0", "no", "maybe"], [1, 0, 0, np.nan]), (["F", "M"], [np.nan, np.nan])]
)
def test_an_odd_answer_concerns_only_its_row(tmp_path: Path, cells: list[str], values: list[float]) -> None:
    columns = read_columns(written(tmp_path, "\n".join(["x", *cells])))
    np.testing.assert_array_equal(columns.numbers("x", (0, 1)).values, values)


def test_a_row_with_too_many_or_few_cells_concerns_only_itself(tmp_path: Path) -> None:
    rows = ["id,premium,region", "A,1", "B,0,north", "C,1,5,north", "D,1", "E,9999,north", "F,4000,north"]
    found = read_table(written(tmp_path, "\n".join(rows)), TERMS.columns, texts=None, every_row=True)
    assert found.texts == {"id": ["", "B", "", "", "E", "F"]}
    assert {row: why[:7] for row, why in found.problems.items()} == {
        0: "the row",
        2: "the row",
        3: "the row",
        4: "column ",
    }
    assert to_inputs(found)[[1, 5], 0].tolist() == [-1, 1]


def test_other_and_refused_missing_values_are_counted(tmp_path: Path) -> None:
    terms = TERMS.model_copy(
        update={"columns": {"region": ColumnTerms(kind="category", values=("north",), other=True)}}
    )
    path = written(tmp_path, PLAIN + "1,,no\n")
    assert "counts as other in 2 rows, the first row 2" in read_table(path, terms.columns, every_row=True).notes[0]
    assert check_table(path, terms).profiles[0].missing == 0.25


@pytest.mark.parametrize("cell", ["1.5", datetime.date(2024, 7, 2), True])
def test_a_null_of_any_type_is_missing(tmp_path: Path, cell: object) -> None:
    pq.write_table(pa.table({"x": [cell, None], "y": [0, 1]}), tmp_path / "a.parquet")
    assert read_columns(tmp_path / "a.parquet").numbers("x", (0, 1)).empty.tolist() == [False, True]
