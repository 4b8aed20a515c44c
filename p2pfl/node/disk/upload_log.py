"""The upload log: a record of every upload, every vote and all noisy local steps, written before they happen.

The upload log prevents that a peer uploads two vectors in one round, or votes for two sets of survivors, however often
it crashes. It also counts what the peer has spent of its privacy budgets. So a record that was acknowledged must never
get lost, and damage must be noticed.

The upload log is a plain file and not an SQLite database. SQLite does not checksum its pages, so a flipped bit in a
round number would go unnoticed; and its journal is a second file, so a copy of the database alone silently lacks the
latest records. All the upload log needs is to append a hundred bytes, and to be rewritten with each checkpoint.

After a magic line, the file is a sequence of frames. The first frame's body is the head, each other body one record:

    length (4 bytes, little endian) | CRC-32 of the length | body, JSON | SHA-256 of the previous SHA-256 and this frame

A write that a crash interrupted leaves the beginning of a frame, or zeros, at the end of the file. Such an end is torn:
it is cut off, and `p2pfl.node.disk.checkpoints` adds what the lost record may have said. Any other mismatch is damage.
"""

import hashlib
import json
import math
import os
import struct
import threading
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

from p2pfl.core.errors import InvalidConfig, OutOfTurn, StoreFailed
from p2pfl.core.ids import PeerId, Round
from p2pfl.core.upload_log import Stepped, Uploading, Voted
from p2pfl.node.disk.state_file import (
    FORMAT,
    INVALID_JSON_VALUE,
    Owner,
    Unusable,
    checkpoint_paths,
    recovery_advice,
    verify_format,
)
from p2pfl.node.disk.store import replace_durably, store_failed, write_all

UPLOAD_LOG_FILE = "ledger"
"""The name and the first bytes are stored, so they keep an older word. This is not the consortium's ledger."""
UPLOAD_LOG_MAGIC = b"p2pfl ledger\n"
UPLOAD_LOG_BYTES = 16 << 20
"""Largest size of an upload log. It holds the records of a few rounds, each below a kilobyte for a hundred members."""

HEAD_BYTES = 1 << 12
"""More bytes than the first frame of an upload log has."""

_FRAME_HEAD = 8
"""Bytes of a frame before its body: the length and its CRC-32."""

LogRecord = Uploading | Stepped | Voted


@dataclass(frozen=True, slots=True)
class LogContents:
    """What an upload log says.

    Attributes:
        records: the records that are still in the file.
        before: the number of older records, which were pruned.
        newest: the round of the newest checkpoint when the upload log was rewritten last; -1 if there was none.
        torn: whether the last write was interrupted.
        pruned: the privacy cost of the pruned uploads, in zCDP.
        pruned_steps: the number of local steps in the pruned records.
    """

    records: tuple[LogRecord, ...] = ()
    before: int = 0
    newest: int = -1
    torn: bool = False
    pruned: float = 0.0
    pruned_steps: int = 0

    @property
    def rho(self) -> float:
        """The privacy cost of all uploads ever recorded, in zCDP."""
        return math.fsum([self.pruned, *map(_cost, self.records)])

    @property
    def steps(self) -> int:
        """The number of all local steps ever recorded."""
        return self.pruned_steps + sum(map(_steps, self.records))

    @property
    def total(self) -> int:
        """The number of all records ever written."""
        return self.before + len(self.records)

    def without(self, oldest: int, newest: int) -> "LogContents":
        """Return the contents after pruning.

        The last record of each kind always stays. If an older checkpoint is restored from a backup, the last upload is
        the only sign that its update was uploaded meanwhile.

        Args:
            oldest: the round of the oldest checkpoint; older records go.
            newest: the round of the newest checkpoint.
        """
        last: dict[type, LogRecord] = {}
        for record in sorted(self.records, key=lambda record: record.round):
            last[type(record)] = record
        kept = tuple(record for record in self.records if record.round >= oldest or record is last[type(record)])
        gone = [record for record in self.records if not any(record is each for each in kept)]
        return LogContents(
            kept,
            self.total - len(kept),
            max(newest, self.newest),
            pruned=math.fsum([self.pruned, *map(_cost, gone)]),
            pruned_steps=self.pruned_steps + sum(map(_steps, gone)),
        )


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
            content = file.read(UPLOAD_LOG_BYTES + 1)
        return parse_upload_log(content, owner)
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
            bodies, _ = _split_frames(file.read(HEAD_BYTES))
        return Owner.of(json.loads(bodies[0]))
    except (OSError, Unusable, *INVALID_JSON_VALUE):
        return None


# The format


def parse_upload_log(content: bytes, owner: Owner) -> LogContents:
    """Decode an upload log.

    Raises:
        Unusable: the log is damaged before its last frame, or belongs to another owner.
    """
    bodies, torn = _split_frames(content)
    if not bodies:
        raise Unusable(f"was cut short to {len(content)} bytes, before the end of its head")
    try:
        head = json.loads(bodies[0])
        verify_format(head)
        owner.verify(Owner.of(head))
        return LogContents(
            tuple(map(_decode, bodies[1:])),
            int(head["before"]),
            int(head["newest"]),
            torn,
            float(head.get("rho", 0.0)),
            int(head.get("steps", 0)),
        )
    except INVALID_JSON_VALUE as error:
        raise Unusable("has a record with a valid checksum and invalid content") from error


def render_upload_log(owner: Owner, contents: LogContents) -> tuple[bytes, bytes]:
    """Return an upload log's bytes, and the SHA-256 of its last frame."""
    head = {"format": FORMAT, "charter": owner.charter, "peer": owner.peer}
    head |= {"before": contents.before, "newest": contents.newest}
    if contents.pruned:
        head["rho"] = contents.pruned
    if contents.pruned_steps:
        head["steps"] = contents.pruned_steps
    content = UPLOAD_LOG_MAGIC
    digest = hashlib.sha256(UPLOAD_LOG_MAGIC).digest()
    for body in [json.dumps(head).encode(), *map(_encode, contents.records)]:
        frame, digest = make_frame(digest, body)
        content += frame
    return content, digest


def _split_frames(content: bytes) -> tuple[list[bytes], bool]:
    """Return the bodies of all complete frames, and whether an incomplete frame follows them."""
    if len(content) > UPLOAD_LOG_BYTES:
        raise Unusable(f"is not an upload log: it has more than {UPLOAD_LOG_BYTES} bytes")
    if not content.startswith(UPLOAD_LOG_MAGIC[: len(content)]):
        raise Unusable("is not an upload log, or its first bytes are damaged")
    bodies: list[bytes] = []
    at = len(UPLOAD_LOG_MAGIC)
    digest = hashlib.sha256(UPLOAD_LOG_MAGIC).digest()
    while at < len(content):
        head = content[at : at + _FRAME_HEAD]
        if len(head) < _FRAME_HEAD or not any(content[at:]):  # A crash has left a part of a head, or only zeros.
            return bodies, True
        length, check = struct.unpack("<II", head)
        if zlib.crc32(head[:4]) != check:
            raise Unusable(f"is damaged at byte {at}, in the head of record {len(bodies)}")
        body_at = at + _FRAME_HEAD
        if len(content) < body_at + length + len(digest):
            return bodies, True
        body = content[body_at : body_at + length]
        at = body_at + length + len(digest)
        digest = _chain(digest, head, body)
        if content[at - len(digest) : at] != digest:
            raise Unusable(f"is damaged between bytes {body_at} and {at}, in record {len(bodies)}")
        bodies.append(body)
    return bodies, False


def _chain(digest: bytes, head: bytes, body: bytes) -> bytes:
    return hashlib.sha256(digest + head + body).digest()


def make_frame(previous: bytes, body: bytes) -> tuple[bytes, bytes]:
    """Return the frame for `body` after the frame with the SHA-256 `previous`, and the new frame's SHA-256."""
    length = struct.pack("<I", len(body))
    head = length + struct.pack("<I", zlib.crc32(length))
    digest = _chain(previous, head, body)
    return head + body + digest, digest


def _encode(record: LogRecord) -> bytes:
    if isinstance(record, Stepped):
        return json.dumps(["stepped", record.round, record.steps]).encode()
    if isinstance(record, Voted):
        return json.dumps(["voted", record.round, record.session.hex(), list(record.survivors)]).encode()
    values: list[Any] = ["uploading", record.round, record.session.hex()]
    if record.rho:
        values.append(record.rho)
    return json.dumps(values).encode()


def _decode(body: bytes) -> LogRecord:
    kind, number, *values = json.loads(body)
    if kind == "stepped":
        (steps,) = values
        return Stepped(Round(int(number)), int(steps))
    session, *further = values
    if kind == "voted":
        (places,) = further
        return Voted(Round(int(number)), bytes.fromhex(session), tuple(map(int, places)))
    if kind != "uploading" or len(further) > 1:
        raise ValueError(kind)
    return Uploading(Round(int(number)), bytes.fromhex(session), *map(float, further))


def _cost(record: LogRecord) -> float:
    return record.rho if isinstance(record, Uploading) else 0.0


def _steps(record: LogRecord) -> int:
    return record.steps if isinstance(record, Stepped) else 0


# Writing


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
        self._guard = threading.Lock()
        self._failure: StoreFailed | None = None
        self._file = -1
        """The file's descriptor; -1 while it is not open."""
        self._size = 0
        self._digest = b""
        """The SHA-256 of the last frame, to which the next one is chained."""
        self._rewrite(contents)

    def append(self, record: LogRecord) -> None:
        """Add a record durably; see `p2pfl.node.disk.checkpoints.Checkpoints.persist` for the errors."""
        with self._guard:
            if _is_known(record, self.contents.records):
                return
            frame, digest = make_frame(self._digest, _encode(record))
            if self._size + len(frame) > UPLOAD_LOG_BYTES:
                raise OutOfTurn(
                    f"the upload log is full: {len(self.contents.records)} records since the last checkpoint"
                )
            with self._stopping_at_failure():
                try:
                    write_all(self._file, frame)
                    os.fsync(self._file)
                except OSError as error:
                    with suppress(OSError):
                        os.ftruncate(self._file, self._size)
                    raise store_failed(self.path, error) from error
            self._size += len(frame)
            self._digest = digest
            self.contents = replace(self.contents, records=(*self.contents.records, record))

    def prune(self, oldest: int, newest: int) -> None:
        """Remove the records that no checkpoint needs; see `LogContents.without`.

        Raises:
            StoreFailed: the file cannot be written.
        """
        with self._guard:
            self._rewrite(self.contents.without(oldest, newest))

    def close(self) -> None:
        """Close the file."""
        if self._file >= 0:
            os.close(self._file)
            self._file = -1

    def _rewrite(self, contents: LogContents) -> None:
        content, digest = render_upload_log(self.owner, contents)
        with self._stopping_at_failure():
            replace_durably(self.path, [content])
            try:
                file = os.open(self.path, os.O_WRONLY | os.O_APPEND)
            except OSError as error:
                raise store_failed(self.path, error) from error
        self.close()
        self._file = file
        self._size = len(content)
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


def _is_known(record: LogRecord, records: Sequence[LogRecord]) -> bool:
    """Return whether the same vote was recorded before.

    Raises:
        OutOfTurn: an earlier record contradicts this one.
    """
    for known in records:
        if isinstance(record, Uploading) and isinstance(known, Uploading) and record.round <= known.round:
            raise OutOfTurn(f"an upload for round {record.round} after one for round {known.round}")
        if isinstance(record, Voted) and isinstance(known, Voted) and record.round == known.round:
            if record != known:
                raise OutOfTurn(f"a second vote for round {record.round} that differs from the first")
            return True
    return False
