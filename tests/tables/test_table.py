"""Columns alone, with all their digits: what studies and members without labels read."""

import subprocess
import sys

import numpy as np
import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.tables.draft import draft_terms
from p2pfl.tables.input_layout import to_inputs
from p2pfl.tables.table import read_table
from tests.tables.checked import GOOD, INPUTS, TERMS
from tests.tables.samples import written


def test_a_table_has_numbers_codes_missing_cells_and_ids(tmp_path):
    text = "id,income,job\n007,0.1234567890123,craft\n8,,sailor\n,3,\n"
    terms = {name: TERMS.columns[name] for name in ("income", "job")}
    table = read_table(written(tmp_path, text), terms, texts=["id"])
    np.testing.assert_array_equal(table["income"].values, [0.1234567890123, np.nan, 3])
    assert table["job"].levels == ("office", "craft", "(other)")
    assert table["job"].values.tolist() == [1, 2, -1]
    assert [table[name].missing.tolist() for name in terms] == [[False, True, False], [False, False, True]]
    assert table.texts == {"id": ["007", "8", ""]}
    assert table.take(table["job"].missing)["income"].values.tolist() == [3]


def test_a_table_is_encoded_as_the_check_does_it(tmp_path):
    assert to_inputs(read_table(written(tmp_path, GOOD), TERMS.columns)).tolist() == INPUTS


def test_a_row_that_does_not_fit_is_refused(tmp_path):
    with pytest.raises(InvalidConfig, match="column 'age': missing in row 1"):
        read_table(written(tmp_path, GOOD.replace("\n18,", "\n,")), TERMS.columns)


def test_terms_are_drafted_from_several_files(tmp_path):
    paths = [
        written(tmp_path, "id,age,job,y\n" + "".join(f"p{n},{age + n % 9},{job},{n % 2}\n" for n in range(40)), name)
        for name, age, job in (("a.csv", 20, "cook"), ("b.csv", 70, "nurse"))
    ]
    terms, _ = draft_terms(paths, target="y")
    assert {name: each.values for name, each in terms.items()} == {
        "age": None,
        "job": ("cook", "nurse"),
        "y": ("0", "1"),
    }
    assert [len(read_table(path, terms)) for path in paths] == [40, 40]
    assert list(draft_terms(paths, ["age"])[0]) == ["age"]
    with pytest.raises(InvalidConfig, match="column 'id' looks like a key"):
        draft_terms(paths, ["id"])


def test_tables_are_read_without_torch():
    code = "import sys, p2pfl.tables.check, p2pfl.tables.draft; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0
