"""The status of a member, from its folder alone: nothing here uses the network.

A running peer shows by its file locks. How the others are doing is known only while it runs, from its status file.
"""

import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from p2pfl.core.charter import BaseCharter, Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.trace import State
from p2pfl.node.charter.change_record import Change
from p2pfl.node.charter.drafts import Drafts
from p2pfl.node.disk.charter_file import load_any_charter
from p2pfl.node.disk.home import Home
from p2pfl.node.disk.next_charter import is_binding, upcoming
from p2pfl.node.disk.port_lock import has_peer, has_served
from p2pfl.node.disk.run_files import FINISHED_FILE, MODEL_FILE, SOCKET_FILE, STATE_FOLDER
from p2pfl.node.disk.spending import spendings
from p2pfl.node.disk.store import is_held
from p2pfl.node.disk.tracefile import TRACE_FILE, trace_begins
from p2pfl.node.monitoring.advice import invitation_again, next_step, script_step
from p2pfl.node.monitoring.charter_status import CharterStatus, charter_status
from p2pfl.node.monitoring.member_status import STARTING, DiskStatus, ModelStatus, Status
from p2pfl.node.monitoring.status_file import STATUS_FILE, WAITS_FOR_SCRIPT, Progress, read_progress

FULL_DISK_BYTES = 1 << 20
"""With fewer free bytes, a disk counts as full. A failed write gives a few blocks back."""


def free_bytes(path: Path) -> int:
    """Return how many bytes are free on the disk that holds `path`, or will hold it."""
    while not path.exists():
        path = path.parent
    return shutil.disk_usage(path).free


def is_disk_full(path: Path) -> bool:
    return free_bytes(path) < FULL_DISK_BYTES


def status_of(home: Home, free: Callable[[Path], int] = free_bytes) -> Status:
    """Return the status of a member.

    Args:
        home: its folder.
        free: returns the number of free bytes for a path.
    """
    if not is_held(home.run_path):
        # No training runs. So if a newer charter is fully signed, show that one: the next start will use it.
        home = upcoming(home)
    status = _without_advice(home, DiskStatus(free(home.run_path), bytes_in(home.run_path)))
    if _lacks_script(home, status):
        return replace(status, next=f"the peer {WAITS_FOR_SCRIPT}: {script_step(status.folder)}")
    is_starting = not status.running and has_peer(home)  # The process exists, but does not train or serve yet.
    if is_starting:
        return replace(status, next=STARTING)
    if not home.identity_path.exists():
        return replace(status, next=f"the private key is missing: {lost_key(home)}")
    return replace(status, next=next_step(status, _readable_charter(home)))


def _lacks_script(home: Home, status: Status) -> bool:
    if is_held(home.run_path):
        return status.peer is not None and status.peer.lacks_script
    # The run begins, and takes its lock, when the first script has connected to the socket.
    return not status.finished and (home.run_path / SOCKET_FILE).exists() and has_peer(home)


def _without_advice(home: Home, disk: DiskStatus) -> Status:
    """Return a status that lacks only `next`, the advice on what to do next."""
    name, run = home.config.name, home.run_path
    is_training = is_held(run)
    status = Status(name, str(home.path), running=is_training, model=_model_status(run / MODEL_FILE), disk=disk)
    try:
        charter = load_any_charter(home.charter_path)
    except InvalidConfig as error:
        return status.with_fault(error)
    takes_jobs = has_served(home) or not isinstance(charter, Charter)
    is_serving = takes_jobs and has_peer(home)
    changes = tuple(Drafts(home, charter).all())
    status = replace(
        status,
        running=is_training or is_serving,
        takes_jobs=takes_jobs,
        finished=is_finished(home, charter),
        charter=charter_status(shortest(home.charter_path), charter),
        members={other: "unknown" for other in charter.names() if other != name},
        following=_following(home, changes),
        changes=changes,
    )
    return _with_training(status, home, charter) if isinstance(charter, Charter) else status


def _with_training(status: Status, home: Home, charter: Charter) -> Status:
    """Add how far the charter's own training is, and what it has spent."""
    status = replace(status, rounds=charter.rounds)
    try:
        status = replace(status, privacy=spendings(home, charter))
    except InvalidConfig as error:
        status = status.with_fault(error)
    try:
        progress = read_progress(home.run_path / STATUS_FILE)
    except InvalidConfig as error:
        return status.with_fault(error)
    if progress is None or progress.charter != charter.hash().hex():  # it has not run under this charter
        return status
    if is_held(home.run_path):
        progress = _with_awaited_members(progress, charter)
        status = replace(status, members={name: progress.members.get(name, "unknown") for name in status.members})
    return replace(status, peer=progress, first_round=trace_begins(home.run_path / TRACE_FILE))


def _readable_charter(home: Home) -> BaseCharter | None:
    """Return the member's charter; None if it cannot be read."""
    with suppress(InvalidConfig):
        return load_any_charter(home.charter_path)
    return None


def _with_awaited_members(peer: Progress, charter: Charter) -> Progress:
    """Return the progress with the absent members as `waiting`, if too few are left for a masked sum.

    The peer reports that itself only after the round's deadline has passed. The status should say it at once.
    """
    away = tuple(sorted(name for name, presence in peer.members.items() if presence == "away"))
    averaging = charter.averaging
    is_in_round = peer.state in (State.TRAINING, State.AVERAGING, State.EVALUATING, State.SETTLING)
    has_masked_groups = averaging.masks != "off" and not averaging.is_graph
    if peer.waiting or not is_in_round or not has_masked_groups:
        return peer
    from p2pfl.gossip.contribution import min_survivors  # noqa: PLC0415 - loads numpy

    are_too_few = len(charter.members) - len(away) < min_survivors(charter)
    wait = {"waiting": away, "waits_until": None, "waits_for_training": False}
    return peer.model_copy(update=wait) if are_too_few else peer


def _following(home: Home, changes: tuple[Change, ...]) -> CharterStatus | None:
    """Return the status of the charter that is to follow the present one; None if there is none.

    `changes` are the drafts of new charters that this member has. The draft that the member has chosen comes first;
    `next` in its `peer.toml` has the path. Otherwise it is the first open draft that includes this member.
    """
    chosen = home.path / home.config.next
    if home.config.next and not _is_abandoned(home, chosen, changes):
        with suppress(InvalidConfig):  # The member has deleted the file.
            return charter_status(shortest(chosen), load_any_charter(chosen))
    for change in changes:
        if change.state == "open" and home.config.name in change.members:
            return charter_status(shortest(change.store.path), change.charter)
    return None


def _is_abandoned(home: Home, draft: Path, changes: tuple[Change, ...]) -> bool:
    """Return whether a draft no longer waits for signatures, and yet does not replace this member's charter."""
    for change in changes:
        if change.store.path == draft:
            return change.state != "open" and not is_binding(home, draft)
    return False


def rounds_left(home: Home) -> int | None:
    """Return how many rounds of training the present charter still has, as far as this member knows; None without task.

    Raises:
        InvalidConfig: the charter or the status file cannot be read.
    """
    charter = load_any_charter(home.charter_path)
    if not isinstance(charter, Charter):
        return None
    progress = read_progress(home.run_path / STATUS_FILE)
    done = 0 if progress is None or progress.charter != charter.hash().hex() else progress.rounds
    return 0 if is_finished(home, charter) else max(0, charter.rounds - done)


def shortest(path: Path) -> Path:
    """Return a path without `..` detours, for messages: relative to the working directory unless it was absolute."""
    return Path(os.path.relpath(path.resolve())) if not path.is_absolute() else path.resolve()


def lost_key(home: Home) -> str:
    """Return the advice for a member whose private key is lost."""
    return f"restore it from your backup; without one, {invitation_again(home.config.name)}"


def is_finished(home: Home, charter: BaseCharter) -> bool:
    """Return whether a member's peer has completed all rounds of this charter."""
    try:
        return (home.run_path / FINISHED_FILE).read_text().strip() == charter.hash().hex()
    except OSError, UnicodeDecodeError:
        return False


def _model_status(path: Path) -> ModelStatus | None:
    if not path.exists():
        return None
    from safetensors import SafetensorError, safe_open  # noqa: PLC0415 - not needed before there is a model

    try:
        with safe_open(path, framework="np") as file:
            about = file.metadata() or {}
    except OSError, SafetensorError:
        about = {}
    rounds = about.get("rounds", "")
    contributors = tuple(filter(None, about.get("contributors", "").split(",")))
    return ModelStatus(str(path), path.stat().st_size, int(rounds) if rounds.isdecimal() else None, contributors)


def bytes_in(run: Path) -> int:
    """Return how many bytes the files of a run take, its state folder included."""
    files = [*run.glob("*"), *(run / STATE_FOLDER).glob("*")]
    total = 0
    for file in files:
        with suppress(OSError):  # the peer replaced it meanwhile
            total += file.lstat().st_size if file.is_file() else 0
    return total
