"""The bytes of the upload log, in which a peer records its uploads, votes and noisy steps before it makes them.

After a crash, the log keeps the peer from uploading or voting twice in a round, and from spending its privacy budget
again. `upload_log.py` reads and writes the file. An `Owner` is the peer and the charter to which a log belongs.

After a magic line, the file is a sequence of frames. The first frame's body is the *head*, which names the owner.
Each other body is one record:

    length (4 bytes, little endian) | CRC-32 of the length | body, JSON | SHA-256 of the previous SHA-256 and this frame

A write that a crash interrupted leaves the beginning of a frame, or zeros, at the end of the file. Such an end is torn:
it is cut off, and `p2pfl.node.disk.checkpoints` makes up for the lost record. Any other mismatch is damage.

A *checkpoint* is a saved state from which the peer can restart. Records from before the oldest one are *pruned*: the
head keeps only their number, their steps and their privacy cost.
"""

import hashlib
import json
import math
import struct
import zlib
from dataclasses import dataclass
from typing import Any

from p2pfl.core.ids import Round
from p2pfl.core.upload_log import Stepped, Uploading, Voted
from p2pfl.node.disk.state_file import (
    FORMAT,
    INVALID_JSON_VALUE,
    Owner,
    Unusable,
    verify_format,
)

UPLOAD_LOG_MAGIC = b"p2pfl ledger\n"
"""The first line. "Ledger" is an older name of the upload log, and does not mean the consortium's ledger here."""
UPLOAD_LOG_BYTES = 16 << 20
"""Largest size of an upload log. It holds the records of a few rounds, each below a kilobyte for a hundred members."""

HEAD_BYTES = 1 << 12
"""More bytes than the first frame of an upload log has."""

_PREFIX_BYTES = 8
"""Bytes of a frame's prefix, which precedes its body: the length and its CRC-32."""

NO_CHECKPOINT = -1
"""In the place of a checkpoint's round, before the first one is written."""

LogRecord = Uploading | Stepped | Voted


@dataclass(frozen=True, slots=True)
class LogContents:
    """What an upload log says.

    Attributes:
        records: the records that are still in the file.
        pruned_records: the number of older records, which were pruned.
        newest_checkpoint: the round of the newest checkpoint when the upload log was rewritten last.
        torn: whether the last write was interrupted.
        pruned_rho: the privacy cost of the pruned uploads, in zCDP.
        pruned_steps: the number of local steps in the pruned records.
    """

    records: tuple[LogRecord, ...] = ()
    pruned_records: int = 0
    newest_checkpoint: int = NO_CHECKPOINT
    torn: bool = False
    pruned_rho: float = 0.0
    pruned_steps: int = 0

    @property
    def rho(self) -> float:
        """The privacy cost of all uploads ever recorded, in zCDP."""
        return math.fsum([self.pruned_rho, *map(_cost, self.records)])

    @property
    def steps(self) -> int:
        """The number of all local steps ever recorded."""
        return self.pruned_steps + sum(map(_steps, self.records))

    @property
    def total(self) -> int:
        """The number of all records ever written."""
        return self.pruned_records + len(self.records)

    def without(self, oldest: int, newest: int) -> "LogContents":
        """Return the contents after pruning.

        The last record of each kind always stays, however old. So a peer whose checkpoints are replaced by older ones
        from a backup still knows the last round in which it has uploaded.

        Args:
            oldest: the round of the oldest checkpoint. The records of earlier rounds are pruned.
            newest: the round of the newest checkpoint, for `newest_checkpoint`.
        """
        last_of_kind: dict[type, LogRecord] = {}
        for record in sorted(self.records, key=lambda record: record.round):
            last_of_kind[type(record)] = record
        kept = tuple(
            record for record in self.records if record.round >= oldest or record is last_of_kind[type(record)]
        )
        gone = [record for record in self.records if not any(record is each for each in kept)]
        return LogContents(
            records=kept,
            pruned_records=self.total - len(kept),
            newest_checkpoint=max(newest, self.newest_checkpoint),
            pruned_rho=math.fsum([self.pruned_rho, *map(_cost, gone)]),
            pruned_steps=self.pruned_steps + sum(map(_steps, gone)),
        )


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
            records=tuple(map(_decode_record, bodies[1:])),
            pruned_records=int(head["before"]),
            newest_checkpoint=int(head["newest"]),
            torn=torn,
            pruned_rho=float(head.get("rho", 0.0)),
            pruned_steps=int(head.get("steps", 0)),
        )
    except INVALID_JSON_VALUE as error:
        raise Unusable("has a record with a valid checksum and invalid content") from error


def parse_owner(beginning: bytes) -> Owner:
    """Return the owner that the first `HEAD_BYTES` of an upload log name.

    Raises:
        Unusable: the log is damaged there. A head with invalid content raises one of `INVALID_JSON_VALUE`.
    """
    bodies, _ = _split_frames(beginning)
    return Owner.of(json.loads(bodies[0]))


def render_upload_log(owner: Owner, contents: LogContents) -> tuple[bytes, bytes]:
    """Return an upload log's bytes, and the SHA-256 of its last frame."""
    head = {"format": FORMAT, "charter": owner.charter, "peer": owner.peer}
    head |= {"before": contents.pruned_records, "newest": contents.newest_checkpoint}
    if contents.pruned_rho:
        head["rho"] = contents.pruned_rho
    if contents.pruned_steps:
        head["steps"] = contents.pruned_steps
    content = UPLOAD_LOG_MAGIC
    digest = hashlib.sha256(UPLOAD_LOG_MAGIC).digest()
    for body in [json.dumps(head).encode(), *map(encode_record, contents.records)]:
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
        prefix = content[at : at + _PREFIX_BYTES]
        has_only_zeros_left = not any(content[at:])
        if len(prefix) < _PREFIX_BYTES or has_only_zeros_left:
            return bodies, True
        length, check = struct.unpack("<II", prefix)
        if zlib.crc32(prefix[:4]) != check:
            raise Unusable(f"is damaged at byte {at}, in the head of record {len(bodies)}")
        body_at = at + _PREFIX_BYTES
        digest_at = body_at + length
        end = digest_at + len(digest)
        if len(content) < end:
            return bodies, True
        body = content[body_at:digest_at]
        digest = _chain(digest, prefix, body)
        if content[digest_at:end] != digest:
            raise Unusable(f"is damaged between bytes {body_at} and {end}, in record {len(bodies)}")
        bodies.append(body)
        at = end
    return bodies, False


def _chain(digest: bytes, prefix: bytes, body: bytes) -> bytes:
    return hashlib.sha256(digest + prefix + body).digest()


def make_frame(previous: bytes, body: bytes) -> tuple[bytes, bytes]:
    """Return the frame for `body` after the frame with the SHA-256 `previous`, and the new frame's SHA-256."""
    length = struct.pack("<I", len(body))
    prefix = length + struct.pack("<I", zlib.crc32(length))
    digest = _chain(previous, prefix, body)
    return prefix + body + digest, digest


def encode_record(record: LogRecord) -> bytes:
    """Return the body of a record's frame."""
    if isinstance(record, Stepped):
        return json.dumps(["stepped", record.round, record.steps]).encode()
    if isinstance(record, Voted):
        return json.dumps(["voted", record.round, record.session.hex(), list(record.survivors)]).encode()
    values: list[Any] = ["uploading", record.round, record.session.hex()]
    if record.rho:
        values.append(record.rho)
    return json.dumps(values).encode()


def _decode_record(body: bytes) -> LogRecord:
    kind, number, *values = json.loads(body)
    round = Round(int(number))
    if kind == "stepped":
        (steps,) = values
        return Stepped(round, int(steps))
    if kind == "voted":
        session, survivors = values
        return Voted(round, bytes.fromhex(session), tuple(map(int, survivors)))
    session, *optional_rho = values
    if kind != "uploading" or len(optional_rho) > 1:
        raise ValueError(kind)
    return Uploading(round, bytes.fromhex(session), *map(float, optional_rho))


def _cost(record: LogRecord) -> float:
    return record.rho if isinstance(record, Uploading) else 0.0


def _steps(record: LogRecord) -> int:
    return record.steps if isinstance(record, Stepped) else 0
