"""The health check of the container image: `python -m p2pfl.node.monitoring.probe FOLDER` fails unless its peer runs.

It needs no settings. If the endpoint for metrics is on, that must answer too, which a peer that hangs does not.
"""

import sys
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from ipaddress import ip_address
from pathlib import Path

from p2pfl.core.errors import P2pflError
from p2pfl.node.disk.home import open_home
from p2pfl.node.disk.port_lock import has_peer

ANSWER_SECONDS = 4.0


def fault_of(folder: Path) -> str | None:
    """Return why a member's peer is not healthy; None if it is."""
    try:
        home = open_home(folder)
    except P2pflError as error:
        return str(error)
    if not has_peer(home):
        return f"{folder}: no peer runs"
    metrics = home.config.metrics
    if not metrics.port:
        return None
    address = ip_address(metrics.address)
    if address.is_unspecified:
        address = ip_address("127.0.0.1" if address.version == 4 else "::1")
    try:
        # Unlike urllib, this asks no proxy. podman passes the host's variables for one in.
        with closing(HTTPConnection(str(address), metrics.port, timeout=ANSWER_SECONDS)) as connection:
            connection.request("GET", "/healthz")
            status = connection.getresponse().status
    except (OSError, HTTPException) as error:
        return f"port {metrics.port} does not answer: {error}"
    return None if status == HTTPStatus.OK else f"port {metrics.port} answers with {status}"


if __name__ == "__main__":
    sys.exit(fault_of(Path(sys.argv[1])))
