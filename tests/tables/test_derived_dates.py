"""Derived columns count dates in years, and say so where R would count days."""

import pytest

from p2pfl.core.table_terms import ColumnTerms
from p2pfl.tables.files.given_rows import GIVEN_ROWS
from p2pfl.tables.read_options import options_of
from p2pfl.tables.table import read_table

NUMBER = ColumnTerms(kind="number", low=-1e6, high=1e6)


@pytest.mark.parametrize(
    ("expression", "is_warned"),
    [
        ("as.numeric(left - came) <= 30", True),
        ("left <= came + 30", True),
        ("(last - came) / 365.25", True),
        ("(left - came <= 30) * 1", True),
        ("as.numeric(left - came) * 365.25 <= 30", False),
        ("(left - came) * 1", False),
        ("left > came", False),
        ("2026 - came", False),
    ],
)
def test_computing_with_dates_is_warned_of_unless_the_unit_is_plain(expression, is_warned):
    options = options_of({"reading": {"derive": {"last": "pmax(left, came)", "x": expression}}})
    rows = [{"came": "2020-01-13", "left": "2020-05-20"}]
    table = read_table(GIVEN_ROWS, {"x": NUMBER}, options, every_row=True, given=rows)
    assert any(note.is_warning and note.startswith("x: computes with dates") for note in table.notes) == is_warned
