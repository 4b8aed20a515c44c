"""A row to score gets no answer if its spelling may mean another unit than the model has learned."""

import pytest
import xlsxwriter

from p2pfl import studies
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import ColumnTerms, TableTerms, TargetTerms
from p2pfl.tables.read_options import NO_OPTIONS, with_answers
from p2pfl.tables.summary import describe_table
from p2pfl.tables.table import read_table
from p2pfl.tables.translate import encode_rows
from tests.tables.samples import values_of, written

OF_A_STUDY = 1e30
QUESTION = "--read columns.x.notation="
ASKED = "the file is refused"


def scored(path, high, notation=None, answer=None):
    """Return each row's number, or None if it is refused."""
    terms = {"x": ColumnTerms(kind="number", low=0.0, high=high, outside="clip", notation=notation)}
    options = with_answers(NO_OPTIONS, [f"columns.x.notation={answer}"] if answer else [])
    try:
        table = read_table(path, terms, options, every_row=True)
    except InvalidConfig as error:
        return ASKED if QUESTION in error.advice else error
    assert all(QUESTION in problem for problem in table.problems.values())
    return [None if row in table.problems else round(value, 4) for row, value in enumerate(table["x"].values.tolist())]


@pytest.mark.parametrize(
    ("cells", "high", "notation", "answer", "values"),
    [
        (["3.87%", "3,5 %", "2\uff05", "2.5"], 10.0, None, None, [None, None, None, 2.5]),
        (["0.3%"], 1.0, None, None, ASKED),
        (["3.87%"], OF_A_STUDY, None, None, ASKED),
        (["3.87%"], 10.0, None, "percent", [3.87]),
        (["3.87%"], 10.0, None, "fraction", [0.0387]),
        (["3.87%"], 100.0, None, None, [3.87]),
        (["3.87%"], 0.1, "fraction", None, [0.0387]),
        (["0.0387", "0.12", "3.87"], 0.1, "fraction", None, [0.0387, 0.12, None]),
        (["35", "12", "0.5"], 1.0, "fraction", None, ASKED),
        (["3.87"], OF_A_STUDY, "fraction", None, ASKED),
        (["3.87"], OF_A_STUDY, "fraction", "plain", [3.87]),
        (["2024-07-02"], 50_000.0, None, None, ASKED),
        (["2024-07-02"], OF_A_STUDY, None, "date", [2024.5]),
        (["2024-07-02"], 2100.0, None, None, [2024.5]),
    ],
)
def test_a_spelling_that_may_change_the_unit_is_refused(tmp_path, cells, high, notation, answer, values):
    path = tmp_path / "a.csv"
    path.write_text("x;y\n" + "".join(f"{cell};a\n" for cell in cells))
    assert scored(path, high, notation, answer) == values


@pytest.mark.parametrize("form", ["0.00%", "0.0 %"])
def test_a_workbook_that_shows_percent_has_a_percent_sign(tmp_path, form):
    path = tmp_path / "a.xlsx"
    with xlsxwriter.Workbook(path) as book:
        sheet = book.add_worksheet()
        sheet.write_row(0, 1, ["x", "y"])
        sheet.write_column(1, 1, [0.0387] * 10, book.add_format({"num_format": form}))
        sheet.write_column(1, 2, [3.87] * 10, book.add_format({"num_format": '0.00"%"'}))
    assert [column.notation for column in describe_table(path).summary.columns.values()] == ["fraction", None]
    cases = [(10.0, None), (10.0, "percent"), (10.0, "fraction"), (1.0, None)]
    assert [scored(path, high, notation) for high, notation in cases] == [ASKED, [3.87] * 10, *[[0.0387] * 10] * 2]


def sheet_of(folder, cells):
    """Return a workbook whose numbers below 1 are shown in percent."""
    with xlsxwriter.Workbook(folder / "a.xlsx") as book:
        sheet = book.add_worksheet()
        sheet.write_row(2, 1, ["x", "y"])
        for row, cell in enumerate(cells, 3):
            sheet.write_row(row, 1, [cell, "a"], book.add_format({"num_format": "0.00%" if cell < 1 else "0"}))
    return folder / "a.xlsx"


@pytest.mark.parametrize(
    ("high", "notation", "value", "is_warned"),
    [(20.0, None, 7, False), (10.0, "percent", 7, False), (2.0, None, 0.07, False), (10.0, None, 0.07, True)],
)
def test_each_cell_of_a_sheet_has_its_own_percent_format(tmp_path, high, notation, value, is_warned):
    path = sheet_of(tmp_path, [2, 0.07, 1])
    column = ColumnTerms(kind="number", low=0.0, high=high, notation=notation)
    exact = read_table(path, {"x": column})
    training = encode_rows(path, TableTerms(target=TargetTerms(column="y", classes=("a", "b")), columns={"x": column}))
    assert exact["x"].values.tolist() == [2, value, 1]
    assert (training.inputs[:, 0] + 1) / 2 * high == pytest.approx([2, value, 1], abs=1e-5)
    assert [any(note.setting == "notation" for note in each.notes) for each in (exact, training)] == [is_warned] * 2


@pytest.mark.parametrize(("cells", "mean"), [("7\n9.5\n", 8.25), ("0.07\n0.095\n", 0.0825)])
def test_a_study_counts_a_sheet_in_percent_as_the_other_files_do(tmp_path, cells, mean):
    files = [sheet_of(tmp_path, [0.07, 0.095] * 15), *(written(tmp_path, "x\n" + cells * 15, name) for name in "bc")]
    assert studies.rehearse(studies.Describe(columns=["x"]), files)["numbers"]["mean"] == [pytest.approx(mean)]


@pytest.mark.parametrize(("cell", "kinds"), [("8.25", {"unit"}), ("0.08", set()), ("825%", set())])
def test_bare_percentages_are_warned_of_where_the_terms_have_fractions(tmp_path, cell, kinds):
    column = {"low": 0.0, "high": 20.0, "notation": "fraction"}
    assert values_of(tmp_path, [cell], column)[1] == kinds
    exact = read_table(tmp_path / "one.csv", {"x": ColumnTerms(kind="number", **column)})
    assert {note.kind for note in exact.notes if note.is_warning} == kinds


@pytest.mark.parametrize(("outside", "kind"), [(20, "clipped"), (21, "unit")])
def test_many_numbers_outside_the_range_suggest_another_unit(tmp_path, outside, kind):
    assert values_of(tmp_path, ["5"] * 80 + ["12"] * outside, {"low": 0.0, "high": 10.0})[1] == {kind}
