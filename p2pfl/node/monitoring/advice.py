"""The last line of `p2pfl status` and other commands: what a member has to run next, or what it waits for."""

from datetime import datetime
from pathlib import Path

from p2pfl.core.charter import BaseCharter, Charter
from p2pfl.core.script_pack import SCRIPT_FILE
from p2pfl.core.text import elapsed_text, quoted, round_text
from p2pfl.core.trace import State
from p2pfl.node.charter.draft_store import invited_step
from p2pfl.node.disk.run_files import JOBS_FOLDER
from p2pfl.node.monitoring.charter_status import CharterStatus, is_for_scripts, start_step
from p2pfl.node.monitoring.member_status import RUNNING, Status
from p2pfl.node.monitoring.status_file import Progress


def next_step(status: Status, terms: BaseCharter | None) -> str:
    """Return the next command to run, or what to wait for.

    Args:
        status: the member's status.
        terms: the content of its charter; None if that cannot be read.
    """
    charter = status.charter
    next_charter = status.following
    folder = quoted(status.folder)
    if charter is None:
        return f"p2pfl charter join CHARTER --config {folder}, with the draft you were sent"
    start = f"p2pfl serve {folder}" if status.takes_jobs else start_step(terms, folder)
    # The next charter comes first once the present one has ended, or while it waits for this member's signature.
    if next_charter is not None and (status.finished or status.member in next_charter.unsigned):
        return f"p2pfl sign {folder}" if next_charter.unsigned else start
    if status.running:
        if isinstance(terms, Charter) and terms.deadlines.training and (wait := _patient_wait(status.peer)):
            return f"the peer {wait}"
        absence_limit = terms.deadlines.absent if isinstance(terms, Charter) else None
        step = _while_running(status.peer, absence_limit)
        away = [name for name, presence in status.members.items() if presence == "away"]
        return away_step(away, status.folder) if away and step == RUNNING else step
    if status.finished:
        return start if status.takes_jobs else result_step(terms, folder)
    if step := _step_to_sign_draft(charter, status.member, status.folder):
        return step
    if isinstance(terms, Charter) and terms.averaging.has_low_protection:
        return protection_step(folder)
    if status.peer is None:
        return f"p2pfl doctor {folder}, then {start}"
    return f"{start}, which goes on with {round_text(status.peer.rounds)}"


def away_step(away: list[str], folder: str) -> str:
    return f"the peer runs, but does not reach {', '.join(away)}; p2pfl doctor {quoted(folder)} says why"


def protection_step(folder: str) -> str:
    """Return how a charter whose level of protection no longer runs goes on, for a folder quoted for the shell."""
    return (
        f"to go on from the last model, run p2pfl charter next NEW-FOLDER --config {folder}; every member then runs "
        "p2pfl charter join and p2pfl charter sign on that draft, and starts its peer"
    )


def run_command(folder: Path | str, job: str, *, names_job: bool = True) -> str:
    """Return the command that starts a job's script. For a carried one, it always names the job, and no script."""
    member = Path(folder) if Path(folder).is_dir() else Path(folder).parent
    if any(member.glob(f"{JOBS_FOLDER}/{job}*/files/{SCRIPT_FILE}")):
        # Without the member's arguments, the script would read the proposer's default paths.
        return f"p2pfl run --config {quoted(folder)} --job {job} -- YOUR-ARGUMENTS"
    return f"p2pfl run SCRIPT --config {quoted(folder)}{f' --job {job}' if names_job else ''}"


def script_step(folder: str, job: str | None = None) -> str:
    """Return how to start the script that a job waits for, or else the charter's own training."""
    if job is not None:
        return run_command(folder, job)
    return f"start the script that calls p2pfl.join({folder!r}, model)"


def result_step(charter: BaseCharter | None, folder: str) -> str:
    """Return the first command to run on a trained model.

    If the members' own scripts trained it, p2pfl lacks the model's code. It can then export it, but not evaluate it.
    """
    if is_for_scripts(charter):
        return f"p2pfl export {folder} model.safetensors"
    return f"p2pfl evaluate {folder}"


def _patient_wait(peer: Progress | None) -> str:
    """Return the text of a wait after which the peer goes on; empty if it is in no such wait."""
    if peer is not None and (peer.waits_for_training or peer.state == State.LINKING):
        return peer.wait_text()
    return ""


def _while_running(peer: Progress | None, absence_limit: float | None) -> str:
    """Return what a running peer waits for, and how to end it; or that there is nothing to do.

    Args:
        peer: the content of the peer's status file.
        absence_limit: the seconds after which the charter lets a peer stop waiting; None or 0 for no limit.
    """
    if peer is None or not peer.waiting:
        return RUNNING
    # `waiting` names those who were missing when the wait began. `members` has the latest presence of each member that
    # has given a sign of life, and so corrects that list.
    presences = dict.fromkeys(peer.waiting, "away") | peer.members
    away = [name for name, presence in presences.items() if presence == "away"]
    missing = ", ".join(sorted(away) or peer.waiting)
    when = "" if peer.waits_until is None else f"{datetime.fromtimestamp(peer.waits_until):%Y-%m-%d at %H:%M:%S}"
    if peer.state == State.LINKING:  # The peer has just started.
        return f"the peer waits for {missing}; on {when} it begins without them, or ends if nobody is there"
    until = ""
    if when:
        until = f"; it ends on {when}"
    elif absence_limit:
        until = f"; it ends if they stay away for {elapsed_text(absence_limit)} after this round's timeout"
    return (
        f"the peer waits for {missing}, and goes on when enough members are back{until}; to end it now, stop it with "
        "Ctrl-C or SIGTERM"
    )


def _step_to_sign_draft(charter: CharterStatus, member: str, member_folder: str) -> str:
    """Return the member's next step in joining and signing a charter; empty if it has none left."""
    path = quoted(charter.path)
    folder = quoted(member_folder)
    members = (*charter.signed, *charter.unsigned)
    if member not in members:
        if charter.in_force:
            return f"this member is not in the charter; to take part, {invitation_again(member)}"
        return f"p2pfl charter join {path} --config {folder}"
    if not charter.in_force and (step := invited_step(Path(charter.path), member_folder)):
        return step
    if len(members) == 1:
        return "pass the charter's folder on: the other members run p2pfl charter join"
    if member in charter.unsigned:
        return f"p2pfl charter sign {path} --config {folder}, once you have read p2pfl charter show"
    if charter.unsigned:
        return f"wait until {', '.join(charter.unsigned)} signed, and take a copy of the signed folder"
    return "" if charter.in_force else f"p2pfl charter check {path}"


def invitation_again(member: str) -> str:
    """Return how somebody becomes a member of a charter in force, with a new key or after it has left."""
    return (
        f"another member runs p2pfl invite ITS-FOLDER --member {member}, and you join again: p2pfl join INVITATION "
        f"--name {member} --folder YOUR-FOLDER"
    )
