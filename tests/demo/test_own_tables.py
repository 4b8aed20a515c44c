"""A user's own table becomes a federation: files for each peer, and rows that nobody trains on."""

import numpy as np
import pyarrow.parquet as pq
import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.demo.own_tables import divide_table
from p2pfl.demo.run import prepare_demo
from p2pfl.demo.settings import DemoSettings
from p2pfl.lab.settings.scenario import Scenario
from p2pfl.lab.setup import Setup
from p2pfl.node.disk.charter_file import load_charter
from p2pfl.tables.check import check_table

ROWS = 200


@pytest.fixture
def german(tmp_path):
    """Write a table as a German spreadsheet does; `zins` has a fraction in most rows and is missing in some."""
    random = np.random.RandomState(0)
    lines = ["kunde;zins;beruf;ausfall"]
    for number in range(ROWS):
        rate = f"{random.randint(100, 900) / 100:.2f}".replace(".", ",") if number % 10 else ""
        lines.append(f"K{number:05};{rate};{('Handwerk', 'Büro')[number % 2]};{('nein', 'ja')[number % 4 == 0]}")
    path = tmp_path / "kredite.csv"
    path.write_bytes("\r\n".join(lines).encode("utf-8-sig"))
    return path


def test_every_row_goes_to_one_peer_or_to_the_test(german, tmp_path):
    own = divide_table(german, "ausfall", tmp_path / "data", 3, 0.5, 0)
    assert sorted(own.terms.columns) == ["beruf", "zins"]
    parts = [check_table(path, own.terms) for path in (*own.shares, own.test)]
    assert [part.faults for part in parts] == [()] * 4
    assert parts[-1].rows == ROWS // 5
    whole = check_table(german, own.terms)

    def sorted_rows(tables):
        rows = np.concatenate([np.column_stack([table.inputs, table.targets]) for table in tables])
        return rows[np.lexsort(rows.T)]

    np.testing.assert_array_equal(sorted_rows(parts), sorted_rows([whole]))
    assert str(pq.read_schema(own.test).field("zins").type) == "double"
    assert any("kunde: left out" in line for line in own.review)


def test_a_table_that_does_not_fit_says_why(german, tmp_path):
    german.write_bytes(german.read_bytes() + b"\r\nK9;1,50;Handwerk;")
    with pytest.raises(InvalidConfig, match=r"target 'ausfall': missing in row 201; drop these rows$"):
        divide_table(german, "ausfall", tmp_path / "data", 3, 0.5, 0)


def test_a_demo_takes_a_table_and_its_target(german, tmp_path):
    settings = {"peers": 3, "task": "tabular", "data": str(german)}
    with pytest.raises(InvalidConfig, match="--data FILE and --target COLUMN belong together"):
        prepare_demo(tmp_path / "run", DemoSettings(**settings))
    federation = prepare_demo(tmp_path / "run", DemoSettings(**settings, target="ausfall", patience=5))
    charter = load_charter(tmp_path / "run" / "charter.toml")
    assert charter.task.table.target.classes == ("nein", "ja")
    assert charter.training.patience == 5
    assert len(federation.notes) > 1
    assert [home.data["path"].endswith(f"peer-{n}.parquet") for n, home in enumerate(federation.homes)] == [True] * 3


def test_the_lab_takes_the_same_table(german):
    data = {"task": "tabular", "settings": {"path": str(german), "target": "ausfall"}}
    setup = Setup(Scenario(name="own", peers=4, data=data))
    assert setup.metric == "auc"
    assert len(setup.data.train) + len(setup.data.test) == ROWS
    with pytest.raises(InvalidConfig, match="the task tabular needs path, a table, and target"):
        Setup(Scenario(name="own", peers=4, data={"task": "tabular", "settings": {"path": str(german)}}))


def test_the_only_row_of_a_class_is_trained_on(german, tmp_path):
    german.write_bytes(german.read_bytes() + b"\r\nK9;1,50;Handwerk;gestundet")
    own = divide_table(german, "ausfall", tmp_path / "data", 3, 0.5, 0)
    assert any("gestundet" in pq.read_table(path)["ausfall"].to_pylist() for path in own.shares)
