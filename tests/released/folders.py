"""The releases that stored a charter's own training, and their stopped members."""

import json
import socket
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.released.answers import output, unpack

HERE = Path(__file__).parent
LAST_RELEASE = HERE / "b69c3961"
"""The one release whose programs, commands and names must still work."""
BANKS = ("bank-a", "bank-b", "bank-c")


@dataclass(frozen=True)
class Release:
    """What differs between the folders of releases.

    Attributes:
        stopped_at: the number of rounds that the members in `half/` have made.
    """

    stopped_at: int


RELEASES = {"5d62572": Release(9), "1a3f03c": Release(8)}
RELEASED = [HERE / commit for commit in sorted(RELEASES)]
each_release = pytest.mark.parametrize("released", RELEASED, ids=lambda released: released.name)


@pytest.fixture
def stopped(released: Path, tmp_path: Path) -> Path:
    """Return the folder of three members that were stopped while they trained; its charter has their ports."""
    unpack(released, tmp_path)
    for bank in BANKS:
        listen = json.loads(output("status", str(tmp_path / "half" / bank), "--json"))["peer"]["listen"]
        port = int(listen[0].rpartition("/")[2])
        try:
            socket.create_server(("127.0.0.1", port)).close()
        except OSError:
            pytest.skip(f"another program listens on port {port}, which the stored charter gives to {bank}")
    return tmp_path / "half"
