"""Keeps a partner's scoring table in a file, and makes it anew when the partner's data has changed.

In a vertical model, members have different columns about the same people. A *partner* holds a `Part` of the model. Its
*scoring table* has what that part gives for each of its people, encrypted. The *label holder*, the member that scores,
looks people up in it (`answerer.py`). Making the table is slow, so it is stored:

    stamp | salt | secret | entry secrets | entry keys | cells

The *stamp* is a hash of what the table was made from. The rest are the fields of `ScoringTable`.
"""

import hashlib
import json
import os
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path

import numpy as np

from p2pfl.core.text import quoted
from p2pfl.crypto.draws import Array
from p2pfl.crypto.suite import suite
from p2pfl.node.disk.store import replace_durably
from p2pfl.node.jobs.kind import OwnJob
from p2pfl.vertical.crypto.homomorphic.ring_lwe import N
from p2pfl.vertical.crypto.matching import Key
from p2pfl.vertical.inference.scoring import SALT_BYTES, ScoringTable, keys_and_cells, scoring_table
from p2pfl.vertical.job.curve_workers import CurveWorkers, allowed_cores
from p2pfl.vertical.job.monitor import Monitor
from p2pfl.vertical.job.partner_rows import read_partner_rows
from p2pfl.vertical.models import Part
from p2pfl.vertical.terms import VerticalCharter

TABLE = "scoring.bin"
_STAMP_END = 32
_SALT_END = _STAMP_END + SALT_BYTES
_SECRET_END = _SALT_END + Key.SECRET_BYTES


class StoredTable:
    """The scoring table of one job.

    Args:
        job: the job, in whose folder the table is stored.
        part: this partner's part of the model.
        path: its data file.
        log: prints a line for the partner's operator.

    Attributes:
        percent_made: the progress while a table is being made.
    """

    def __init__(self, job: OwnJob[VerticalCharter], part: Part, path: Path, log: Callable[[str], None]) -> None:
        self._job = job
        self._part = part
        self._path = path
        self._log = log
        self._suite = suite(job.charter.security.suite)
        self._file = job.folder / TABLE
        self._rejected_stamp: bytes | None = None
        """The stamp of the last data that did not fit the model, so that it is not read again for each request."""
        self.percent_made = 0

    def current(self) -> ScoringTable | None:
        """Return the table of the data as it is now; None if that no longer fits the model, as after a large shift."""
        stamp = self._stamp()
        if self._file.exists() and np.fromfile(self._file, np.uint8, _STAMP_END).tobytes() == stamp:
            return self._read()
        if stamp == self._rejected_stamp:
            return None
        table = self._make()
        if table is None:
            self._rejected_stamp = stamp
            return None
        self._write(stamp, table)
        return self._read()

    def _stamp(self) -> bytes:
        """Return a hash that changes with the model, the data file, or the settings for reading that."""
        status = self._path.stat()
        source = [self._part.run, str(self._path), status.st_size, status.st_mtime_ns, repr(self._job.dataset.data)]
        # The rows of an SQL query change while its file stays the same, so its stamp expires each day.
        is_query = self._path.suffix == ".sql"
        expiry = today() if is_query else False
        # Rejected data gets another try once the operator has accepted its shift with `p2pfl monitor --accept`.
        accepted = Monitor(self._job.folder).accepted()
        return hashlib.sha256(json.dumps([source, expiry, accepted]).encode()).digest()

    def _make(self) -> ScoringTable | None:
        """Read the data, and return a new table; None if the data does not fit the model."""

        def progress(_: str, done: int, total: int) -> None:
            self.percent_made = 100 * done // total

        self.percent_made = 0
        rows = read_partner_rows(self._job, self._part, self._path)
        for warning in rows.warnings:
            self._log(warning)
        if rows.people is None or rows.misfit:
            holder = self._job.charter.vertical.holder
            command = f"p2pfl monitor {quoted(self._job.home.path)} --job {self._job.id[:8]}"
            self._log(
                f"{self._path} no longer fits the model, so {holder} gets no scores: {rows.misfit}; "
                f"correct it, or see `{command}`"
            )
            return None
        with CurveWorkers(allowed_cores(self._job.home.config.cores)) as workers:
            return scoring_table(self._suite, self._part, rows.people, os.urandom, progress, workers)

    def _write(self, stamp: bytes, table: ScoringTable) -> None:
        arrays = (table.entry_secrets, table.entry_keys, table.cells)
        replace_durably(self._file, [stamp, table.salt, table.secret, *map(bytes_of, arrays)])

    def _read(self) -> ScoringTable:
        """Map the file into memory. The sizes of its arrays are not stored, but follow from the model."""
        data = np.memmap(self._file, np.uint8, "r")
        entries = self._part.entries
        entry_secrets_end = _SECRET_END + entries * N  # Each is a polynomial with N coefficients of one byte.
        entry_keys, cells = keys_and_cells(data[entry_secrets_end:], self._part.words, entries)
        return ScoringTable(
            salt=data[_STAMP_END:_SALT_END].tobytes(),
            secret=data[_SALT_END:_SECRET_END].tobytes(),
            entry_secrets=data[_SECRET_END:entry_secrets_end].view(np.int8).reshape(entries, N),
            entry_keys=entry_keys,
            cells=cells,
        )


def today() -> str:
    """Return the date in UTC."""
    return datetime.now(UTC).date().isoformat()


def bytes_of(values: Array) -> memoryview:
    """Return the bytes of an array, without a copy if it is contiguous."""
    return values.ravel().view(np.uint8).data
