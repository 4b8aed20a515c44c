"""Checks what a peer opens when it starts: its log and its monitoring endpoint."""

import os
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import trio

from p2pfl.core.errors import P2pflError
from p2pfl.node.disk.home import Home
from p2pfl.node.disk.port_lock import has_peer
from p2pfl.node.doctor.findings import Finding, Level, failed
from p2pfl.node.monitoring.health import listen


def folder_fault(path: Path) -> Finding | None:
    """Return why this user cannot write a file or a folder, which need not exist yet; None if it can."""
    existing = next(each for each in (path, *path.absolute().parents) if each.exists())
    needed = os.W_OK | os.X_OK if existing.is_dir() else os.W_OK
    if os.access(existing, needed) and (existing == path or existing.is_dir()):
        return None
    todo = "run this as the user who runs the peer, or correct the owner and the mode"
    return Finding("disk", Level.FAIL, f"{existing}: this user cannot write there", todo)


def monitoring_findings(home: Home) -> Iterator[Finding]:
    """Check that the log can be written, and that the endpoint's port is free."""
    log, watched = home.config.logging, home.config.metrics
    path = home.path / log.file
    if log.level != "off" and log.file and (fault := folder_fault(path)) is not None:
        yield replace(fault, what=f"{path}: the log cannot be written: {fault.what}")
    if watched.port and not has_peer(home):
        try:
            trio.run(_listen_once, watched.address, watched.port)
        except P2pflError as error:
            yield failed("port", error)


async def _listen_once(address: str, port: int) -> None:
    for listener in await listen(address, port):
        await listener.aclose()
