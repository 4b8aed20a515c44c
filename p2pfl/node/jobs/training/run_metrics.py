"""Collects and publishes the Prometheus metrics of a training peer.

`p2pfl peer` serves them on a port. A job writes them to a file, because `p2pfl serve` has the port.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import trio

from p2pfl.core.wire import VERSION
from p2pfl.node.disk.checkpoints import Checkpoints
from p2pfl.node.disk.store import write_quickly
from p2pfl.node.jobs.training.setup import Peer
from p2pfl.node.monitoring.doctor_messages import RELEASE
from p2pfl.node.monitoring.health import Endpoint, listen
from p2pfl.node.monitoring.metrics import Metrics, Sources, pages
from p2pfl.node.monitoring.status import bytes_in, free_bytes
from p2pfl.node.monitoring.status_file import METRICS_FILE, StatusWriter

METRICS_SECONDS = 2.0
"""Seconds between two writes of the file."""


def metrics_of(peer: Peer, status: StatusWriter, checkpoints: Checkpoints) -> Metrics:
    """Return a peer's metrics. They read the current progress, traffic and spent privacy budget when asked."""
    charter = peer.federation.charter
    run = peer.home.run_path
    return Metrics(
        Sources(
            member=peer.started.member,
            release=RELEASE,
            wire=VERSION,
            charter=peer.started.charter,
            others=tuple(name for name in charter.names() if name != peer.started.member),
            rounds=charter.rounds,
            parameters=peer.started.parameters,
            progress=lambda: status.progress,
            traffic=partial(traffic, peer),
            disk=lambda: (free_bytes(run), bytes_in(run)),
            budget=charter.budget,
            rho=lambda: checkpoints.rho,
        )
    )


def traffic(peer: Peer) -> tuple[int, int]:
    """Return the bytes received and sent so far."""
    return peer.transport.bytes_in, peer.transport.bytes_out


async def metrics_publisher(peer: Peer, metrics: Metrics) -> Callable[[], Awaitable[None]] | None:
    """Return the task that publishes the metrics, and open their port; None if the member wants none."""
    monitoring = peer.home.config.metrics
    if not monitoring.port:
        return None
    if peer.is_served:
        return partial(_keep_writing, peer.home.run_path / METRICS_FILE, metrics)
    listeners = await listen(monitoring.address, monitoring.port)
    return partial(Endpoint(pages(metrics), monitoring.address, monitoring.names).serve, listeners)


async def _keep_writing(path: Path, metrics: Metrics) -> None:
    while True:
        write_quickly(path, metrics.render())
        await trio.sleep(METRICS_SECONDS)
