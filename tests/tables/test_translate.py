"""Version 3 of `tabular` reads each row by itself: a file with one more line has its rows, and that line's own."""

import datetime
import json
from collections import Counter

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import xlsxwriter
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import TableTerms
from p2pfl.tables.check import check_table
from p2pfl.tables.guess import guess_answers
from p2pfl.tables.read_options import NO_OPTIONS, ReadOptions
from p2pfl.tables.reading_context import files_read
from p2pfl.tables.translate import absent_columns, encode_rows
from tests.tables.samples import kept_for, values_of

COLUMNS = {
    "amount": {"kind": "number", "low": 0.0, "high": 10_000.0, "missing": "zero"},
    "flag": {"kind": "number", "low": 0.0, "high": 1.0, "missing": "zero"},
    "rate": {"kind": "number", "low": 0.0, "high": 1.0, "notation": "fraction", "missing": "zero"},
    "since": {"kind": "number", "low": 2000.0, "high": 2030.0, "missing": "zero"},
    "town": {"kind": "category", "values": ["Köln", "Bonn", "7"], "other": True, "missing": "zero"},
}
TERMS = TableTerms.model_validate({"target": {"column": "y", "classes": ["no", "yes"]}, "columns": COLUMNS})
NAMES = [*COLUMNS, "y"]
HEADER = ";".join(NAMES)
LINES = ["1.234;y;12%;01/02/2024;Köln;no", "2,5;n;3%;13/02/2024;Bonn;yes", '7;y;50%;20240702;"Bonn";yes']
MISLEADING = [
    b"1.5;y;1%;01/02/2024;Bonn;no",  # another decimal mark
    b"1;y;0.5;02/13/2024;Bonn;no",  # no percent sign, another order
    b"1 $;7;1%;1999;Bonn;no",
    b"1;y;1%;2024;K\xf6ln\xff\x81;no",
    b"1;y;1%;2024;Bonn;no\x810",
    b'1;y;1%;2024;"Bonn;no',
    b'1;y;1%;2024;Bonn;"no',
    b'"',
    b"1,2,3,4,5,6,7,8",
    b"1;y;1%;2024;Bonn;no;more",
    b"Total;;;;;",
    b"EUR;;%;year;;",
    HEADER.encode(),
    b"1e999;nan;-inf;9999-99-99;\0;yes",
    b"1.5e3e4;y;1%;1e18;Bonn;yes",
    b"1;y;1%;2024;Bonn;perhaps",
    b"1;y;1%;2024;Bonn;",
    b"\xff\xfe\x00",
    b"",
    b"x" * (5 << 20),
]
CELLS = st.one_of(
    st.sampled_from(["1.234", "1,5", "2.5", "5%", "3 €", "yes", "no", "02/13/2024", "45475", "Köln", '"', "", "Total"]),
    st.text('0123456789.,e+-%()"€/ ', max_size=9),
    st.text(st.characters(codec="utf-8", exclude_characters="\r\n"), max_size=4),
)


def rows_of(path, options, terms=TERMS):
    table = encode_rows(path, terms, options)
    assert np.isfinite(table.inputs).all()
    return Counter(
        (inputs.tobytes(), target.item()) for inputs, target in zip(table.inputs, table.targets, strict=True)
    )


def verify_sum(path, write, rows, more, places=(0, 1, 3)):
    """`write` makes the file from a list of rows. The answers are those of the file without `more`."""
    write(path, rows)
    options = kept_for(path)
    before = rows_of(path, options)
    assert before.total() == len(rows)
    for row in more:
        write(path, [row])
        own = rows_of(path, options)
        for place in places:
            write(path, [*rows[:place], row, *rows[place:]])
            assert rows_of(path, options) == before + own, str(row)[:80]


def text_writer(encoding):
    def write(path, lines):
        encoded = [line if isinstance(line, bytes) else line.encode(encoding) for line in (HEADER, *lines)]
        path.write_bytes(b"\n".join(encoded) + b"\n")

    return write


def write_workbook(path, rows):
    with xlsxwriter.Workbook(path, {"default_date_format": "yyyy-mm-dd"}) as book:
        sheet = book.add_worksheet()
        for place, row in enumerate([NAMES, *rows]):
            sheet.write_row(place, 0, row)


def write_json(path, rows):
    path.write_text(
        "\n".join(row if isinstance(row, str) else json.dumps(dict(zip(NAMES, row, strict=True))) for row in rows)
    )


@pytest.mark.parametrize("encoding", ["utf-8", pytest.param("cp1252", marks=pytest.mark.long), "gb18030"])
def test_a_misleading_line_adds_only_its_own_row(tmp_path, encoding):
    verify_sum(tmp_path / "a.csv", text_writer(encoding), LINES, MISLEADING, (0, 3) if encoding == "utf-8" else (1,))


@settings(max_examples=15, deadline=None, derandomize=True)
@given(st.lists(CELLS, min_size=4, max_size=6), st.integers(0, 3))
def test_any_line_adds_only_its_own_row(tmp_path_factory, cells, place):
    verify_sum(
        tmp_path_factory.mktemp("any") / "a.csv", text_writer("utf-8"), LINES, [";".join([*cells, "yes"])], [place]
    )


@pytest.mark.long
@settings(max_examples=500, deadline=None, derandomize=True)
@given(st.lists(CELLS, min_size=5, max_size=5), st.binary(max_size=4), st.sampled_from(["utf-8", "gb18030"]))
def test_any_bytes_add_only_their_own_rows(tmp_path_factory, cells, end, encoding):
    line = ";".join([*cells, "yes"]).encode(encoding) + end
    verify_sum(tmp_path_factory.mktemp("any") / "a.csv", text_writer(encoding), LINES, [line], [1])


TYPED = [[1.234, 1, 0.12, 2024, 7, "no"], [2500, 0, 0.03, 45475, 7.5, "yes"], [1e-5, 1, 0.5, 20240702, 1e16, "yes"]]
ODD = [["1,5", "yes", "5%", "02/13/2024", "Bonn", "no"], [2**60, True, "-", 1.5, None, "no"], ["Total", *[None] * 5]]


def test_a_row_of_a_workbook_changes_no_type(tmp_path):
    wide = [1, 1, 0.5, datetime.date(2024, 7, 2), "Bonn", "no", None, "more"]
    verify_sum(tmp_path / "a.xlsx", write_workbook, TYPED, [*ODD, wide], (0, 3))


def test_a_cell_far_from_the_table_does_not_make_a_workbook_unreadable(tmp_path):
    path = tmp_path / "a.xlsx"
    write_workbook(path, [*TYPED, TYPED[0]])
    options = kept_for(path)
    expected = rows_of(path, options)
    with xlsxwriter.Workbook(path) as book:
        sheet = book.add_worksheet()
        for place, row in zip([0, 1, 2, 3, 1_000_000], [NAMES, *TYPED, TYPED[0]], strict=True):
            sheet.write_row(place, 0, row)
        sheet.write(1_000_000, 16_000, "far")
    assert rows_of(path, options) == expected


@pytest.mark.parametrize("days", [1e20, -1e20])
def test_a_duration_that_python_cannot_hold_costs_a_workbook_only_its_row(tmp_path, days):
    path = tmp_path / "a.xlsx"
    write_workbook(path, TYPED)
    options = kept_for(path)
    expected = rows_of(path, options)
    with xlsxwriter.Workbook(path) as book:
        sheet = book.add_worksheet()
        for place, row in enumerate([NAMES, TYPED[0], *TYPED]):
            sheet.write_row(place, 0, row)
        sheet.write(1, 0, days, book.add_format({"num_format": "[h]:mm:ss"}))
    assert rows_of(path, options) == expected
    assert any(note.kind == "row_left_out" for note in encode_rows(path, TERMS, options).notes)


def test_a_merged_cell_counts_for_other_rows_only_if_the_answers_say_so(tmp_path):
    path = tmp_path / "a.xlsx"
    write_workbook(path, TYPED)
    options = kept_for(path)
    with xlsxwriter.Workbook(path) as book:
        sheet = book.add_worksheet()
        for place, row in enumerate([NAMES, *TYPED]):
            sheet.write_row(place, 0, row[:5])
        sheet.write(0, 5, "y")
        sheet.merge_range(1, 5, 3, 5, "yes")
    assert rows_of(path, options).total() == 1
    assert rows_of(path, kept_for(path)).total() == 3


def test_a_line_of_json_changes_no_other(tmp_path):
    broken = ['{"amount": ', "[1, 2]", "PAR1", '{"town": "\\ud800", "amount": [1], "y": "no"}', "[" * 5000, "<html>"]
    verify_sum(tmp_path / "a.jsonl", write_json, TYPED, [*ODD, *broken], (0, 3))


def test_a_long_number_or_a_bare_tab_changes_no_other_row_of_a_json_list(tmp_path):
    def write_list(path, rows):
        write_json(path, rows)
        path.write_text("[" + path.read_text().replace("\n", ",\n") + "]")

    odd = ['{"amount": ' + "9" * 5000 + ', "y": "no"}', '{"town": "Bad\tEms", "y": "no"}']
    verify_sum(tmp_path / "a.json", write_list, TYPED, odd, (0, 3))


def test_a_cell_of_parquet_that_is_no_text_changes_no_other(tmp_path):
    def write(path, rows):
        columns = dict(zip(NAMES, map(list, zip(*rows, strict=True)), strict=True))
        columns["town"] = pa.array(columns["town"], pa.binary()).view(pa.string())
        columns["since"] = pa.array(columns["since"], pa.int64()).cast(pa.timestamp("ms", "UTC"))
        pq.write_table(pa.table(columns), path)

    rows = [[1.0, 1, 0.1, 1_700_000_000_000, b"Bonn", "no"], [2.0, 0, 0.2, 1_600_000_000_000, b"7", "yes"]]
    verify_sum(tmp_path / "a.parquet", write, rows, [[np.inf, 5, np.nan, 2**62, b"\xff", "no"]], (0,))


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-32", "cp1252", "gb18030"])
@pytest.mark.parametrize("end", ["\r\n", "\r"])
def test_a_tidy_file_gives_the_inputs_of_the_check(tmp_path, encoding, end):
    path = tmp_path / "a.csv"
    lines = ["Loans", "", HEADER, *(line.replace("20240702", "2024-07-02") for line in LINES), "Total;;;;;", ""]
    path.write_bytes(end.join(lines).encode(encoding))
    options = ReadOptions(encoding=encoding)
    table, checked = encode_rows(path, TERMS, options), check_table(path, TERMS, options)
    np.testing.assert_array_equal(table.inputs, checked.inputs)
    np.testing.assert_array_equal(table.targets, checked.targets)


def test_one_broken_line_does_not_mislead_the_guess(tmp_path):
    path = tmp_path / "a.csv"
    for line in MISLEADING[3:-1]:
        text_writer("utf-8")(path, [line, *LINES * 3])
        answers = guess_answers(path, NO_OPTIONS)
        assert (answers.encoding, answers.text.delimiter, answers.names) == ("utf-8", ";", tuple(NAMES)), line


@pytest.mark.parametrize(
    ("first", "cells", "column", "answers", "values", "kinds"),
    [
        (None, ["-5", "5", "6", "7", "50"], {}, [], [0, 5, 6, 7, 10], {"clipped"}),
        (None, ["500", "600"], {}, [], [10, 10], {"unit"}),
        (None, ["5", "abc", "NA"], {}, [], [5, None, None], {"unreadable"}),
        (None, ["1.234"], {}, [], [1.23], set()),
        (None, ["1.234"], {"high": 5000.0}, [], [None], {"unreadable"}),
        (["1,5"], ["1.234", "2.5"], {"high": 2000.0}, [], [1234, 2.5], set()),
        (["1,5"], ["1.234"], {}, ["decimal=."], [1.23], set()),
        (["5 €"], ["5 €", "5", "5 $"], {}, [], [5, 5, None], {"misfit"}),
        (["5%"], ["5%", "5"], {"high": 20.0}, [], [5, None], {"misfit"}),
        (None, ["3.87%"], {}, [], [None], {"unit"}),
        (None, ["3.87%"], {}, ["columns.x.notation=percent"], [3.87], set()),
        (None, ["2024-07-02"], {}, [], [None], {"unit"}),
        (None, ["-99,0", "5"], {"missing_codes": ["-99"]}, [], [None, 5], set()),
        (["13/01/2024"], ["01/07/2024", "07/13/2024"], {"low": 2020.0, "high": 2030.0}, [], [2024.5, None], {"misfit"}),
        (["13/01/2024"], ["07/01/2024"], {"low": 2020.0, "high": 2030.0}, ["dates=month-first"], [2024.5], set()),
    ],
)
def test_cells_are_translated_and_the_operator_is_told(tmp_path, first, cells, column, answers, values, kinds):
    assert values_of(tmp_path, cells, {"low": 0.0, "high": 10.0, **column}, answers, first) == (values, kinds)


def test_terms_that_refuse_only_translate(tmp_path):
    columns = {
        "x": {"kind": "number", "low": 0.0, "high": 10.0, "mean": 2.5, "deviation": 1.0},
        "c": {"kind": "category", "values": ["a", "b"]},
    }
    target = {"column": "y", "low": 0.0, "high": 5.0}
    terms = TableTerms.model_validate({"target": target, "columns": columns, "scaling": "charter"})
    path = tmp_path / "a.csv"
    path.write_text("x,c,y\n,z,9\n20,b,1\n5,a,\n5,a,much\n5,a\n")
    with files_read() as files:
        table = encode_rows(path, terms)
    assert (table.inputs.tolist(), table.targets.tolist()) == ([[-0.5, 0, 0], [1, 0, 1]], [5, 1])
    told = [note for note in files["a.csv"] if note.kind == "row_left_out"]
    assert ["in row 5" in told[0], "2 rows, the first row 3" in told[1]] == [True, True]
    assert encode_rows(path, terms, clips_target=False).targets.tolist() == [9, 1]


def test_totals_and_skipped_rows_are_known_by_their_cells(tmp_path):
    terms = TableTerms.model_validate(
        {"target": {"column": "amount", "low": 0.0, "high": 100.0}, "columns": {"town": COLUMNS["town"]}}
    )
    path = tmp_path / "a.csv"
    path.write_text("town,remark,amount\nBonn,a,1\nBonn,b,2\nKöln,c,3\nTotal,,6\n")
    options = kept_for(path, ReadOptions(skip=[2]))
    path.write_text("town,remark,amount\nBonn,new,4\nBonn,a,1\nBonn,b,2\nTotal,,10\nKöln,c,3\n")
    assert encode_rows(path, terms, options).targets.tolist() == [4, 1, 3]


def test_line_breaks_in_cells_need_the_answers(tmp_path):
    path = tmp_path / "a.csv"
    text_writer("utf-8")(path, LINES)
    without = kept_for(path)
    text_writer("utf-8")(path, ['1;y;1%;2024;"Bonn\n\nam ""Rhein""";no', '1;y;1%;2024;"Bonn;no', *LINES])
    assert rows_of(path, without).total() == 3
    assert rows_of(path, kept_for(path)).total() == 4
    assert rows_of(path, kept_for(path, ReadOptions(line_breaks=False))).total() == 3


@pytest.mark.parametrize(
    "text", ['"x";"y"\n"r1";1;a\n"r2";2;b\n', "x;y\n1;a;\n2;b;\n", "x;y;\n1;a\n2;b\n", "sep=;\nx;y\n1;a\n2;b"]
)
def test_row_names_and_spare_separators_are_kept(tmp_path, text):
    terms = TableTerms.model_validate(
        {"target": {"column": "y", "classes": ["a", "b"]}, "columns": {"X": COLUMNS["amount"]}}
    )
    (tmp_path / "a.csv").write_text(text)
    table = encode_rows(tmp_path / "a.csv", terms)
    np.testing.assert_array_equal(table.inputs, check_table(tmp_path / "a.csv", terms).inputs)


def test_the_header_is_read_anew_and_alone(tmp_path):
    path = tmp_path / "a.csv"
    text_writer("utf-8")(path, LINES)
    options = kept_for(path)
    before = rows_of(path, options)
    path.write_text("\n".join(";".join(reversed(line.split(";"))) for line in (HEADER.upper(), *LINES)))
    assert rows_of(path, options) == before
    path.write_bytes(b"amount;flag;flag;since;town;y\n" + b"\n".join(MISLEADING))
    assert absent_columns(path, [*TERMS.columns, TERMS.target.column], options) == ("flag", "rate")
    with pytest.raises(InvalidConfig, match="'flag' occurs twice"):
        encode_rows(path, TERMS, options)
