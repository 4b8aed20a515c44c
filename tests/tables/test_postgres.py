"""A table in PostgreSQL gives the same inputs as the file that PostgreSQL writes of it. No message has the password."""

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from urllib.parse import quote

import numpy as np
import pytest

from p2pfl.tables.check import check_table
from p2pfl.tables.draft import draft_table
from p2pfl.tables.files.database import VARIABLE
from tests.docs.handbook import free_ports
from tests.tables.saved_forms import LOANS, Paths

DRIVER = next((name for name in ("psycopg", "pg8000") if find_spec(name)), None)
PROGRAMS = {name: shutil.which(name) for name in ("initdb", "postgres", "psql")}
MISSING = [name for name, path in PROGRAMS.items() if path is None] + ["a driver (pg8000)"] * (DRIVER is None)
pytestmark = [
    pytest.mark.skipif(bool(MISSING), reason=f"not installed: {', '.join(MISSING)}"),
]
PASSWORD = 'geh"eim@1/'  # noqa: S105 - of a server that only this test starts
TABLE = """
CREATE TABLE loans (
    id bigint, income numeric(12, 2), rate double precision, since date, seen timestamp, home boolean, job text,
    kids smallint, zip char(5), "default" boolean
);
INSERT INTO loans SELECT
    10000000 + n, CASE WHEN n % 37 > 0 THEN 900 + n * 7.25 END, 1 + (n * 7 % 83) / 16.0,
    CASE WHEN n % 50 > 0 THEN date '2005-01-01' + n * 13 END, timestamp '2020-01-01 06:30' + n * interval '50 hours',
    CASE WHEN n % 41 > 0 THEN n % 3 = 0 END,
    CASE WHEN n % 23 > 0 THEN (ARRAY['Büro', 'craft', 'O''Neil, "x"'])[n % 3 + 1] END,
    CASE WHEN n % 29 > 0 THEN n % 5 END, (ARRAY['01067', '10115'])[n % 2 + 1], n % 7 < 3
FROM generate_series(1, 300) AS n;
"""


@dataclass(frozen=True)
class Server:
    """A database server of this test's own, on a free port of the loopback interface."""

    folder: Path
    port: int

    def address(self, password: str = PASSWORD) -> str:
        return f"postgresql+{DRIVER}://reader:{quote(password, safe='')}@127.0.0.1:{self.port}/postgres"

    def psql(self, command: str) -> str:
        return subprocess.run(
            [str(PROGRAMS["psql"]), "-qv", "ON_ERROR_STOP=1", "-h", "127.0.0.1", "-p", str(self.port), "-U", "reader",
             "postgres"],
            input=command, env={**os.environ, "PGPASSWORD": PASSWORD}, check=True, capture_output=True, text=True,
        ).stdout  # fmt: skip


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    # PostgreSQL refuses to run as root, and another user cannot enter pytest's folders.
    with tempfile.TemporaryDirectory(prefix="p2pfl-postgres-") as name:
        folder = Path(name)
        (folder / "password").write_text(PASSWORD)
        as_user = {"user": "nobody"} if os.geteuid() == 0 else {}
        if as_user:
            shutil.chown(folder, "nobody")
            shutil.chown(folder / "password", "nobody")
        subprocess.run(
            [str(PROGRAMS["initdb"]), "-D", str(folder / "data"), "-U", "reader", "-A", "scram-sha-256", "-N",
             "--pwfile", str(folder / "password"), "-E", "UTF8", "--no-locale"],
            check=True, capture_output=True, cwd=folder, **as_user,
        )  # fmt: skip
        port = free_ports(1)[0]
        process = subprocess.Popen(
            [str(PROGRAMS["postgres"]), "-D", str(folder / "data"), "-h", "127.0.0.1", "-p", str(port), "-k", name],
            stderr=subprocess.PIPE, text=True, cwd=folder, **as_user,
        )  # fmt: skip
        try:
            assert process.stderr is not None
            assert any("ready to accept connections" in line for line in process.stderr)
            running = Server(folder, port)
            running.psql(TABLE)
            yield running
        finally:
            process.terminate()
            process.communicate()


@pytest.fixture
def query(tmp_path: Path, server: Server, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv(VARIABLE, server.address())
    path = tmp_path / "loans.sql"
    path.write_text("SELECT * FROM loans ORDER BY id")
    return path


def test_all_types_give_the_same_inputs_as_in_a_file(query: Path, server: Server) -> None:
    plain = query.with_suffix(".csv")
    plain.write_text(server.psql("COPY (SELECT * FROM loans ORDER BY id) TO STDOUT CSV HEADER"))
    terms = draft_table(query, "default").terms
    assert {name: column.kind for name, column in terms.columns.items()} == {
        "income": "number", "rate": "number", "since": "number", "seen": "number", "home": "category",
        "job": "category", "kids": "number", "zip": "category",
    }  # fmt: skip
    found, same = check_table(query, terms), check_table(plain, terms)
    assert found.faults == same.faults == ()
    assert found.inputs is not None
    assert same.inputs is not None
    assert len(found.inputs) == 300
    np.testing.assert_array_equal(found.inputs, same.inputs)
    np.testing.assert_array_equal(found.targets, same.targets)


def test_no_message_has_the_password(query: Path, server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    terms = draft_table(query, "default").terms
    monkeypatch.setenv(VARIABLE, server.address("wrong-pass"))
    refused = check_table(query, terms).faults
    assert len(refused) == 1
    assert "password authentication failed" in refused[0]
    assert "wrong-pass" not in refused[0]
    assert "\n" not in refused[0]


def test_every_path_reads_plain_and_typed_columns(tmp_path: Path, query: Path, server: Server) -> None:
    LOANS.to_sql("saved", server.address(), index=False)
    paths = Paths(tmp_path)
    typed = """city::char(12), "default" = 'yes' AS "default", age::smallint, income::numeric(12, 3), rate::real,
        balance::numeric::money, opened::timestamptz, branch"""
    for columns in ("*", typed):
        query.write_text(f"SELECT {columns} FROM saved;")  # noqa: S608 - this test's own texts
        assert paths.failures(query) == {}
