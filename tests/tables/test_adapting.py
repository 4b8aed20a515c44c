"""A member renames a column, converts a unit or maps labels with the line that its warning prints."""

import re

import numpy as np
import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import ColumnTerms, TableTerms, TargetTerms
from p2pfl.tables.advice import label_advice
from p2pfl.tables.check import check_table
from p2pfl.tables.read_options import NO_OPTIONS, with_answers
from p2pfl.tables.summary import describe_table
from p2pfl.tables.table import read_table
from p2pfl.tables.translate import encode_rows

TERMS = TableTerms(
    columns={
        "net income": ColumnTerms(kind="number", low=0.0, high=10_000.0, missing="zero"),
        "sex": ColumnTerms(kind="category", values=("female", "male"), other=True),
    },
    target=TargetTerms(column="default", classes=("no", "yes")),
)


def table(path, header="net income;sex;default", income=str, sexes=("female", "male"), classes=("no", "yes")):
    rows = [f"{income(1000 + 125 * (row * row % 61))};{sexes[row % 2]};{classes[row % 3 == 0]}" for row in range(60)]
    path.write_text("\n".join([header, *rows]))
    return path


def complaints(path, options):
    try:
        return "\n".join(note for note in encode_rows(path, TERMS, options).notes if note.is_warning)
    except InvalidConfig as error:
        return str(error)


@pytest.mark.parametrize(
    "difference",
    [
        {"header": "net income (EUR);sex;default", "income": lambda x: f"{x},00"},
        {"header": "net income;v1;default"},
        {"income": lambda x: x * 100},
        {"income": lambda x: f"{x / 1000:.4f}".replace(".", ",")},
        {"sexes": ("F", "M")},
        {"classes": ("good", "bad")},
        {"header": "net income;sex;v1", "classes": ("good", "bad"), "income": lambda x: x * 100},
    ],
)
def test_the_printed_lines_give_the_agreed_values_in_training_and_prediction(tmp_path, difference):
    plain, own = table(tmp_path / "a.csv"), table(tmp_path / "b.csv", **difference)
    options = NO_OPTIONS
    for _ in difference:
        lines = re.findall(r'reading\.derive\..*? = ".*?"', complaints(own, options))
        options = with_answers(options, [line.replace("ITS_NAME", "v1") for line in lines])
    assert not complaints(own, options)
    expected = encode_rows(plain, TERMS)
    for read in (encode_rows(own, TERMS, options), check_table(own, TERMS, options)):
        np.testing.assert_array_equal(read.inputs, expected.inputs)
        np.testing.assert_array_equal(read.targets, expected.targets)
    scored = read_table(own, TERMS.columns, options, texts=None, every_row=True)
    for name, column in read_table(plain, TERMS.columns).columns.items():
        np.testing.assert_array_equal(scored[name].values, column.values)


def test_codes_and_damaged_cells_of_a_converted_column_cost_only_their_row(tmp_path):
    path = tmp_path / "a.csv"
    path.write_text("net income,sex,default\n999,male,no\n99900,male,no\nabc,male,yes\n")
    options = with_answers(NO_OPTIONS, ["derive.net income=`net income` / 100", "columns.net income.missing=[999]"])
    converted = encode_rows(path, TERMS, options)
    assert any("not a number" in note and note.columns == ("net income",) for note in converted.notes)
    path.write_text("net income,sex,default\n,male,no\n999,male,no\n,male,yes\n")
    np.testing.assert_array_equal(converted.inputs, encode_rows(path, TERMS).inputs)


@pytest.mark.parametrize(("mean", "is_warned"), [(5000.0, True), (100.0, False)])
def test_a_column_of_zeros_gets_a_warning_unless_it_is_mostly_zero_at_the_proposer(tmp_path, mean, is_warned):
    income = TERMS.columns["net income"].model_copy(update={"mean": mean, "deviation": 1000.0})
    terms = TERMS.model_copy(update={"columns": TERMS.columns | {"net income": income}})
    notes = encode_rows(table(tmp_path / "b.csv", income=lambda _: 0), terms).notes
    assert any("0 in 60 rows may stand for a missing value" in note for note in notes) == is_warned


def test_a_proposer_drafts_from_its_converted_values(tmp_path):
    options = with_answers(NO_OPTIONS, ["derive.net income=`net income` / 100"])
    own = describe_table(table(tmp_path / "b.csv", income=lambda x: x * 100), "default", options)
    assert own.summary == describe_table(table(tmp_path / "a.csv"), "default").summary


def test_shifted_codes_are_all_mapped():
    assert label_advice("y", ["1", "2"], ["0", "1"], {}).startswith("if you mean '1' = '0', '2' = '1', set")
