"""The doctor's checks of what a peer opens when it starts: its log, its endpoint for monitoring, and its state.

They change nothing.
"""

import os
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import trio

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig, P2pflError
from p2pfl.core.ids import PeerId
from p2pfl.learning.task import Data, Task
from p2pfl.learning.vector import flatten
from p2pfl.node.disk.checkpoints import verify_state
from p2pfl.node.disk.home import Home
from p2pfl.node.disk.run_files import STATE_FOLDER
from p2pfl.node.disk.store import is_held
from p2pfl.node.doctor.findings import Finding, Level, failed
from p2pfl.node.jobs.training.setup import trainer_of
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
    if watched.port and not is_held(home.run_path):
        try:
            trio.run(_listen_once, watched.address, watched.port)
        except P2pflError as error:
            yield failed("port", error)


async def _listen_once(address: str, port: int) -> None:
    for listener in await listen(address, port):
        await listener.aclose()


def trainer_findings(home: Home, charter: Charter, task: Task, data: Data) -> Iterator[Finding]:
    """Check that a peer can train as the charter says, and go on from the state on its disk."""
    try:
        trainer = trainer_of(home, charter, task, data)
    except InvalidConfig as error:
        yield failed("training", error)
        return
    member = charter.member(home.config.name)
    if member is None or is_held(home.run_path):
        return
    size = len(trainer.begin(flatten(trainer.model)))
    try:
        verify_state(home.run_path / STATE_FOLDER, charter.hash(), PeerId(member.peer_id), size)
    except InvalidConfig as error:
        yield failed("disk", error)
