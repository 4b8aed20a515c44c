"""Each format gives the same table, whatever its name's ending; and a workbook is read as its owner sees it."""

import bz2
import datetime
import gzip
import io
import uuid
import zipfile

import numpy as np
import openpyxl
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
import pyreadstat
import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import ColumnTerms
from p2pfl.tables.categories import code_patterns
from p2pfl.tables.check import check_table
from p2pfl.tables.files import formats
from p2pfl.tables.read_options import ReadOptions
from p2pfl.tables.reader import read_columns
from p2pfl.tables.summary import describe_table
from p2pfl.tables.table import read_table
from tests.tables.samples import PLAIN, TERMS, same_as_plain

FRAME = pd.read_csv(io.StringIO(PLAIN))


def zipped(path, files):
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, content in files.items():
            archive.writestr(name, content)
    return path


def labelled(path):
    coded = FRAME.assign(lapsed=[0, 1, 0], premium=[1250.5, 80, 3999])
    labels = {"lapsed": {0: "no", 1: "yes"}, "premium": {80: "the least"}}
    pyreadstat.write_sav(coded, path, variable_value_labels=labels)


def parts(path):
    for number, row in enumerate(FRAME.to_dict("records")):
        folder = path / f"n={number}" / f"lapsed={row.pop('lapsed')}"
        folder.mkdir(parents=True)
        pq.write_table(pa.Table.from_pylist([row]), folder / "part-0.parquet")
    (path / "_SUCCESS").touch()


WRITERS = {
    "text": lambda path: path.write_text(PLAIN),
    "gzip": lambda path: path.write_bytes(gzip.compress(PLAIN.encode())),
    "bzip2": lambda path: path.write_bytes(bz2.compress(PLAIN.encode())),
    "zip": lambda path: zipped(path, {"export/a.csv": PLAIN, "__MACOSX/._a.csv": "x"}),
    "Parquet": FRAME.to_parquet,
    "parts": parts,
    "Feather": FRAME.to_feather,
    "JSON Lines": lambda path: FRAME.to_json(path, orient="records", lines=True),
    "JSON": lambda path: FRAME.to_json(path, orient="records", indent=1),
    "workbook": lambda path: FRAME.to_excel(path, index=False, engine="openpyxl"),
    "SAS": lambda path: pyreadstat.write_xport(FRAME, path),
    "Stata": lambda path: pyreadstat.write_dta(FRAME, path),
    "SPSS": labelled,
}


@pytest.mark.parametrize("kind", WRITERS)
def test_a_format_is_known_by_its_content(tmp_path, kind):
    WRITERS[kind](tmp_path / "a.xlsx")
    assert same_as_plain(tmp_path, check_table((tmp_path / "a.xlsx").rename(tmp_path / "a.xls"), TERMS))


@pytest.mark.parametrize(
    ("make", "line"),
    [
        (lambda path: path.mkdir(), "is a folder without"),
        (lambda path: (parts(path), (path / "notes.txt").write_text("x")), "notes.txt is no Parquet part"),
        (lambda path: (parts(path), FRAME.to_parquet(path / "z")), "only one of .* has 'n'"),
        (lambda path: (parts(path), (path / "_delta_log").mkdir()), "Delta Lake"),
        (lambda path: zipped(path, {"a.csv": PLAIN, "b.csv": PLAIN}), "a zip file with 2 files"),
        (lambda path: zipped(path, {"a.csv": ""}), "a.csv: is empty"),
        (lambda path: path.write_text('{"x": 1}\n{"x": \n'), "line 2 is no valid JSON"),
        (lambda path: path.write_text("<html><table>"), "is HTML"),
        (FRAME.to_pickle, "is a pickle"),
        (lambda path: path.write_text(",".join(f"g{n}" for n in range(10_001)) + "\n"), "at most 10,000"),
        (lambda path: path.write_text("x,y\n1,2\n" + "a" * (5 << 20) + ",1\n"), "a row of more than|characters"),
    ],
)
def test_what_is_no_table_is_named(tmp_path, make, line):
    make(tmp_path / "a.csv")
    with pytest.raises(InvalidConfig, match=line):
        describe_table(tmp_path / "a.csv")


def test_a_zip_file_runs_no_query_and_unpacks_no_more_than_the_limit(tmp_path, monkeypatch):
    assert read_columns(zipped(tmp_path / "a.zip", {"a.sql": "SELECT 1\n"})).names == ("SELECT 1",)
    monkeypatch.setattr(formats, "MAX_BYTES", 1000)
    with (
        pytest.raises(InvalidConfig, match="is larger than"),
        formats.unpacked(zipped(tmp_path / "b", {"a": "0" * 2000})),
    ):
        pass


@pytest.mark.parametrize("listed", ["2024-01-05", "2024-01-05 00:00:00"])
@pytest.mark.parametrize("name", ["a.csv", "a.jsonl", "a.parquet"])
def test_a_day_is_the_same_category_in_each_format(tmp_path, name, listed):
    frame = pd.DataFrame({"wave": ["2024-02-05", "2024-01-05"], "y": [1, 2]})
    frame.to_csv(tmp_path / "a.csv", index=False)
    frame.to_json(tmp_path / "a.jsonl", orient="records", lines=True)
    frame.assign(wave=pd.to_datetime(frame.wave)).to_parquet(tmp_path / "a.parquet")
    terms = ColumnTerms(kind="category", values=(listed,), other=True)
    assert read_table(tmp_path / name, {"wave": terms})["wave"].values.tolist() == [1, 0]
    pattern = f"^(?:{code_patterns(terms)[0]})$"
    texts = pa.array(["2024-01-05", "2024-01-05T00:00:00", "2024-01-05 00:00:01"])
    assert pc.match_substring_regex(texts, pattern).to_pylist() == [True, True, False]


def test_no_type_of_arrow_stops_the_scoring(tmp_path):
    cells = {
        "premium": pa.array(np.array([1, 2], np.float16)),
        "region": pa.array(["north", None], pa.string_view()),
        "tags": pa.array([["a"], []], pa.list_(pa.string_view())),
        "record": [{"a": 1}, {"a": 2}],
        "id": pa.array([uuid.UUID(int=n).bytes for n in (1, 2)], pa.uuid()),
        "raw": [b"\xff", b"ok"],
        "stay": [datetime.timedelta(hours=1), None],
        "nothing": pa.nulls(2),
    }
    table = pa.table(cells)
    pq.write_table(
        pa.concat_tables([table, pa.table([pa.nulls(1, c.type) for c in table.columns], table.schema.names)]),
        tmp_path / "a",
    )
    found = read_table(tmp_path / "a", TERMS.columns, texts=None, every_row=True)
    assert found.problems == {2: "the row has no content"}
    assert [cells[0] for cells in found.texts.values()] == [
        "['a']",
        "{'a': 1}",
        str(uuid.UUID(int=1)),
        "0xff",
        "3600",
        "",
    ]


def sheet_at(top, left):
    book = openpyxl.Workbook()
    for row, cells in enumerate([("job", "x"), ("cook", 1), (None, 2), ("nurse", 3), (None, 4)]):
        for column, cell in enumerate(cells):
            book.active.cell(top + row, left + column, cell)
    return book


def opened(book, folder, **options):
    book.save(folder / "a.xlsx")
    return read_columns(folder / "a.xlsx", None, ReadOptions(**options))


@pytest.mark.parametrize(("top", "left"), [(1, 1), (900, 30)])
def test_merged_cells_count_for_each_row_and_formulas_without_a_result_are_not_missing(tmp_path, top, left):
    book = sheet_at(top, left)
    book.active.merge_cells(start_row=top + 1, end_row=top + 2, start_column=left, end_column=left)
    book.active.cell(top + 3, left + 1, "=1+2")
    columns = opened(book, tmp_path)
    assert columns.text("job").codes.tolist() == [0, 0, 1, 2]
    number = columns.numbers("x")
    assert (np.isnan(number.values).tolist(), number.empty.any()) == ([False, False, True, False], False)
    assert f"never calculated, the first in row {top + 3}" in columns.notes[0]


def test_hidden_sheets_and_far_cells_of_other_sheets_are_passed_over(tmp_path):
    book = sheet_at(1, 1)
    book.create_sheet("Old").sheet_state = "hidden"
    for _ in range(20):
        book["Old"].append(["a", "b", "c"])
    notes = book.create_sheet("Notes")
    notes["A1"], notes["XFD1048550"] = "a", "b"
    columns = opened(book, tmp_path)
    assert (columns.names, len(columns)) == (("job", "x"), 4)
    assert "not 'Notes', 'Old'" in columns.notes[0]
    book.active["ZZ900000"] = 1
    with pytest.raises(InvalidConfig, match="far from its table, as far as ZZ900000"):
        opened(book, tmp_path)
