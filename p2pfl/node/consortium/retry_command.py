"""Writes the command that goes on after a job has ended without a result."""

from contextlib import suppress

from p2pfl.core.causes import Cause
from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import quoted
from p2pfl.gossip.consortium.ledger import JobEntries
from p2pfl.gossip.consortium.status import State
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.job_objects import is_unfinished, open_job
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.consortium.peer_state import read_peer_state
from p2pfl.node.consortium.script_length import length_in
from p2pfl.node.consortium.views import SHORT, JobView
from p2pfl.node.disk.run_files import RUN_FOLDER
from p2pfl.node.disk.script_notes import Length
from p2pfl.node.jobs.training.unfinished import trained_rounds


def command_to_go_on(file: LedgerFile, view: JobView) -> str:
    """Return the proposal that continues or repeats a job; empty unless it has failed, lapsed or was left here."""
    entries = file.find(view.id)
    if JobFolder.of(file.home, view.id).is_cleaned or _lacks_scripts_model(file, entries):
        return ""
    propose = f"p2pfl propose {quoted(file.home.path)}"
    length = length_in(JobFolder.of(file.home, view.id).path)
    again = f"{propose} --like {view.id[:SHORT]}{_fitting_rounds(file, entries, length)}"
    if not is_unfinished(file, entries):
        return again if view.state in (State.FAILED, State.LAPSED) and file.me in view.approved else ""
    try:
        job = open_job(file, entries)
    except InvalidConfig:
        return ""
    charter = job.charter
    members = _member_options(file, view, charter)
    first = charter.task.all_member_rounds  # These rounds only average a table's statistics, in each job.
    if (done := trained_rounds(job.folder / RUN_FOLDER, first)) == 0:
        return again + members
    rounds = first + max(1, charter.rounds - done)
    if charter.is_script and (length is None or length.steps):
        # Such a script makes all its steps again. Other rounds may not divide them, and would change their length.
        rounds = charter.training.rounds
    return f"{propose} --continue {view.id[:SHORT]} --unfinished --rounds {rounds}{members}"


def _fitting_rounds(file: LedgerFile, entries: JobEntries, length: Length | None) -> str:
    """Return the option for other rounds, if this member's script refuses those of the job."""
    with suppress(InvalidConfig):
        if length is not None and not length.fits(rounds := open_job(file, entries).charter.training.rounds):
            return f" --rounds {length.rounds_near(rounds)}"
    return ""


def _lacks_scripts_model(file: LedgerFile, entries: JobEntries) -> bool:
    """Return whether the initial model is gone and cannot be made again."""
    with suppress(InvalidConfig):
        job = open_job(file, entries)
        if isinstance(job.charter, Charter) and job.charter.is_script and job.continues is None:
            return not (job.files / job.charter.model.file).exists()
    return False


def _member_options(file: LedgerFile, view: JobView, charter: Charter) -> str:
    """Return the options for the remaining members. If they are too few, those who dropped out are invited again."""
    peer = read_peer_state(file)
    members = set(view.members) & set(file.charter.names())
    left = {*view.refused, *(name for name, cause in view.causes.items() if cause is Cause.LEFT)}
    remaining = (members & {*view.ended, *peer.linked, *peer.indirect}) - left | {file.me}
    for names in (remaining, members - left | {file.me}, members):
        options = "".join(f" --member {quoted(name)}" for name in sorted(names - {file.me}))
        if names == set(view.members) or _can_average(charter, names, in_groups=False):
            return options
        if _can_average(charter, names, in_groups=True):
            return f"{options} --topology groups"
    return ""


def _can_average(charter: Charter, names: set[str], *, in_groups: bool) -> bool:
    from p2pfl.gossip.group.feasibility import topology_faults  # noqa: PLC0415 - only a failed job needs graphs
    from p2pfl.node.charter.chosen_topology import among  # noqa: PLC0415

    averaging = charter.averaging
    if in_groups:
        without_graph = {"topology": "groups", "edges": (), "stars": None, "last_sum": None, "join": None}
        averaging = averaging.model_copy(update=without_graph)
    with suppress(InvalidConfig):
        members = tuple(each for each in charter.members if each.name in names)
        changes = {"members": members, "invited": tuple(sorted(names)), "averaging": among(averaging, names)}
        return len(names) > 1 and not topology_faults(charter.model_copy(update=changes))
    return False
