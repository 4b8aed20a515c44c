"""How a column is read is decided once, is shown, and can be overruled. No value of a few rows enters a summary."""

import numpy as np
import pandas as pd
import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import ColumnTerms
from p2pfl.tables.cells.dates import as_years
from p2pfl.tables.check import check_table
from p2pfl.tables.draft import draft_columns, draft_table
from p2pfl.tables.read_options import NO_OPTIONS, with_answers
from p2pfl.tables.summary import describe_table
from p2pfl.tables.table import read_table
from tests.tables.samples import written


def answers(*texts):
    return with_answers(NO_OPTIONS, texts)


def file_of(folder, cells, name="x"):
    """Return a file with these cells, beside a plain input k and a target y."""
    frame = pd.DataFrame({name: cells}).assign(k=lambda f: f.index % 7 * 1.5, y=lambda f: f.index % 2)
    return written(folder, frame.to_csv(index=False, sep=";"))


def summary_of(folder, cells, *texts, name="x", is_target=False):
    return describe_table(file_of(folder, cells, name), name if is_target else None, answers(*texts)).summary.columns[
        name
    ]


def fitting_draft(path, target="y", options=NO_OPTIONS):
    draft = draft_table(path, target, options)
    assert check_table(path, draft.terms).faults == ()
    return draft


@pytest.mark.parametrize(
    ("cells", "notation", "first"),
    [
        ([f"{1905 + 2 * n}0101" for n in range(60)], "date", 1905),
        ([f"{50 + 40 * n}%" for n in range(60)], "fraction", 0.5),
    ],
)
def test_the_drafts_notation_holds_whatever_its_range(tmp_path, cells, notation, first):
    terms = fitting_draft(file_of(tmp_path, cells)).terms.columns
    assert terms["x"].notation == notation
    assert read_table(file_of(tmp_path, cells[:1]), terms, every_row=True)["x"].values.tolist() == [first]


def test_the_year_of_never_is_no_day_number():
    assert as_years(np.array([9999.5, 45475, 20240702, 1999])).tolist() == [9999.5, 2024.5, 2024.5, 1999]


def test_a_member_says_what_its_numbers_mean(tmp_path):
    assert summary_of(tmp_path, [45000 + n % 30 for n in range(60)], "columns.x.notation=date").high < 2030
    assert summary_of(tmp_path, ["12%", "30%"] * 30, "columns.x.notation=percent").size == 20
    assert summary_of(tmp_path, [20240101, 20230505] * 30, "columns.x.notation=plain").low > 1e7


@pytest.mark.parametrize("classes", [["1,0", "2,5", "10,0"], ["5 €", "20 €", "100 €"], ["5%", "20%", "100%"]])
def test_a_target_of_few_numbers_in_any_notation_has_classes_in_order(tmp_path, classes):
    assert list(fitting_draft(file_of(tmp_path, classes * 20), "x").terms.target.classes) == classes


@pytest.mark.parametrize(
    ("values", "texts"),
    [
        (["Mild", "None"], ()),
        (["AA", "Aa", "aa"], ()),
        (["EU", "NA"], ("columns.x.values=NA",)),
        (["+", "-"], ("columns.x.values=[-]",)),
        (["B", "Rh D", "Rh d"], ('reading.columns."x".values = ["Rh D", "Rh d"]',)),
    ],
)
def test_real_values_stay_values(tmp_path, values, texts):
    path = file_of(tmp_path, values * 20)
    assert list(fitting_draft(path, "x", answers(*texts)).terms.target.classes) == values
    table = read_table(path, fitting_draft(path, "y", answers(*texts)).terms.columns)
    assert table["x"].values.tolist() == list(range(len(values))) * 20


@pytest.mark.parametrize(
    ("cells", "code", "told"),
    [
        ([300 + 9 * n for n in range(60)], "-9999", "-9999 in 5 rows"),
        ([18 + n % 50 for n in range(60)], "999999999", "999999999 in 5 rows"),
        ([f"20{n % 20:02}-03-01" for n in range(60)], "9999-12-31", "5 dates such as one in 9999"),
    ],
)
def test_codes_are_warned_of_and_can_be_declared(tmp_path, cells, code, told):
    path = file_of(tmp_path, [code] * 5 + cells)
    plain = fitting_draft(path)
    assert told in "\n".join(plain.review)
    assert told in "\n".join(line for each in check_table(path, plain.terms).profiles for line in each.warnings)
    declared = fitting_draft(path, options=answers(f"columns.x.missing={code}"))
    assert told not in "\n".join(declared.review)
    assert read_table(path, declared.terms.columns)["x"].missing.tolist() == [True] * 5 + [False] * 60


def test_ordinary_numbers_are_no_codes_and_one_members_code_is_not_anothers(tmp_path):
    assert "missing" not in "".join(fitting_draft(file_of(tmp_path, [*range(-9, 100)] * 2)).review)
    path = file_of(tmp_path, [0, 5, 7] * 20)
    tables = {"a": describe_table(path, "y", answers("columns.x.missing=0")), "b": describe_table(path, "y")}
    assert draft_columns(tables, "y").terms.columns["x"].missing_codes is None


PEOPLE = [f"{first} {last}" for first in ["Ann", "Bo", "Cy", "Di", "Ed", "Flo", "Gil", "Hal"] for last in "ABCDEFGH"]


@pytest.mark.parametrize(
    ("name", "cells", "kind"),
    [
        ("x", [f"{n % 55 * 1371:09}" for n in range(60)], "number"),
        ("x", [100 + n * n for n in range(60)], "number"),
        ("x", [f"{a}{b}" for a in "ABCDEFGH" for b in "KLMNOPQR"] * 10, "category"),
        ("zip", [50667, 80331] * 30, "category"),
        ("customer", ["new", "old"] * 30, "category"),
        ("customer_id", [1000 + 37 * n for n in range(20)] * 3, "unused"),
        ("x", PEOPLE[:2] * 11 + PEOPLE[2:], "unused"),
        ("x", PEOPLE * 10, "unused"),
        ("x", ["Ann", "Bo"] * 11 + [f"w{n}x" for n in range(30)], "unused"),
        ("patient", PEOPLE[:3] * 20, "unused"),
        ("patient", list("abcdefghijkl") * 10, "unused"),
        ("case_id", list("abcdefghijkl") * 10, "unused"),
        ("x", [f"P-{n:04}" for n in range(12)] * 10, "unused"),
        ("x", [f"v{n}x" for n in range(301)] * 10, "unused"),
        ("x", [f"v{n}x" for n in range(60)] * 10 + [f"w{n}x" for n in range(200)], "unused"),
    ],
)
def test_what_a_column_is(tmp_path, name, cells, kind):
    assert summary_of(tmp_path, cells, name=name).kind == kind


def test_the_user_says_what_a_column_is(tmp_path):
    assert summary_of(tmp_path, range(60), "columns.x.kind=number").kind == "number"
    assert summary_of(tmp_path, [1, 2] * 30, "columns.X.kind=category").kind == "category"
    assert summary_of(tmp_path, [1, 2] * 30, "columns.x.kind=ignore").kind == "unused"
    assert draft_table(file_of(tmp_path, [1, 2, 3] * 20), "x", answers("columns.x.kind=number")).terms.target.high
    with pytest.raises(InvalidConfig, match="names 'z', and there is no such column"):
        summary_of(tmp_path, [1, 2], "columns.z.kind=number")
    with pytest.raises(InvalidConfig, match=r"--read columns\.x\.knd=1: .*unknown key"):
        answers("columns.x.knd=1")


@pytest.mark.parametrize("is_target", [False, True])
@pytest.mark.parametrize(("common", "rare"), [(["a", "b"], "c"), (["2", "5"], "7"), (["0"], "52017.4")])
def test_a_value_is_told_from_ten_rows_on(tmp_path, common, rare, is_target):
    few, enough = (summary_of(tmp_path, common * 30 + [rare] * count, is_target=is_target) for count in (9, 10))
    assert rare in enough.values
    assert rare not in few.values
    assert few.rare or (is_target and few.kind == "number" and not few.values)


def test_rare_classes_are_told_if_there_are_two_or_the_user_lists_them_or_nothing_leaves(tmp_path):
    assert summary_of(tmp_path, ["fraud"] + ["fine"] * 30, is_target=True).values == ("fine", "fraud")
    assert summary_of(tmp_path, ["5 €"] + ["none at all"] * 30, is_target=True).values == ("none at all",)
    cells = ["a", "b"] * 20 + ["c"]
    assert summary_of(tmp_path, cells, "columns.x.values=c", is_target=True).values == ("a", "b", "c")
    assert draft_table(file_of(tmp_path, cells), "x", stays_here=True).terms.target.classes == ("a", "b", "c")


@pytest.mark.parametrize("is_target", [False, True])
def test_ranges_and_sizes_need_ten_rows(tmp_path, is_target):
    numbers = [1000.5 + n for n in range(10)]
    assert summary_of(tmp_path, numbers[:9] + [None] * 30, is_target=is_target).kind == "unused"
    assert summary_of(tmp_path, numbers + [None] * 30, is_target=is_target).kind == "number"
    assert [summary_of(tmp_path, numbers[:count] + [0] * 30).size for count in (9, 10)] == [None, 1000]
    for sign in (1, -1):
        ends = [summary_of(tmp_path, [sign * 1e6] * n + [*np.linspace(-1, 1, 99)]) for n in (9, 10)]
        assert [max(-each.low, each.high) > 1e5 for each in ends] == [False, True]


def test_ranges_sizes_and_shares_are_rounded(tmp_path):
    found = summary_of(tmp_path, [1234.5 + 7.7 * n for n in range(110)] + [None] * 13)
    assert (found.low, found.high, found.size, found.missing) == (700, 2600, 2000, 0.11)


@pytest.mark.parametrize("row", ["Ann A,1961-03-07,asthma", "Ann A,48210.55,asthma", "Ann A,flu,F", "Ann A,1961,x"])
def test_a_file_without_a_header_is_not_described(tmp_path, row):
    path = written(tmp_path, row + "\n" + (row.replace("Ann A", "Bo B") + "\n") * 20)
    with pytest.raises(InvalidConfig, match="its first row looks like data") as caught:
        describe_table(path)
    assert "Ann" not in str(caught.value)
    assert "Ann A" in describe_table(path, None, answers("header=1")).summary.columns


@pytest.mark.parametrize("header", ["name,2023,2024", "0,1,2", "smoker,a,b"])
def test_years_and_numbered_columns_are_names(tmp_path, header):
    assert len(describe_table(written(tmp_path, header + "\nsmoker,5,7" * 20)).summary.columns) == 3


@pytest.mark.parametrize(
    ("rows", "outside", "fits"),
    [(800, 1, True), (800, 20, True), (800, 21, False), (3000, 30, True), (3000, 31, False), (12, 12, False)],
)
def test_a_few_outliers_are_clipped_and_another_unit_is_refused(tmp_path, rows, outside, fits):
    terms = fitting_draft(file_of(tmp_path, [20.5 + n for n in range(50)])).terms
    found = check_table(file_of(tmp_path, [5000] * outside + [40] * (rows - outside)), terms)
    assert (not found.faults) == fits
    assert ("divided by 100" in "".join(found.faults)) == (rows == outside)


def test_infinity_is_not_clipped(tmp_path):
    terms = {"x": ColumnTerms(kind="number", low=0, high=9, outside="clip")}
    with pytest.raises(InvalidConfig, match="not a number in row 1"):
        read_table(file_of(tmp_path, ["inf", *"12345"]), terms)
