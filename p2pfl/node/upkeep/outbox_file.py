"""The file of undelivered notices."""

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from pydantic import TypeAdapter, ValidationError

from p2pfl.node.disk.store import write_quickly
from p2pfl.node.upkeep.notices import Notice

OUTBOX_FILE = "outbox.json"
_QUEUES = TypeAdapter(dict[str, list[Notice]])


def read_queues(folder: Path) -> dict[str, list[Notice]]:
    """Return the notices that wait in a folder's outbox, by the id of their target."""
    with suppress(OSError, ValidationError):  # it is not written durably
        return _QUEUES.validate_json((folder / OUTBOX_FILE).read_bytes())
    return {}


def write_queues(folder: Path, queues: Mapping[str, list[Notice]]) -> None:
    """Replace the file. On a full disk that fails silently: the notices are sent all the same."""
    write_quickly(folder / OUTBOX_FILE, _QUEUES.dump_json(dict(queues)))
