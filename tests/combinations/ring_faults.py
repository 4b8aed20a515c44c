"""What the forks of `test_hospitals_on_a_ring.py` import. Files in a member's folder stand for its faults."""

import errno
import sys
from importlib import import_module
from pathlib import Path

from p2pfl.core.wire import Chunk
from p2pfl.node.network.links import Links

for _name in ("tests.combinations.preloaded", "torchmetrics.classification"):
    import_module(_name)


def _listed(file):
    return list(map(int, Path(file).read_text().split())) if Path(file).exists() else []


def _firewall(event, arguments):
    if event == "socket.connect" and isinstance(arguments[1], tuple) and arguments[1][1] in _listed("closed-ports"):
        Path("was-refused").touch()
        raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")


def _send_bulk(links, peers, message, payload, send=Links.send_bulk):
    """Hold a chunk back, so that the test can kill its member at that stage, whatever the machine's speed."""
    if isinstance(message, Chunk) and [message.round, message.part] == _listed("stalls-at"):
        Path("has-stalled").touch()
    else:
        send(links, peers, message, payload)


sys.addaudithook(_firewall)
Links.send_bulk = _send_bulk
