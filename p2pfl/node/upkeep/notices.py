"""The notices that a standing peer sends to its operator, and their words.

A notice leaves the member's machine, and often its organization. So it is made only of fixed sentences, names of
members and columns, ids, a job's title, and a script's exit code and folder. It never has a result, a figure of any
data, or the text of an error or a warning, which may quote a row. Titles and columns are another member's text, and
go through `inert`.
"""

import re
from datetime import UTC, datetime
from typing import Literal

from p2pfl.core.settings import Settings
from p2pfl.core.text import counted, elapsed_text, printable, quoted, size_text
from p2pfl.core.upkeep_config import NoticeEvent
from p2pfl.gossip.consortium.status import State
from p2pfl.node.charter.change_record import Change
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.script_runs import ScriptRun
from p2pfl.node.consortium.views import SHORT, JobView
from p2pfl.node.disk.home import Home
from p2pfl.node.disk.run_files import RUN_FOLDER
from p2pfl.node.disk.table_warnings import serious_warnings
from p2pfl.node.jobs.training.check_scope import scope_of

_MARKUP = "<>&@*_`~[]{}|#\\$\"'/:!"
_TO_FULL_WIDTH = 0xFEE0
"""The distance in Unicode from a sign of ASCII to its full-width form."""
_LOOK_ALIKES = {ord(sign): ord(sign) + _TO_FULL_WIDTH for sign in _MARKUP}
_DOT = re.compile(r"[.\N{IDEOGRAPHIC FULL STOP}\N{FULLWIDTH FULL STOP}\N{HALFWIDTH IDEOGRAPHIC FULL STOP}]")
"""The signs that part the labels of a host name."""
_DOTTED_WORD = re.compile(rf"\w+(?:{_DOT.pattern}\w+)+")
_DECIMAL_NUMBER = re.compile(r"\d+\.\d+")
_TABLE_PROBLEMS = {
    "row_left_out": "rows are left out",
    "unreadable": "values are missing or cannot be read",
    "other": "labels are not the agreed ones",
    "unit": "the unit or coding may differ from the other members'",
    "code": "a code may stand for a missing value",
    "misfit": "it does not fit its stored format",
    "unconfirmed": "nobody has confirmed its format",
}
"""What a notice says in place of a warning, by the warning's kind."""
NAMED_COLUMNS = 10


class Notice(Settings):
    """One message to the operator. The operator's own command gets it as JSON.

    Attributes:
        event: what has happened; `test` for the one that `p2pfl doctor` sends.
        member: the name of the member whose peer sends it.
        about: the id of the job or the change, or the name of the member that is away; empty for other events.
        subject: one line.
        text: a few lines, of which the last says what to do.
        exit_code: with `script_ended`, the script's exit code; None if it did not get to save the job's result.
        output: with `script_ended`, the script's output folder; otherwise None. This, `result` and `exit_code` are
            also None if the notification comes so late that a newer model may have been deployed.
        result: with `script_ended`, the file in that folder to which p2pfl has exported the job's result; None if this
            member rejects the result, or the job has trained nothing.
        is_evaluation: whether `script_ended` is about a job that has trained nothing.
        dataset: with `script_ended`, this member's name for the job's dataset; otherwise None.
        first_job: with `script_ended`, the id of the job with which its chain of continuations began; otherwise None.
        checked_by: with `script_ended`, the held-out metrics that could have rejected the result; otherwise None.
        left_out: with `script_ended`, the other metrics that the script has returned for it; otherwise None.
    """

    event: NoticeEvent | Literal["test"]
    member: str
    about: str
    subject: str
    text: str
    exit_code: int | None = None
    output: str | None = None
    result: str | None = None
    is_evaluation: bool = False
    dataset: str | None = None
    first_job: str | None = None
    checked_by: tuple[str, ...] | None = None
    left_out: tuple[str, ...] | None = None


def inert(text: str) -> str:
    """Return another member's text so that no mail or chat program makes markup, a link or a mention of it.

    Each program has its own way to escape, and some have none. So the signs are replaced by ones that look alike.
    """
    without_markup = printable(text).translate(_LOOK_ALIKES)
    return _DOTTED_WORD.sub(_as_no_host, without_markup)


def _as_no_host(word: re.Match[str]) -> str:
    return word[0] if _DECIMAL_NUMBER.fullmatch(word[0]) else _DOT.sub("\N{ONE DOT LEADER}", word[0])


def job_waits(home: Home, job: JobView) -> Notice:
    """Return the notice of a job that a person at this member has to answer."""
    return _about_job(home, "job_waits", job, "waits for you")


def job_passed_over(home: Home, job: JobView) -> Notice:
    """Return the notice of a job for which `p2pfl run --follow` does not start the script."""
    return _about_job(home, "job_passed_over", job, "is passed over", "Your script does not run for it.")


def script_down(home: Home, job: JobView, name: str) -> Notice:
    """Return the notice of a running job whose script has ended at a member, which may be this one."""
    if name != home.config.name:
        return _about_job(home, "script_down", job, f"lacks the script of {name}", "It has ended, and not come back.")
    return _about_job(home, "script_down", job, "lacks your script", f"The job runs, but {job.script_end}.")


def member_line(home: Home, job: JobView, name: str) -> Notice:
    """Return the notice of another member's line. It lacks the text, which was meant only for the job's members."""
    return _about_job(home, "member_line", job, f"has a line from {name}")


def script_ended(home: Home, job: JobView, run: ScriptRun, dataset: str, first_job: str) -> Notice:
    """Return the notice of a job that is done, and whose script under `p2pfl run --follow` writes no more files."""
    news = f"is done, but {run.failure}" if run.failure else "is done, and your script has ended with code 0"
    folder = JobFolder.of(home, job.id)
    is_evaluation = folder.is_evaluation()
    scope = scope_of(folder.path / RUN_FOLDER, is_evaluation=is_evaluation)
    output = f"The script's output folder is {printable(run.output)}"
    notice = _about_job(home, "script_ended", job, news, f"Held-out check: {scope.line}.", output)
    code = None if run.is_unsaved else run.exit_code
    of_job = {"is_evaluation": is_evaluation, "dataset": dataset, "first_job": first_job}
    of_check = {"checked_by": scope.checked_by, "left_out": scope.left_out}
    return notice.model_copy(
        update={"exit_code": code, "output": run.output, "result": run.result or None, **of_job, **of_check}
    )


def may_replace(newer: Notice, older: Notice) -> bool:
    """Return whether two `script_ended` may be about one model. Releases before 0.9.0 named no dataset."""
    return older.dataset in (None, newer.dataset) or older.first_job == newer.first_job


def outdated(notice: Notice) -> Notice:
    """Return a `script_ended` that still informs, but on which no command deploys anything."""
    text = f"This notification is late, and a newer model may have been deployed since.\n{notice.text}"
    return notice.model_copy(update={"exit_code": None, "output": None, "result": None, "text": text})


def left_out(home: Home, job: JobView, earlier: str) -> Notice:
    """Return the notice of a training without this member, among members of its `earlier` job."""
    risk = f"If it starts from the same model as your job {earlier[:SHORT]}, the two can show your own update."
    members = f"Its members are {', '.join(job.members or job.invited)}. Ask them."
    return _about_job(home, "left_out", job, "leaves you out", risk, members)


def table_warning(home: Home, job: JobView) -> Notice:
    """Return the notice of a running job that has found something wrong with this member's table."""
    return _about_job(home, "table_warning", job, "is running")


def _table_lines(home: Home, job: JobView) -> list[str]:
    """Return a line for each kind of warning on this member's table, with the columns, and without cells or counts."""
    columns_by_problem: dict[str, set[str]] = {}
    for warning in serious_warnings(JobFolder.of(home, job.id).path):
        problem = _TABLE_PROBLEMS.get(warning.kind, "values look wrong")
        columns_by_problem.setdefault(problem, set()).update(warning.columns)
    lines = []
    for problem, columns in columns_by_problem.items():
        names = ", ".join(map(inert, sorted(columns)[:NAMED_COLUMNS]))
        more = ", and more" if len(columns) > NAMED_COLUMNS else ""
        lines.append(f"WARNING on your table: {problem}" + (f" ({names}{more})." if names else "."))
    return lines


def approval_lapses(home: Home, job: JobView, lapses_at: float) -> Notice:
    """Return the notice of a job that lapses at a time, in seconds since 1970, unless it starts before."""
    when = f"{datetime.fromtimestamp(lapses_at, UTC):%Y-%m-%d at %H:%M} UTC"
    return _about_job(home, "approval_lapses", job, "is about to lapse", f"It must start by {when}.")


def job_ended(home: Home, job: JobView) -> Notice:
    """Return the notice of a job that has ended for this member, in whatever way."""
    # These are fixed sentences, which all members see.
    details = [f"Why: {job.why_ended()}."] if job.why_ended() else []
    if job.state is State.FAILED:
        return _about_job(home, "job_failed", job, "has failed", *details)
    return _about_job(home, "job_ended", job, f"has ended: {job.state}", *details)


def _about_job(home: Home, event: NoticeEvent, job: JobView, news: str, *details: str) -> Notice:
    short = job.id[:SHORT]
    lines = [f"{job.proposer} proposed it: {inert(job.kind)}, with the title: {inert(job.title)}", *details]
    if job.warnings:
        news += ", with a WARNING on your table"
        lines = [*_table_lines(home, job), *lines]
    if job.waits_for:
        lines.append(f"It waits for {', '.join(job.waits_for)}.")
    if home.config.page.url:
        lines.append(f"Your web UI: {home.config.page.url}")
    lines.append(f"To read it: p2pfl jobs {_folder(home)} {short}")
    return _notice(home, event, job.id, f"job {short} {news}", *lines)


def change_waits(home: Home, change: Change) -> Notice:
    """Return the notice of a draft of the next charter that this member has not signed."""
    return _notice(
        home,
        "change_waits",
        change.id,
        "a change of the charter waits for your signature",
        f"It is version {change.charter.version}, from {', '.join(change.proposers) or 'another member'}.",
        f"Compare its fingerprint by telephone, and run: p2pfl sign {_folder(home)}",
    )


def member_away(home: Home, name: str, seconds: float) -> Notice:
    """Return the notice of a member whose peer has not been reached for so long."""
    what = f"This peer has not reached it for {elapsed_text(seconds)}."
    return _notice(home, "member_away", name, f"{name} is away", what, f"To see why: p2pfl doctor {_folder(home)}")


def member_awaited(home: Home, name: str, job: str, wait: str) -> Notice:
    """Return the notice of a member for which a training has waited long. `wait` begins with "waits for"."""
    what = f"Job {job[:8]} {wait}."
    todo = f"Ask its operator. For the contact: p2pfl jobs {_folder(home)} {job[:8]}"
    return _notice(home, "member_away", name, f"a job waits for {name}", what, todo)


def disk_low(home: Home, free_bytes: int) -> Notice:
    """Return the notice of a disk that is nearly full."""
    what = f"{size_text(free_bytes)} are free. A peer that cannot write stops."
    return _notice(home, "disk_low", "", "the disk is nearly full", what, f"To make room: p2pfl clean {_folder(home)}")


def results_expire(home: Home, jobs: int) -> Notice:
    """Return the notice of jobs that the peer will clean in a day, because their retention time ends."""
    subject = f"the results of {counted(jobs, 'job')} will be removed in a day"
    return _notice(
        home, "results_expire", "", subject, f"Export what you need. To list them: p2pfl status {_folder(home)}"
    )


def trial(home: Home) -> Notice:
    """Return the notice that `p2pfl doctor --test-notices` sends."""
    return _notice(home, "test", "", "a test", "Notifications of this peer arrive here. There is nothing to do.")


def _notice(home: Home, event: NoticeEvent | Literal["test"], about: str, news: str, *lines: str) -> Notice:
    member = home.config.name
    return Notice(event=event, member=member, about=about, subject=f"p2pfl {member}: {news}", text="\n".join(lines))


def _folder(home: Home) -> str:
    return printable(quoted(home.path.absolute()))
