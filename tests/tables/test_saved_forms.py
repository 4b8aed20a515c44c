"""However a table is saved, each path gets the right values, or says that it may not."""

import sqlite3
from contextlib import closing

import pytest

from tests.tables.saved_forms import FORMS, LOANS, Paths, changed

UNREAD = {"training": "warned", "noisy": "warned", "exact": "refused", "predict": "refused", "vertical": "refused"}
OTHER_LABELS = {"training": "warned", "noisy": "warned", "exact": "warned", "predict": "refused"}
FAILURES = {
    "percent-signs.csv": {"noisy": "warned"},
    "totals.csv": {"noisy": "warned"},
    "sqlcmd.csv": {"noisy": "warned"},
    "percent.xlsx": {"noisy": "warned", "exact": "refused", "predict": "refused"},
    "comma-space.csv": dict.fromkeys(UNREAD, "refused"),
    "zeros-lost.csv": OTHER_LABELS,
    "zeros-by-format.xlsx": OTHER_LABELS,
    "short-rows.csv": UNREAD,
    "date-two-digit-year.csv": UNREAD,
    "date-oracle.csv": UNREAD,
    "date-zone-name.csv": UNREAD,
}
"""All other forms are right in all paths. `test_postgres.py` has two more."""


@pytest.fixture(scope="module")
def paths(tmp_path_factory):
    return Paths(tmp_path_factory.mktemp("proposer"))


@pytest.mark.parametrize("name", FORMS)
def test_no_path_is_silently_wrong(tmp_path, monkeypatch, paths, name):
    if name == "sqlite.sql":
        monkeypatch.setenv("P2PFL_DATABASE", f"sqlite:///{tmp_path / 'loans.db'}")
        with closing(sqlite3.connect(tmp_path / "loans.db")) as database:
            changed(opened=str).to_sql("loans", database, index=False)
    (tmp_path / name).write_bytes(FORMS[name]())
    assert paths.failures(tmp_path / name) == FAILURES.get(name, {})


def test_other_values_would_be_noticed(tmp_path, paths):
    LOANS.assign(age=LOANS.age[::-1].to_numpy()).to_csv(tmp_path / "a.csv", index=False)
    assert paths.failures(tmp_path / "a.csv") == dict.fromkeys(UNREAD, "silent")
