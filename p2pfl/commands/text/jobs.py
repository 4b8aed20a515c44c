"""The text that `p2pfl jobs` prints: the list of all jobs, and the details of one.

A member proposes a job, the invited members approve or refuse it, and then it runs. Before approving, a person reads
the job's *facts*, each on a line under its label, and its *verdict*: what the job can show of one person.

Titles, notes, reasons and lines come from other members, so callers must pass each line through `printable`.
"""

import math
from contextlib import suppress
from typing import Any

from p2pfl.commands.text.change import change_line
from p2pfl.commands.text.series import series_table
from p2pfl.commands.text.verdict import verdict_lines
from p2pfl.core.causes import Cause
from p2pfl.core.charter import Charter
from p2pfl.core.errors import P2pflError
from p2pfl.core.ledger import Approve
from p2pfl.core.survey import SurveyCharter
from p2pfl.core.text import datasets_text, quoted, table_lines, time_text
from p2pfl.gossip.consortium.status import State
from p2pfl.node.charter.change_record import Change
from p2pfl.node.consortium.client import Consortium, JobHandle
from p2pfl.node.consortium.comparison_state import GLOBAL_IS_WORSE
from p2pfl.node.consortium.continuation_notes import change_facts
from p2pfl.node.consortium.followed_commands import answer_step, is_followed, needs_start_by_hand
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.job_objects import holder_advice
from p2pfl.node.consortium.own_figure import own_figure
from p2pfl.node.consortium.retry_command import command_to_go_on
from p2pfl.node.consortium.script_news import is_told_of
from p2pfl.node.consortium.script_runs import blocking_jobs
from p2pfl.node.consortium.series import approval_facts
from p2pfl.node.consortium.views import SHORT, JobView, ListedJob, first_job_views, job_views, listed_jobs
from p2pfl.node.disk.data_digests import notes_on_change, warnings_on_starts
from p2pfl.node.disk.local_baseline import read_baseline
from p2pfl.node.disk.model_comparison import read_comparison
from p2pfl.node.disk.own_statistics import export_option
from p2pfl.node.disk.run_files import MODEL_FILE, RUN_FOLDER
from p2pfl.node.disk.warnings_file import read_warnings
from p2pfl.node.jobs.forwarders import forwarder_facts
from p2pfl.node.jobs.kind import Fact, Family, OwnJob, family_of, judgment_of
from p2pfl.node.jobs.training.check_scope import CheckScope, scope_of
from p2pfl.node.jobs.training.forwarded_traffic import forwarded_traffic
from p2pfl.node.monitoring.advice import run_command, script_step

ENDED_SHOWN = 20
"""How many of the jobs that have ended are listed without `--all`."""
TITLE_SHOWN = 40
"""The most characters of a title in the list."""
_MISTAKE_LINES = {
    "warned": "WARNING on your script: {line}",
    "allowed": "WARNING on your script (you have allowed {kind}): {line}",
    "stopped": "ERROR {kind}: {line}",
}


def fact_lines(facts: list[Fact]) -> list[str]:
    return [f"  {f'{fact.label}:':16}{' '.join(fact.text.split())}" for fact in facts]


def terms_lines(job: JobHandle, dataset: str | None = None) -> list[str]:
    """Return a job's summary and its verdict. Their unit is that of `dataset`, if this member has yet to approve."""
    terms = job.terms(dataset)
    facts = [*job.implementation.facts(terms), *forwarder_facts(terms), *forwarded_traffic(terms)]
    changes = change_facts(job.consortium.file, terms, dataset)
    return [*fact_lines([*changes, *facts]), *verdict_lines(judgment_of(terms))]


def command_lines(job: JobHandle, command: str, dataset: str | None = None) -> list[str]:
    """Return how a job's script starts: with this command of `p2pfl run --follow`, or by hand if that is empty."""
    if not command:
        charter = job.terms(dataset).charter
        is_survey = isinstance(charter, SurveyCharter)
        if not (is_survey or (isinstance(charter, Charter) and charter.is_script)):
            return []
        start = run_command(job.consortium.file.home.path, job.id[:SHORT], names_job=is_survey)
        return [f"once it is approved, run: {start}"]
    lines = [f"your approval starts: {command}"]
    if not is_followed(job.consortium.file.home, dataset or job.dataset()):
        lines.append("p2pfl run --follow is not up now, so the job will wait for it")
    return lines


def series_approval_lines(job: JobHandle, listed: list[JobHandle]) -> list[str]:
    """Return the listed jobs of a series, what they cost together, and when their approval lapses."""
    ids = {each.id for each in listed}
    rows = [row for row in job.series_results() if row.id in ids]
    return [*series_table(rows), *fact_lines(approval_facts(job.terms(), len(listed)))]


def series_json(job: JobHandle) -> list[dict[str, Any]] | None:
    """Return the rows of a job's series for programs; None for a single job."""
    if len(job.series()) == 1:
        return None
    return [row._asdict() | {"shared": _finite(row.shared), "own": _finite(row.own)} for row in job.series_results()]


def _finite(metrics: dict[str, float]) -> dict[str, float | None]:
    return {name: value if math.isfinite(value) else None for name, value in metrics.items()}


def kind_text(consortium: Consortium, view: JobView) -> str:
    """Return what people call a job. To the ledger, an evaluation is a training."""
    folder = JobFolder.of(consortium.file.home, view.id)
    return "evaluation" if family_of(view.kind) is Family.TRAINING and folder.is_evaluation() else view.kind


def heading(consortium: Consortium, view: JobView) -> list[str]:
    """Return two lines: who has proposed the job and when, and the title and note that the proposer gave it."""
    kind = kind_text(consortium, view)
    origin = f"job {view.id[:SHORT]}: {kind}, proposed by {view.proposer} on {time_text(view.proposed_at)}"
    if view.proposer in view.datasets:
        origin += f", on its dataset {in_quotes(view.datasets[view.proposer])}"
    title = f"{view.proposer} calls it {in_quotes(view.title)}"
    if view.note:
        title += f", and notes: {in_quotes(view.note)}"
    return [origin, title]


def in_quotes(text: str) -> str:
    """Return another member's text in quotes and on one line, so that it cannot imitate a line of the summary.

    Runs of spaces are collapsed too, since they could make the terminal wrap the line at a chosen word.
    """
    return '"' + " ".join(text.split()).replace('"', "'") + '"'


def list_jobs(consortium: Consortium, *, every: bool) -> list[str]:
    """Return a line for each job, and what to do next."""
    file = consortium.file
    views = job_views(file) if every else first_job_views(file, ended=ENDED_SHOWN)
    folder = quoted(file.home.path)
    rows = [("JOB", "KIND", "STATE", "BY", "TITLE", "")]
    listed = [ListedJob(**vars(view)) for view in views] if every else listed_jobs(file, views)
    for view in listed:
        title = " ".join(view.title.split())
        title = title if len(title) <= TITLE_SHOWN else f"{title[: TITLE_SHOWN - 1]}…"
        kind = kind_text(consortium, view)
        rows.append((view.id[:SHORT], kind, view.state.value, view.proposer, title, _line_status(consortium, view)))
    lines = table_lines(rows) if views else ["no jobs yet"]
    if not_shown := len(file.ledger.proposals()) - len(views):
        lines.append(f"and {not_shown} earlier jobs; --all lists them")
    lines += [f"job {view.id[:SHORT]}: {transfer}" for view in views for transfer in view.transfers]
    for each in views:
        if each.state.is_open:
            lines += [f"job {each.id[:SHORT]}: {line}" for line in _news_in_list(consortium, each)]
    lines += [f"a change of the charter: {change_line(each)}" for each in consortium.changes()]
    lines += _peer_warnings(consortium)
    if views and views[0].waits_for_you:  # such jobs are listed first
        return [*lines, f"next: p2pfl jobs {folder} {listed[0].id[:SHORT]}, which shows what that job does"]
    return lines if views else [*lines, f"next: p2pfl propose {folder} --target COLUMN"]


def _news_in_list(consortium: Consortium, view: JobView) -> list[str]:
    """Return what to do about scripts that have ended, and the members' lines."""
    contacts = consortium.contacts if view.ended_scripts else {}
    lines = [f"the contact of {name}: {in_quotes(contacts[name])}" for name in view.ended_scripts if name in contacts]
    if view.script_end is not None and (step := _next_step(JobHandle(consortium, view.id), view)):
        lines.append(f"next: {step}")
    return [*lines, *_member_lines(view)]


def _member_lines(view: JobView) -> list[str]:
    return [f"{each.member} wrote on {time_text(each.at)}: {in_quotes(each.text)}" for each in view.lines]


def _line_status(consortium: Consortium, line: ListedJob) -> str:
    status = _status(consortium, line)
    if not line.counts():
        return status
    counts = ", ".join(f"{count} {state}" for state, count in line.counts().items())
    parts = [f"series: {counts}", status]
    others = [job for job in line.jobs if job.id != line.id]
    if warned := [job.id[:SHORT] for job in others if _status(consortium, job).startswith("WARNING")]:
        parts.append(f"WARNING in {', '.join(warned)}")
    return "; ".join(filter(None, parts))


def _status(consortium: Consortium, view: JobView) -> str:
    if stops := [each for each in view.mistakes if each.outcome == "stopped"]:
        return f"ERROR {stops[-1].kind}; {_progress(consortium, view)}"
    if view.passed_over:
        return "; ".join(filter(None, ("PASSED OVER by run --follow", str(view.script_end or ""))))
    if view.script_failure:
        return f"WARNING: {view.script_failure}"
    if view.script_end is not None:
        return f"WARNING: {view.status()}"
    if view.warnings:
        return f"WARNING on your table; {_progress(consortium, view)}"
    if view.mistakes:
        return f"WARNING on your script; {_progress(consortium, view)}"
    return _progress(consortium, view)


def _progress(consortium: Consortium, view: JobView) -> str:
    if family_of(view.kind) is Family.TRAINING and view.state is State.DONE:
        run = JobFolder.of(consortium.file.home, view.id).path / RUN_FOLDER
        if warning := JobHandle(consortium, view.id).disagreement():
            return f"WARNING: {warning.partition(';')[0]}"
        participation = JobHandle(consortium, view.id).participation()
        if participation is not None and participation.warnings:
            return f"WARNING: {participation.warnings[0]}"
        comparison = read_comparison(run)
        if comparison is not None and comparison.is_global_worse:
            return f"WARNING: {GLOBAL_IS_WORSE}"
        if figure := own_figure(consortium.file.home, view):
            return "; ".join(filter(None, (view.status(), f"{figure} here")))
    if not view.waits_for_you:
        return view.status()
    return "WAITS FOR YOU: the check failed" if view.check_failed else "WAITS FOR YOU"


def _peer_warnings(consortium: Consortium) -> list[str]:
    """Return what may hold up jobs: faults of this member's *peer* (its `p2pfl serve`), and members out of reach."""
    peer = consortium.peer
    file = consortium.file  # this member's copy of the shared record of jobs
    folder = quoted(file.home.path)
    lines = []
    if file.charter.member(file.me) is None:
        return [f"{file.me} is no longer a member: version {file.charter.version} is in force without it"]
    if file.is_restored:  # from a backup
        lines.append(f"this folder seems restored, so it signs and runs no job; see p2pfl ledger {folder} --confirm")
    if not peer.is_serving:
        return [*lines, f"this member's peer is not up, so this may be out of date; run: p2pfl serve {folder}"]
    connected = {file.me, *peer.linked, *peer.without_jobs}  # The last are connected, but cannot take part in jobs.
    if away := sorted(set(consortium.members) - connected):
        how = "" if file.charter.forwarding else " directly"
        lines.append(f"not connected{how} now: {', '.join(away)}")
        contacts = consortium.contacts
        lines += [f"  the contact of {name}: {in_quotes(contacts[name])}" for name in away if name in contacts]
    if warning := peer.removal_warning():
        lines.append(warning)
    if peer.without_jobs:
        lines.append(f"without jobs, because they run `p2pfl peer` or an older release: {', '.join(peer.without_jobs)}")
    return lines


def describe_job(job: JobHandle, *, with_terms: bool = True) -> list[str]:
    """Return all about one job: what it does, each member's answer, and its result."""
    view = job.view()
    lines = heading(job.consortium, view)
    if with_terms:
        try:
            lines += terms_lines(job)
        except P2pflError as error:
            lines.append(f"what it does cannot be shown: {error}")
    status = view.status()
    lines.append(f"state: {view.state}; {status}" if status else f"state: {view.state}")
    lines += [f"transfer: {transfer}" for transfer in view.transfers]
    receiving = view.receiving(job.consortium.name)
    stages = []
    contacts = job.consortium.contacts
    for name in view.invited:
        contact = f"; contact: {in_quotes(contacts[name])}" if name in contacts else ""
        stage = "is still receiving its files" if name in receiving else _member_stage(view, name)
        stages.append((f"  {name}", f"{stage}{contact}"))
    lines += table_lines(stages)
    lines += _member_lines(view)
    lines += view.upgrade_notes
    if silent := view.silent(job.consortium.name):
        lines.append(
            f"if no answer comes, ask {', '.join(silent)}: a member whose data fails the job's check cannot approve, "
            f"and only it sees why; {view.proposer} can then propose the job with other settings"
        )
    problems = {"passed over by run --follow": view.passed_over, "problem here": view.problem}
    lines += [f"{label}: {problem}" for label, problem in problems.items() if problem]
    if view.result is not None and JobFolder.of(job.consortium.file.home, job.id).is_cleaned:
        lines += [f"result: {view.result}; it was cleaned, and is no longer here", *_model_lines(job)]
    elif view.result is not None:
        lines += [f"result: {view.result}", *_result_or_why_not(job)]
    elif view.datasets:
        lines.append(datasets_text(view.datasets))
    if view.result is None:
        if advice := holder_advice(job.consortium.file, job.consortium.file.find(job.id)):
            lines.append(f"the result is not here{advice}")
        lines += _participation_lines(job)
        if different := job.reported_models().warning:
            lines.append(f"WARNING: {different}")
        run = JobFolder.of(job.consortium.file.home, job.id).path / RUN_FOLDER
        lines += [f"WARNING: {warning}" for warning in read_warnings(run)]
    lines += [_MISTAKE_LINES[each.outcome].format(line=each.line, kind=each.kind) for each in view.mistakes]
    lines += [*_script_lines(view), *_offer_to_tell(job, view)]
    if view.state.is_open:
        lines += _peer_warnings(job.consortium)
    lines += _series_lines(job)
    if step := _next_step(job, view):
        lines.append(f"next: {step}")
    return _warnings_first(view, lines)


def _script_lines(view: JobView) -> list[str]:
    if view.script is None:
        return []
    lines = [f"your script's output folder: {view.script.output}"]
    if view.script_failure:
        lines.append(f"WARNING: {view.script_failure}; the log of p2pfl run --follow says why")
    elif view.script.is_running and not view.state.is_open:
        lines.append("your script still runs, and later jobs wait for it; if it hangs, restart p2pfl run --follow")
    return lines


def _offer_to_tell(job: JobHandle, view: JobView) -> list[str]:
    with suppress(P2pflError):
        if view.script_end is not None and is_told_of(job.terms().charter):
            which = f"{quoted(job.consortium.file.home.path)} {view.id[:SHORT]}"
            return [f'the others do not learn why your script has ended, unless you run: p2pfl tell {which} "WHY"']
    return []


def _series_lines(job: JobHandle) -> list[str]:
    return ["its series:", *series_table(job.series_results())] if len(job.series()) > 1 else []


def _warnings_first(view: JobView, lines: list[str]) -> list[str]:
    """Return the warnings on this member's table, and then the lines that do not repeat one."""
    repeats = {f"{mark}: {warning}" for warning in view.warnings for mark in ("warning", "WARNING")}
    return [*(f"WARNING: {warning}" for warning in view.warnings), *(line for line in lines if line not in repeats)]


def _next_step(job: JobHandle, view: JobView) -> str | None:
    """Return what this member can do about a job now, if anything."""
    own_name = job.consortium.name
    folder = quoted(job.consortium.file.home.path)
    short_id = view.id[:SHORT]
    if view.check_failed:
        return (
            f"mend that and run p2pfl approve {folder} {short_id}; the others see only that you have not "
            f'answered, so if the job must change: p2pfl refuse {folder} {short_id} --reason "WHAT TO CHANGE"'
        )
    if view.waits_for_you or view.passed_over:
        return answer_step(job.consortium.file, view.id)
    if view.state is State.SIGNING:
        ahead = f"wait, or see what holds it up: p2pfl jobs {folder} {view.queued_behind[:SHORT]}"
        return blocking_jobs(job.consortium.file).get(view.id, ahead if view.queued_behind else None)
    if view.script_failure:
        return f"let your script save the final model: {script_step(str(job.consortium.file.home.path), short_id)}"
    if needs_start_by_hand(job.consortium.file.home, view):
        return script_step(str(job.consortium.file.home.path), short_id)
    if view.script_end is not None:
        return "wait, since p2pfl run --follow starts the script again; its log says why that has ended"
    has_enough_approvals = len(view.approved) >= view.min_members
    if view.state is State.WAITING and view.proposer == own_name and has_enough_approvals and len(job.series()) == 1:
        return f"wait, or go on without those who are silent: p2pfl start {folder} {short_id}"
    if not (command := command_to_go_on(job.consortium.file, view)):
        return None
    if "--unfinished" in command:
        run = JobFolder.of(job.consortium.file.home, job.id).path / RUN_FOLDER
        command += f"; or p2pfl export {folder} model.safetensors --job {short_id} --unfinished{export_option(run)}"
    return command if view.state is State.REFUSED else f"once that is mended, {command}"


def result_lines(job: JobHandle) -> list[str]:
    """Return the result of a job that is done, and from which data it is.

    Raises:
        P2pflError: the job has no result here, or its files are gone.
    """
    finished = job.finished()
    dataset = finished.dataset
    lines = [*_participation_lines(job), *_check_lines(job), *_model_lines(job), *job.implementation.describe(finished)]
    if (comparing := job.comparison_state()) is not None:
        *figures, next_step = lines
        lines = [*figures, *comparing.lines(), next_step]
    if (datasets := datasets_text(finished.datasets)) not in lines:  # a study's answer names them itself
        lines = [datasets, *lines]
    warnings = [f"WARNING: {warning}" for warning in warnings_on_starts(finished.folder, dataset)]
    warnings += _unchecked_lines(job, finished)
    return _warnings_first(job.view(), [*warnings, *lines, *notes_on_change(finished.folder, dataset)])


def _unchecked_lines(job: JobHandle, finished: OwnJob[Any]) -> list[str]:
    """Name the members whose tables nobody has checked against a DP job's terms. This follows from the ledger alone."""
    kind = job.implementation
    approvals = job.consortium.file.find(job.id).firsts(Approve)
    names = [name for name in finished.datasets if approvals[name].policy is not None]
    if not names or not kind.cost(finished.charter) or not kind.scope(finished).columns:
        return []
    return [
        f"note: a policy approved for {', '.join(names)}, and under DP it refuses no table with other units or codes; "
        f"before you rely on this result, ask whether p2pfl jobs FOLDER {job.id[:SHORT]} has a WARNING there"
    ]


def _check_scope(job: JobHandle) -> CheckScope | None:
    """Return None unless this member has the result of a training."""
    folder = JobFolder.of(job.consortium.file.home, job.id)
    run = folder.path / RUN_FOLDER
    if family_of(job.kind) is not Family.TRAINING or job.state is not State.DONE or not (run / MODEL_FILE).exists():
        return None
    return scope_of(run, is_evaluation=folder.is_evaluation())


def _check_lines(job: JobHandle) -> list[str]:
    scope = _check_scope(job)
    return [] if scope is None else [scope.line]


def _model_lines(job: JobHandle) -> list[str]:
    warning = job.model_warning()
    return [f"WARNING: {warning}"] if warning else []


def _participation_lines(job: JobHandle) -> list[str]:
    if (participation := job.participation()) is None:
        return []
    return [*participation.lines(), *(f"WARNING: {warning}" for warning in participation.warnings)]


def _result_or_why_not(job: JobHandle) -> list[str]:
    try:
        return result_lines(job)
    except P2pflError as error:
        return [datasets_text(job.view().datasets), f"the result cannot be shown: {error}"]


def _member_stage(view: JobView, name: str) -> str:
    """Return how far an invited member has got with a job. The latest stage that it has reached counts.

    From the latest to the earliest: it refused; it ended; its approval lapsed; it is among the `members` with whom the
    job was started; it approved; it has not answered.
    """
    if name in view.refused:
        verb = "withdrew it" if name == view.proposer and view.state is State.WITHDRAWN else "refused"
        return f"{verb}: {in_quotes(view.refused[name])}" if view.refused[name] else verb
    cause = view.causes.get(name)  # why the job has no result at that member
    if name in view.ended:
        outcome = view.ended[name]
        # Leaving the job, or a change of the consortium's charter, is no failure of the member.
        names_failure = cause not in (None, Cause.LEFT, Cause.CHARTER)
        return f"{outcome} (cause: {cause})" if names_failure else outcome
    if cause in (Cause.EXPIRED, Cause.CLOCK):
        return "approved, and that has lapsed"
    if name in view.ended_scripts:
        return "its script has ended, and has not come back"
    if name in view.members:
        return "has not signed" if view.state is State.SIGNING and name in view.waits_for else "has signed"
    if name in view.approved:
        has_started = bool(view.members)
        return "approved too late" if has_started else "approved"
    if view.state is not State.WAITING:
        return "did not answer"
    return "has received it, and not answered" if name in view.received else "has not received it yet"


def job_json(job: JobHandle) -> dict[str, Any]:
    """Return one job for programs, with its summary, its verdict and its terms if this member has them."""
    values = job.view().to_json() | {"summary": None, "judgment": None, "terms": None, "shared_metrics": None}
    participation = job.participation()
    values["participation"] = None if participation is None else participation.to_json()
    values["comparison"] = comparison_json(job)
    baseline = read_baseline(JobFolder.of(job.consortium.file.home, job.id).path / RUN_FOLDER)
    values["gain"] = None if baseline is None or baseline.gain is None else baseline.gain.to_json()
    scope = _check_scope(job)
    values["held_out_check"] = None if scope is None else scope.to_json()
    values["series"] = series_json(job)
    values["model_warning"] = job.model_warning()
    try:
        terms = job.terms().charter.model_dump(mode="json", exclude_none=True)
        values["shared_metrics"] = job.shared_metrics()
        return values | {"summary": job.summary()._asdict(), "judgment": job.judgment().to_json(), "terms": terms}
    except P2pflError as error:
        return values | {"problem": values["problem"] or str(error)}


def comparison_json(job: JobHandle) -> dict[str, Any] | None:
    """Return a job's comparison with training alone for programs, or why there is none."""
    comparing = job.comparison_state()
    return None if comparing is None else comparing.to_json()


def change_json(change: Change) -> dict[str, Any]:
    """Return the draft of a change of the charter for programs."""
    about = {"id": change.id, "kind": "change", "state": change.state, "version": change.charter.version}
    return about | {"proposers": change.proposers, "members": sorted(change.members), "waits_for": change.waits_for}
