"""What a job says of the forwarders on which this member depends."""

from pathlib import Path
from typing import Any

from p2pfl.core.charter import BaseCharter, Charter
from p2pfl.core.trace import Note, SuspensionNote
from p2pfl.node.jobs.kind import Fact, Job
from p2pfl.node.monitoring.paths import FORWARDER_CAN, FORWARDER_CAN_ALWAYS, last_paths


def forwarder_facts(job: Job[Any]) -> list[Fact]:
    """Return a line for the approver if it reaches a member of the job through others, who need not be in the job."""
    paths = last_paths(member_folder(job.folder))
    known = paths.broken | paths.through
    distant = [name for name in job.charter.names() if name in known]
    if not distant:
        return []
    behind: dict[tuple[str, ...], list[str]] = {}
    for name in sorted(distant, key=lambda name: len(known[name])):
        behind.setdefault(known[name], []).append(name)
    routes = [f"you reach {', '.join(names)} through {', '.join(path)}" for path, names in behind.items()]
    has_updates = isinstance(job.charter, Charter) and not job.charter.is_evaluation
    text = "; ".join([*routes, FORWARDER_CAN if has_updates else FORWARDER_CAN_ALWAYS])
    return [Fact("members", "forwarders", text, is_prominent=True)]


def with_paths(note: SuspensionNote, folder: Path, charter: BaseCharter) -> Note:
    """Add the paths to the suspected members. `folder` is the job's, or the member's in a charter's own training."""
    is_job = charter.name.startswith("job-")
    lines = last_paths(member_folder(folder) if is_job else folder).lines_for(note.members)
    if not lines:
        return note
    return Note(f"{note.text}. A forwarder can be the cause, too: {'; '.join(lines)}")


def member_folder(job_folder: Path) -> Path:
    return job_folder.parent.parent
