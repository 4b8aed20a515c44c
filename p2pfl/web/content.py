"""Collects what the screens of the web page show of a member's datasets, and of a job's terms and members.

Everything is read from the member's folder, through its `Consortium`. This module never runs a job's code.
`outcomes.py` collects a job's progress and its result.
"""

from collections import Counter
from collections.abc import Iterator, Mapping
from datetime import datetime
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

from p2pfl.core.causes import Cause
from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ledger import TERMS_FILE, Approve, End, Entry, Sign
from p2pfl.gossip.consortium.ledger import Ledger
from p2pfl.gossip.consortium.status import State
from p2pfl.node.consortium.budget_report import dataset_budgets
from p2pfl.node.consortium.client import Consortium, JobHandle
from p2pfl.node.consortium.job_objects import open_job
from p2pfl.node.consortium.views import JobView
from p2pfl.node.disk.charter_file import code_files
from p2pfl.node.disk.run_files import RUN_FOLDER
from p2pfl.node.jobs.kind import Job
from p2pfl.node.monitoring.status_file import STATUS_FILE, WAITS_FOR_SCRIPT, read_progress
from p2pfl.web.families import scores_after_end

MAX_CODE_BYTES = 256 * 1024
"""A longer task's file is only offered as a download."""


def day_of(seconds: int) -> str:
    """Return the local date of a time, such as 2026-03-01."""
    return datetime.fromtimestamp(seconds).astimezone().date().isoformat()


def dataset_names(consortium: Consortium) -> list[str]:
    """Return the names of the member's datasets, the default one first."""
    return consortium.file.home.dataset_names()


def datasets(consortium: Consortium) -> Iterator[dict[str, Any]]:
    """Yield each dataset as `dataset_budgets` describes it, with the number of its jobs under the key `jobs`."""
    file = consortium.file
    signed = file.derived(_signed_jobs, file.me)  # Cached until the ledger changes.
    for budget in dataset_budgets(file):
        yield budget | {"jobs": signed[budget["name"]]}


def _signed_jobs(ledger: Ledger, me: str) -> Counter[str]:
    """Return how many jobs a member has signed on each dataset."""
    return Counter(sign.dataset for job in ledger.proposals() if (sign := job.first(Sign, me)))


def columns_of(consortium: Consortium, dataset: str) -> tuple[str, ...]:
    """Return the names of a dataset's columns.

    Raises:
        InvalidConfig: the dataset is no table that can be read.
    """
    from p2pfl.tables.read_options import options_of  # noqa: PLC0415 - only forms need Arrow

    data = consortium.file.home.dataset(dataset).data
    if not isinstance(data.get("path"), str):
        raise InvalidConfig(f"the dataset {dataset} names no table; give it a path in peer.toml")
    path = Path(data["path"])
    return _columns(path, options_of(data).model_dump_json(), path.stat().st_mtime_ns if path.exists() else 0)


def derived_columns_of(consortium: Consortium, dataset: str) -> tuple[str, ...]:
    """Return the names of the columns that a dataset derives for studies."""
    from p2pfl.tables.read_options import options_of  # noqa: PLC0415

    return tuple(options_of(consortium.file.home.dataset(dataset).data).derive)


@lru_cache(maxsize=32)
def _columns(path: Path, options: str, _changed_at: int) -> tuple[str, ...]:
    """Return a table's column names. `_changed_at` only keeps the cache from answering for an older file."""
    from p2pfl.tables.read_options import ReadOptions  # noqa: PLC0415
    from p2pfl.tables.reader import read_columns  # noqa: PLC0415

    return read_columns(path, None, ReadOptions.model_validate_json(options)).names


class Badge(NamedTuple):
    """A short status. Its `tone` chooses the color: `good`, `bad`, `warn`, `busy`, or empty for a neutral one."""

    text: str
    tone: str = ""


TAKES_PART = Badge("takes part", "busy")
SCRIPT_ENDED = Badge("script has ended", "bad")


def presences(job: Job[Any], view: JobView, me: str) -> dict[str, Badge]:
    """Return how the members stand in a running job. It lacks those of whom this member knows only the signature."""
    ended = [*view.ended_scripts, *([me] if view.script_end else [])]
    return _presences_in_rounds(job, view, me) | dict.fromkeys(ended, SCRIPT_ENDED)


def _presences_in_rounds(job: Job[Any], view: JobView, me: str) -> dict[str, Badge]:
    progress = read_progress(job.folder / RUN_FOLDER / STATUS_FILE)
    step = "" if view.step is None else view.step.text
    if step.startswith(WAITS_FOR_SCRIPT) or (progress is not None and progress.lacks_script):
        return {me: Badge("has no running script", "warn")}
    if progress is None:  # Only a training has one.
        return {} if view.step is None else {me: TAKES_PART}
    badges = {me: TAKES_PART}
    if progress.last is not None:
        badges |= {name: TAKES_PART for name, presence in progress.members.items() if presence == "reachable"}
        badges |= dict.fromkeys(progress.last.absent, Badge("missed the last round", "warn"))
    return badges | dict.fromkeys(progress.waiting, Badge("is awaited", "warn"))


def state_of(view: JobView, me: str) -> Badge:
    """Return a job's state, as lists show it and the search finds it."""
    if view.check_failed:
        return Badge("the check failed", "bad")
    if view.passed_over:
        return Badge("passed over", "warn")
    if view.script_failure:
        return Badge("done, but your script failed", "bad")
    if any(mistake.outcome == "stopped" for mistake in view.mistakes):
        if view.state is State.RUNNING:
            return Badge("your script has stopped", "bad")
        if view.state is State.DONE:
            return Badge("done, but your script failed", "bad")
    if view.script_end is not None:
        return Badge("your script has ended", "bad")
    if view.waits_for_you:
        return Badge("waits for you", "warn")
    if view.queued_behind:
        return Badge("queued")
    if view.step is not None and view.step.lacks_script:
        return Badge("waits for your script", "warn")
    if view.state is State.REFUSED and view.has_left(me):
        return Badge("you have left")
    tones = {State.DONE: "good", State.RUNNING: "busy", State.SIGNING: "busy", State.FAILED: "bad"}
    return Badge(view.state.value, tones.get(view.state, ""))


def answer_of(view: JobView, name: str, presences: Mapping[str, Badge]) -> Badge:
    """Return how far an invited member is with a job.

    A member receives the proposal, approves it, is chosen to take part, signs, and reports its end. The branches go
    through these stages backwards, so that the latest one decides.
    """
    if name == view.proposer and view.state is State.WITHDRAWN:
        return Badge("withdrawn", "bad")
    if name in view.refused:
        # After a vertical job, partners go on scoring people. A refusal at that time only ends the scoring.
        if scores_after_end(view.kind) and view.ended.get(name) == "done":
            return Badge("has ended scoring", "warn")
        return Badge("has left" if view.has_left(name) else "refused", "bad")
    if view.causes.get(name) is Cause.MEMBERS:
        return Badge("could not go on")
    if name in view.ended:
        outcome = view.ended[name]
        return Badge(outcome, "good" if outcome == "done" else "bad")
    if name in presences:
        return presences[name]
    if name in view.members:
        is_unsigned = view.state is State.SIGNING and name in view.waits_for
        return Badge("has not signed", "warn") if is_unsigned else Badge("has signed", "busy")
    if name in view.approved:
        has_started_without_it = bool(view.members)
        return Badge("approved too late") if has_started_without_it else Badge("approved", "good")
    if view.state is not State.WAITING:
        return Badge("did not answer")
    return Badge("has not answered" if name in view.received else "not received yet", "warn")


def said_no(ledger: Ledger, entry: Entry) -> str:
    """Return what a `Refuse` means, as `answer_of` words it."""
    job = ledger.job(entry.job)
    if job is None or job.proposal is None or job.first(Approve, entry.author) is None:
        return "refused"
    end = job.first(End, entry.author)
    is_scoring = scores_after_end(job.proposal.kind) and end is not None and end.outcome == "done"
    return "has ended scoring" if is_scoring else "has left"


def terms_of(job: JobHandle, dataset: str | None = None) -> Job[Any]:
    """Return a job's terms. This does not wait for them to arrive from the proposer, since the screen updates itself.

    Until this member has approved, their unit of privacy is that of `dataset`.

    Raises:
        InvalidConfig: the terms have not arrived yet, or are wrong.
    """
    file = job.consortium.file
    return open_job(file, file.find(job.id), dataset=dataset)


def proposed_files(job: Job[Any]) -> dict[str, Path]:
    """Return a proposal's files that people can read: its terms, and the code of its own task and algorithm."""
    code = code_files(job.charter) if isinstance(job.charter, Charter) else {}
    # The terms come from the proposer, so the name is looked up, and never opened as a path.
    return {path.name: path for path in sorted(job.files.iterdir()) if path.name in (TERMS_FILE, *code)}


def code_of(job: Job[Any]) -> dict[str, list[str] | None]:
    """Return the lines of a task's source file under the file's name; None in their place if the file is too long."""
    return {name: _lines_of(path) for name, path in proposed_files(job).items() if name != TERMS_FILE}


def _lines_of(path: Path) -> list[str] | None:
    if path.stat().st_size > MAX_CODE_BYTES:
        return None
    return [line.decode(errors="replace").expandtabs() for line in path.read_bytes().splitlines()]
