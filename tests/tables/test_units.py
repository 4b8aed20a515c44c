"""A row to score gets no answer if its spelling may mean another unit than the model has learned."""

import pytest
import xlsxwriter

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import ColumnTerms
from p2pfl.tables.read_options import NO_OPTIONS, with_answers
from p2pfl.tables.summary import describe_table
from p2pfl.tables.table import read_table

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
