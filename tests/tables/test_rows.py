"""No row disappears: each is read, or left out with a reason, or the file is refused."""

import numpy as np
import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import ColumnTerms
from p2pfl.tables.check import check_table
from p2pfl.tables.read_options import NO_OPTIONS, ReadOptions, with_answers
from p2pfl.tables.reader import read_columns
from p2pfl.tables.table import read_table
from tests.tables.samples import PLAIN, TERMS, same_as_plain, written

HEADER, *ROWS = PLAIN.splitlines()


def lines(*parts):
    return "\n".join(parts) + "\n"


@pytest.mark.parametrize(
    ("cells", "line"),
    [
        (["a", '"b', "c", "d"], "a quote in row 2 is never closed"),
        (["a", '"b', "c", '"d'], "a quote in row 2 is never closed"),
        (["a", '"b', "c", '5"'], "quotes in row 2 make one cell of 3 lines"),
    ],
)
@pytest.mark.parametrize("wanted", [None, ["x"]])
def test_quotes_that_swallow_rows_are_refused_or_plain_text(tmp_path, cells, line, wanted):
    path = written(tmp_path, lines("x,y,note", *(f"{n},1,{cell}" for n, cell in enumerate(cells))))
    with pytest.raises(InvalidConfig, match=line):
        read_columns(path, wanted)
    assert read_columns(path, None, ReadOptions(quotes=False)).text("note").values == tuple(cells)


def test_a_cell_may_have_several_lines(tmp_path):
    path = written(tmp_path, lines("x,y,note", '1,1,"Main St, 5\n""Ulm"""', "2,1,b"))
    assert read_columns(path).text("note").values == ('Main St, 5\n"Ulm"', "b")


@pytest.mark.parametrize(
    ("text", "options", "note"),
    [
        (lines(HEADER, *(f"{row}," for row in ROWS)), {}, ""),
        (lines(f"{HEADER},", *ROWS), {}, ""),
        (lines('"premium","region","lapsed"', *(f'"{n}",{row}' for n, row in enumerate(ROWS))), {}, "as R writes"),
        (lines("# a, b; c, d, e", "# more", HEADER, ROWS[0], "# checked", *ROWS[1:]), {}, "row 2 has a comment"),
        (lines("Policy,,Outcome", HEADER, *ROWS), {}, "the header is in line 2"),
        (lines(HEADER, *ROWS, "Source: our books"), {}, "row 4 has a remark"),
        (lines(HEADER, *ROWS, "* without riders,,"), {}, "row 4 has a remark"),
        (lines(HEADER, ",,", *ROWS, ",,"), {}, "row 1 has no content, and is left out, with 1 more"),
        (lines("a,b,c", HEADER, "EUR,,", *ROWS[:2], "South", ROWS[2]), {"header": 2, "skip": (1, 4)}, "with 1 more"),
    ],
)
def test_what_stands_around_the_rows_is_told(tmp_path, text, options, note):
    found = check_table(written(tmp_path, text), TERMS, ReadOptions(**options))
    assert same_as_plain(tmp_path, found)
    assert note in "\n".join(found.notes)


@pytest.mark.parametrize(
    "text",
    [
        lines(HEADER, *(f"{row}," for row in ROWS), "1,5,north,no"),
        lines(HEADER, "1,5,north,no", "2,5,north,no"),
        lines(HEADER, *ROWS, "12"),
    ],
    ids=["after the last separator", "decimal commas", "cut off"],
)
def test_other_rows_of_another_length_are_refused(tmp_path, text):
    assert "more or fewer cells" in check_table(written(tmp_path, text), TERMS).faults[0]


def test_a_row_of_units_is_left_out(tmp_path):
    columns = read_columns(written(tmp_path, lines("a,b", "kg,cm", "1,2", "3,4", "5,6")))
    assert (len(columns), columns.notes) == (3, ("row 1 has units or labels, and is left out",))


def test_each_row_to_score_has_a_row_that_depends_on_no_other(tmp_path):
    terms = {
        "x": ColumnTerms(kind="number", low=0, high=2000, outside="clip", missing="zero"),
        "day": ColumnTerms(kind="number", low=1880, high=2030, notation="date", missing="zero"),
        "damage": ColumnTerms(kind="category", values=("Total", "Part"), missing="zero"),
    }
    rows = [
        "NA;-;-",
        ";;",
        "1.234;2020;Part",
        "5;01/02/2024;Part",
        "5;20240702;Part",
        *["9999;45475;Part"] * 30,
        "7;;Total",
    ]

    def scored(some):
        table = read_table(written(tmp_path, lines("x;day;damage", *some)), terms, every_row=True)
        values = np.stack([column.values for column in table.columns.values()], 1)
        return [table.problems.get(row) or str(values[row]) for row in range(len(table))]

    together = scored(rows)
    assert together == [scored(["1;2020;Part", row])[1] for row in rows]
    assert [row for row, found in enumerate(together) if not found.startswith("[")] == [1, 2, 3]


def first_to_score(folder, rows, high, *answers):
    """Return the number in the first row or its problem, and the notes."""
    terms = {"x": ColumnTerms(kind="number", low=0, high=high, outside="clip")}
    table = read_table(written(folder, lines("x;y", *rows)), terms, with_answers(NO_OPTIONS, answers), every_row=True)
    return table.problems.get(0) or table["x"].values[0], " ".join(table.notes)


@pytest.mark.parametrize(
    ("cell", "high", "answers", "value", "refused"),
    [
        ("1.234", 10, [], 1.234, ["2,5;a", "2;2,5"]),
        ("1,234", 10, [], 1.234, ["2.5;a", "2;2.5"]),
        ("1.234", 5000, ["decimal=,"], 1234, ["2.5;a"]),
        ("1,234", 5000, ["decimal=."], 1234, ["2,5;a"]),
        ("1.234", 5000, ["columns.x.decimal=,"], 1234, []),
        ("1.234", 5000, ["decimal=,", "columns.x.decimal=."], 1.234, []),
    ],
)
def test_no_other_row_overrules_the_range_or_an_answer_about_1_234(tmp_path, cell, high, answers, value, refused):
    for other in ("2;a", "2.5;a", "2,5;a", "2;2.5", "2;2,5", "70.500;a"):
        found, _ = first_to_score(tmp_path, [f"{cell};a", other], high, *answers)
        assert "--read columns.x.decimal=" in str(found) if other in refused else found == value


@pytest.mark.parametrize(("other", "value"), [("2.5;a", 1.234), ("2,5;a", 1234), ("2;2.5", 1.234), ("2;2,5", 1234)])
def test_it_is_told_if_only_other_cells_say_what_1_234_is(tmp_path, other, value):
    found, notes = first_to_score(tmp_path, ["1.234;a", other], 5000)
    assert found == value
    assert "'x': other cells decide" in notes


def test_a_number_outside_the_range_does_not_decide_for_other_rows(tmp_path):
    found, _ = first_to_score(tmp_path, ["1.234;a", "7.500;a"], 5000)
    assert str(found).startswith("column 'x': a number like 1.234")


def test_it_is_told_if_other_cells_say_which_is_the_month(tmp_path):
    assert "other cells decide" in first_to_score(tmp_path, ["01/02/2024;a", "13/02/2024;a"], 2100)[1]


def test_an_empty_line_in_a_single_column_is_a_row(tmp_path):
    terms = {"premium": TERMS.columns["premium"]}
    table = read_table(written(tmp_path, "premium\n1\n\n3\n"), terms, every_row=True)
    assert (len(table), list(table.problems)) == (3, [1])
