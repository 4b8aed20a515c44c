"""Derived columns: their values are R's, and a bad declaration is refused in one line."""

import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import ColumnTerms
from p2pfl.tables.read_options import NO_OPTIONS, options_of, with_answers, with_derived
from p2pfl.tables.reader import read_columns
from p2pfl.tables.table import read_table

TABLE = "x,y,s\n-2,1,a\n0,,b\n1,0,\n2.5,2,c\n40,3,a\nNA,0,none\n"
# Each expression as R 4 evaluates it on these columns.
OF_R = {
    "-x^2 + 2^-1 * y": [-3.5, None, -1, -5.25, -1598.5, None],
    "2^3^2 - x-1": [513, 511, 510, 508.5, 471, None],
    "x %% 3 + x %/% 3": [0, 0, 1, 2.5, 14, None],
    "-x %% 3": [2, 0, 2, 0.5, 2, None],
    "x > 0 & y > 0": [0, 0, 0, 1, 1, 0],
    "x > 0 | y > 0": [1, None, 1, 1, 1, None],
    "!x > 0": [1, 1, 0, 0, 0, None],
    "!s %in% c('a', 'b')": [0, 0, 1, 1, 0, 1],
    "x %in% c(-2, 1, NA)": [1, 0, 1, 0, 0, 1],
    "s == 'a'": [1, 0, None, 0, 1, 0],
    "is.na(s) + 2 * is.na(x)": [0, 0, 1, 0, 0, 2],
    "ifelse(y > 0, x, NA)": [-2, None, None, 2.5, 40, None],
    "ifelse(x > 0, s, 'low')": ["low", "low", None, "c", "a", None],
    "pmin(x, y, 2)": [-2, None, 0, 2, 2, None],
    "round(x) + round(x / 3, 1)": [-2.7, 0, 1.3, 2.8, 53.3, None],
    "log(abs(x) + 1, base = 2)": [1.58496250072116, 0, 1, 1.8073549220576, 5.35755200461808, None],
    "round(0.15 + y, 1)": [1.1, None, 0.1, 2.1, 3.1, 0.1],
    "round(x * 10, -1)": [-20, 0, 10, 20, 400, None],
    "floor(log(10^y, 10))": [1, None, 0, 2, 3, 0],
    "ceiling(log(2^(y + 28), 2))": [29, None, 28, 30, 31, 28],
    "sqrt(x)": [None, 0, 1, 1.58113883008419, 6.32455532033676, None],
    "cut(x, c(-2, 1, 40))": [None, "(-2,1]", "(-2,1]", "(1,40]", "(1,40]", None],
    "cut(x, c(-2, 1, Inf), include.lowest = TRUE)": ["[-2,1]", "[-2,1]", "[-2,1]", "(1,Inf]", "(1,Inf]", None],
    "cut(x, c(0, 1, 40), c('low', 'high'), right = FALSE)": [None, "low", "high", "high", None, None],
    "cut(x, c(0, 1, 40), right = FALSE, include.lowest = TRUE)": [None, "[0,1)", "[1,40]", "[1,40]", "[1,40]", None],
}
BEYOND_R = {
    "coalesce(x, y, 7)": [-2, 0, 1, 2.5, 40, 0],
    "coalesce(s, 'unknown')": ["a", "b", "unknown", "c", "a", "none"],
    "x > 0 and not s in c('A') or `y` == 1": [1, None, 1, 1, 0, None],
    "as.character(s)": ["a", "b", None, "c", "a", "none"],
}


@pytest.fixture
def path(tmp_path):
    (tmp_path / "a.csv").write_text(TABLE)
    return tmp_path / "a.csv"


def derived(path, *declarations):
    return read_columns(path, ["z"], with_derived(NO_OPTIONS, declarations))


@pytest.mark.parametrize(("expression", "expected"), [*OF_R.items(), *BEYOND_R.items()])
def test_a_derived_column_has_the_values_of_r(path, expression, expected):
    assert derived(path, f"z = {expression}").cells("z").to_pylist() == pytest.approx(expected)


def test_a_column_may_be_made_from_derived_ones_in_any_order(path):
    columns = derived(path, "z <- ifelse(size == 'big', 1, 0)", "size = ifelse(X > 1, 'big', 'small')")
    assert columns.cells("z").to_pylist() == [0, 0, 0, 1, 1, None]
    assert "size" not in columns.names


def test_sources_are_read_with_the_members_codes_and_also_for_scoring(path):
    options = options_of({"reading": {"derive": {"z": "is.na(x)"}, "columns": {"x": {"missing": ["40"]}}}})
    terms = {"z": ColumnTerms(kind="number", low=0.0, high=1.0)}
    table = read_table(path, terms, options, texts=None, every_row=True)
    assert table["z"].values.tolist() == [0, 0, 0, 0, 1, 1]
    assert [*table.texts] == ["x", "y", "s"]


@pytest.mark.parametrize("answer", ["derive.log.x=log(x)", 'reading.derive."log.x" = "log(x)"'])
def test_a_declaration_is_also_an_answer_of_read(answer):
    assert with_answers(NO_OPTIONS, [answer]).derive == {"log.x": "log(x)"}


def test_a_text_that_no_row_has_gets_a_note(path):
    assert derived(path, "z = s %in% c('a', 'd')").notes == (
        "s: no row has the value 'd', which a derived column asks for",
    )


@pytest.mark.parametrize(
    ("declaration", "problem"),
    [
        ("z == 1", "needs NAME = EXPRESSION"),
        ("z = mean(x)", r"cannot use mean\(\); the functions are abs"),
        ("z = x +", "needs a column, a number, or a text in quotes where it has its end"),
        ("z = x[1]", "needs an operator"),
        ("z = 0 < x < 2", "two comparisons in a row"),
        ("z = ifelse(x = 1, 2, 3)", "to compare, write =="),
        ("z = ifelse(x, 2)", r"needs ifelse\(test, yes, no\)"),
        ("z = cut(x, 40, 60)", "two or more ascending breaks"),
        ("z = cut(x, c(0, 1, 2), 'low')", "2 labels"),
        ("z = x %in% y", "constants after %in%"),
        ("z = z + 1", "needs a column 'z', which the table lacks"),
        ("z = w", "needs a column 'w', which the table lacks"),
        ("z = s + 1", "needs numbers in 's', which has text in 4 rows"),
        ("z = s < 'b'", "cannot compare texts by <"),
        ("z = x + '1'", "has a text where it needs a number"),
        ("z = 1 / x", "is infinite in .*row 2"),
        ("z = coalesce(s, 'missing')", "write NA, or another word"),
        pytest.param("z = " + "(" * 1000 + "x" + ")" * 1000, "more than 50 steps", id="deep"),
        pytest.param("z = x" + " + x" * 900, "more than 50 steps", id="long sum"),
        pytest.param("z = x" + " " * 4000 + "+ 1", "more than 4,000 characters", id="long"),
    ],
)
def test_a_bad_declaration_is_refused(path, declaration, problem):
    with pytest.raises(InvalidConfig, match=problem):
        derived(path, declaration)


def test_a_derived_column_cannot_hide_one_of_the_table(path):
    with pytest.raises(InvalidConfig, match="has the name of a column of the table"):
        derived(path, "z = y", "y = x")


def test_columns_cannot_be_made_from_each_other(path):
    with pytest.raises(InvalidConfig, match="made from itself"):
        derived(path, "z = w + 1", "w = z + 1")


def test_other_expressions_see_a_replaced_or_renamed_column_as_jobs_do(path):
    columns = derived(path, "z = x + w", "x = x * 10", "w = y")
    assert columns.cells("z").to_pylist() == [-19, None, 10, 27, 403, None]
