"""What a member keeps of a training's contributions, in `contributions/` of the job's folder.

alone.safetensors   the model that it has trained alone
basis.json          the hashes of all members' such models, and the pooled sums; the same at all members
record.json         `Record`
endings/            the answers of the masked sum, as a study keeps them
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
    """A member's own figures.

    Attributes:
        alone: the metrics of its own model on its held-out rows.
        rows: the digest of these rows.
        starts: how often it has begun the masked sum.
        value: None until it is known.
        problem: why it has none for good.
        absent: for each other member, the rounds in which this member saw a sum without it.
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
    """Change the record durably."""
    record = read_record(job).model_copy(update=values)
    write_atomic(job / FOLDER / RECORD_FILE, record.model_dump_json().encode(), KEY_MODE)
