"""Stores a member's progress in estimating how much it has contributed to a training, so that it survives a restart.

The job's folder has, in `contributions/`:

    alone.safetensors   the model that this member has trained alone
    basis.json          the hashes of all members' such models, and the pooled sums; the same at all members
    record.json         the `Record`
    endings/            the stored results of the masked sum
"""

import json
from pathlib import Path

from pydantic import Field

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import Settings, validate
from p2pfl.node.disk.store import KEY_MODE, read_bytes, write_atomic

FOLDER = "contributions"
MODEL_FILE = "alone.safetensors"
BASIS_FILE = "basis.json"
RECORD_FILE = "record.json"


class Record(Settings):
    """A member's figures so far.

    Attributes:
        alone: the metrics of the model that it has trained alone, on its held-out rows.
        rows: the digest of these rows.
        starts: how often it has begun the masked sum.
        value: the value of its contribution; None until it is computed.
        problem: the error that has ended the estimate without a value; empty if there is none.
        absent: for each other member, the number of training rounds whose sum lacked that member.
    """

    alone: dict[str, float] = Field(default_factory=dict)
    rows: str = ""
    starts: int = 0
    value: float | None = None
    problem: str = ""
    absent: dict[str, int] = Field(default_factory=dict)


def read_record(job: Path) -> Record:
    """Return the record in a job's folder; an empty one if there is none."""
    path = job / FOLDER / RECORD_FILE
    try:
        return validate(Record, json.loads(read_bytes(path, "a record")), str(path)) if path.exists() else Record()
    except ValueError as error:
        raise InvalidConfig(f"{path}: is damaged; restore it from your backup") from error


def note(job: Path, **values: object) -> None:
    """Set these fields of the record in a job's folder, and write it to disk."""
    record = read_record(job).model_copy(update=values)
    write_atomic(job / FOLDER / RECORD_FILE, record.model_dump_json().encode(), KEY_MODE)
