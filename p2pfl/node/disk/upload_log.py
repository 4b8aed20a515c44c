"""The upload log: a record of every upload, every vote and all noisy local steps, written before they happen.

The upload log prevents that a peer uploads two vectors in one round, or votes for two sets of survivors, however often
it crashes. It also counts what the peer has spent of its privacy budgets. So a record that was acknowledged must never
get lost, and damage must be noticed.

The upload log is a plain file and not an SQLite database. SQLite does not checksum its pages, so a flipped bit in a
round number would go unnoticed; and its journal is a second file, so a copy of the database alone silently lacks the
latest records. All the upload log needs is to append a hundred bytes, and to be rewritten with each checkpoint.

`upload_log_format` has the format. This file reads the log from the disk, and appends to it.
"""

import os
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from p2pfl.core.errors import InvalidConfig, OutOfTurn, StoreFailed
from p2pfl.core.ids import PeerId
from p2pfl.core.upload_log import Uploading, Voted
from p2pfl.node.disk.state_file import (
    INVALID_JSON_VALUE,
    Owner,
    Unusable,
    checkpoint_paths,
    recovery_advice,
)
from p2pfl.node.disk.store import replace_durably, store_failed, sync_file, write_all
from p2pfl.node.disk.upload_log_format import (
    HEAD_BYTES,
    UPLOAD_LOG_BYTES,
    LogContents,
    LogRecord,
    encode_record,
    make_frame,
    parse_owner,
    parse_upload_log,
    render_upload_log,
)

UPLOAD_LOG_FILE = "ledger"
"""The name is stored, so it keeps an older word. This is not the consortium's ledger."""


class Spent(NamedTuple):
    """What a peer has spent of its privacy budgets: `rho` for uploads, in zCDP, and its number of noisy local steps."""

    rho: float
    steps: int


def read_spent(folder: Path, charter: bytes, peer: PeerId) -> Spent:
    """Return what a peer has spent under a charter. Works while the peer runs.

    Args:
        folder: the peer's state folder.
        charter: the charter's hash.
        peer: the peer's id.

    Raises:
        InvalidConfig: the upload log is damaged, missing, or belongs to another peer or charter.
    """
    contents = read_upload_log(folder, Owner(charter.hex(), peer))
    return Spent(contents.rho, contents.steps)


def read_upload_log(folder: Path, owner: Owner) -> LogContents:
    """Read the upload log in a state folder. An empty folder gives an upload log without records.

    Raises:
        InvalidConfig: the upload log is damaged, missing, or belongs to another owner.
    """
    path = folder / UPLOAD_LOG_FILE
    try:
        with path.open("rb") as file:
            encoded = file.read(UPLOAD_LOG_BYTES + 1)
        return parse_upload_log(encoded, owner)
    except FileNotFoundError as error:
        if not checkpoint_paths(folder):
            return LogContents()
        raise InvalidConfig(f"{path}: is missing, but there are checkpoints; {recovery_advice(folder)}") from error
    except OSError as error:
        raise InvalidConfig(f"{path}: cannot be read: {error.strerror}; {recovery_advice(folder)}") from error
    except Unusable as error:
        raise InvalidConfig(f"{path}: {error}; {recovery_advice(folder)}") from error


def read_owner(folder: Path) -> Owner | None:
    """Return whom the upload log in a state folder belongs to; None if there is no upload log with an intact head."""
    try:
        with (folder / UPLOAD_LOG_FILE).open("rb") as file:
            return parse_owner(file.read(HEAD_BYTES))
    except (OSError, Unusable, *INVALID_JSON_VALUE):
        return None


class UploadLog:
    """The upload log of a running peer, open for writing. Methods may be called from any thread.

    Attributes:
        path: the file.
        owner: whom it belongs to.
        contents: what it says now.
    """

    def __init__(self, path: Path, owner: Owner, contents: LogContents) -> None:
        """Write the file anew with `contents`, which removes a torn end.

        Raises:
            StoreFailed: the file cannot be written.
        """
        self.path = path
        self.owner = owner
        self.contents = contents
        self._lock = threading.Lock()
        self._failure: StoreFailed | None = None
        self._descriptor = -1
        """The file's descriptor; -1 while it is not open."""
        self._size = 0
        self._digest = b""
        """The SHA-256 of the last frame, to which the next one is chained."""
        self._rewrite(contents)

    def append(self, record: LogRecord) -> None:
        """Add a record durably; see `p2pfl.node.disk.checkpoints.Checkpoints.persist` for the errors."""
        with self._lock:
            _verify_consistent(record, self.contents.records)
            if isinstance(record, Voted) and record in self.contents.records:
                return
            frame, digest = make_frame(self._digest, encode_record(record))
            if self._size + len(frame) > UPLOAD_LOG_BYTES:
                raise OutOfTurn(
                    f"the upload log is full: {len(self.contents.records)} records since the last checkpoint"
                )
            with self._stopping_at_failure():
                try:
                    write_all(self._descriptor, frame)
                    sync_file(self._descriptor)
                except OSError as error:
                    with suppress(OSError):
                        os.ftruncate(self._descriptor, self._size)
                    raise store_failed(self.path, error) from error
            self._size += len(frame)
            self._digest = digest
            self.contents = replace(self.contents, records=(*self.contents.records, record))

    def prune(self, oldest: int, newest: int) -> None:
        """Remove the records that no checkpoint needs; see `LogContents.without`.

        Raises:
            StoreFailed: the file cannot be written.
        """
        with self._lock:
            self._rewrite(self.contents.without(oldest, newest))

    def close(self) -> None:
        """Close the file."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1

    def _rewrite(self, contents: LogContents) -> None:
        encoded, digest = render_upload_log(self.owner, contents)
        with self._stopping_at_failure():
            replace_durably(self.path, [encoded])
            try:
                file = os.open(self.path, os.O_WRONLY | os.O_APPEND)
            except OSError as error:
                raise store_failed(self.path, error) from error
        self.close()
        self._descriptor = file
        self._size = len(encoded)
        self._digest = digest
        self.contents = contents

    @contextmanager
    def _stopping_at_failure(self) -> Iterator[None]:
        """Refuse every write after one that failed.

        After a failed write or fsync, the file's content on the disk is unknown until the peer restarts and reads it.
        """
        if self._failure is not None:
            raise StoreFailed(str(self._failure))
        try:
            yield
        except StoreFailed as error:
            self._failure = error
            raise


def _verify_consistent(record: LogRecord, records: Sequence[LogRecord]) -> None:
    """Check that a peer uploads once in a round, in rising rounds, and never changes its vote.

    Raises:
        OutOfTurn: an earlier record contradicts this one.
    """
    for earlier in records:
        if isinstance(record, Uploading) and isinstance(earlier, Uploading) and record.round <= earlier.round:
            raise OutOfTurn(f"an upload for round {record.round} after one for round {earlier.round}")
        is_second_vote = isinstance(record, Voted) and isinstance(earlier, Voted) and record.round == earlier.round
        if is_second_vote and record != earlier:
            raise OutOfTurn(f"a second vote for round {record.round} that differs from the first")
