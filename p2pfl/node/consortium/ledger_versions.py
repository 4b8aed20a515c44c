"""Stores each charter version under which this member has taken part, since entries refer to them.

Each is a JSON file, named by its hash, with the charter and the time since when this member has had it.
"""

import json
from pathlib import Path

from p2pfl.core.charter import BaseCharter, Charter, ConsortiumCharter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import validate
from p2pfl.gossip.consortium.ledger import Version
from p2pfl.node.disk.store import KEY_MODE, make_folder, read_bytes, write_atomic


def load_versions(folder: Path, versions: dict[str, Version]) -> None:
    """Add the versions in a folder to `versions`, by their hashes. Those that are there already are not read.

    Raises:
        InvalidConfig: a file is damaged.
    """
    for path in folder.glob("[0-9a-f]*"):
        if path.name not in versions:
            try:
                stored = json.loads(read_bytes(path, "a version of the charter"))
                version = Version(read_version(stored["charter"], str(path)), float(stored["since"]))
            except (ValueError, KeyError, TypeError) as error:
                raise InvalidConfig(f"{path}: is damaged; restore it from your backup") from error
            versions[version.charter.hash().hex()] = version


def write_version(path: Path, version: Version) -> None:
    """Write a version durably, and create its folder if that is missing."""
    make_folder(path.parent)
    stored = {"since": version.since, "charter": version.charter.model_dump(mode="json", exclude_none=True)}
    write_atomic(path, json.dumps(stored).encode(), KEY_MODE)


def read_version(values: object, where: str) -> BaseCharter:
    """Return a consortium's charter from its plain values.

    Raises:
        InvalidConfig: the values are no charter.
    """
    if isinstance(values, dict) and "task" in values:
        return validate(Charter, values, where)
    return validate(ConsortiumCharter, values, where)
