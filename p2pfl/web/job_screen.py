"""The web page of one job: what it can reveal (its *verdict*), its approvals, its progress or result, and its log.

`job_screen` collects the values for `templates/job.html`. They come from the *ledger*, the signed entries that all
members share, and from the job's *terms*, the proposal's settings and files, which may not have arrived yet.
"""

import time
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from starlette.responses import Response

from p2pfl.core.errors import InvalidConfig, P2pflError
from p2pfl.core.ledger import Approve, End, Sign
from p2pfl.core.script_pack import SCRIPT_FILE
from p2pfl.core.terms.series import parameters_text
from p2pfl.gossip.consortium.ledger import JobEntries
from p2pfl.gossip.consortium.participants import proposal_of
from p2pfl.gossip.consortium.results import agreeing_members
from p2pfl.gossip.consortium.status import State
from p2pfl.node.consortium.approval_check import ledger_warnings
from p2pfl.node.consortium.budget_report import total_with
from p2pfl.node.consortium.budgets import verify_budget_covers
from p2pfl.node.consortium.client import JobHandle
from p2pfl.node.consortium.followed_commands import followed_command, is_followed, to_confirm
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.job_objects import with_own_part
from p2pfl.node.consortium.other_copies import follower_warnings
from p2pfl.node.consortium.retry_command import command_to_go_on
from p2pfl.node.consortium.script_news import is_told_of
from p2pfl.node.consortium.series import approval_facts, metric_columns, unanswered
from p2pfl.node.consortium.views import JobView
from p2pfl.node.jobs.carried_script import script_of
from p2pfl.node.jobs.kind import Fact, Family, Job, family_of, kind_named
from p2pfl.web import content, outcomes
from p2pfl.web.approval import earlier_options
from p2pfl.web.families import page_of
from p2pfl.web.fields import Field
from p2pfl.web.graph import Graph, graph_of
from p2pfl.web.model_origin import with_origin
from p2pfl.web.script_card import ARCHIVE, ScriptCard, archive_of, script_card
from p2pfl.web.terms import Sheet, sheet_of
from p2pfl.web.verdict import PlainVerdict
from p2pfl.web.visit import NO_SUCH_PAGE, Visit

MAX_LOG = 500
"""The most lines of a job's log that are shown, the newest ones."""


@dataclass
class Details:
    """What the screen shows beyond the ledger. If reading one attribute fails, those after it stay empty.

    Attributes:
        verdict: what the job can reveal; None if its settings are not here.
        sheet: its terms, and how they differ from those of a job that it repeats or continues.
        can_repeat: whether this member's role in the job lets it propose the job again.
        can_continue: whether this member has a result from which another job can train on.
        continued: the id of the job that this one continues, if the ledger here has it.
        graph: who gossips with whom; None if the job has no graph.
        proposed: the proposal's files that people can read, by name.
        code: the lines of the proposer's code, by the file's name; None for a file that is too long.
        awaits_files: whether a file of the proposal is still to come, so that the page may lack some of its code.
        carried: the script that the job carries, if any.
        helps_to_score: whether the job has trained a vertical model, and this member's peer still answers the label
            holder, which scores people with that model.
        outcome: the job's result, or its progress.
        fields, columns: the form of an approval, and the columns of the chosen dataset.
        early_warnings: the warnings of the approval that are known before the data is checked.
        presences: how each member stands in the running job, as far as this member sees.
        listed, series_facts: the ids that an approval of the series covers, and what it adds to the verdict.
        total: what the chosen dataset will have spent with the listed trainings, or this one; empty without DP.
        beyond_budget: why the chosen dataset's privacy budget does not cover the job; empty if it does.
        is_series_beyond_budget: whether it does not cover all listed jobs together.
        command: what `p2pfl run --follow` starts once the job is approved; empty if nothing.
        is_followed: whether that is up.
        needs_confirmation: whether the job is approved, and the command still needs a person's word.
        takes_line: whether this member can send a line to the job's members.
        fault: the error that has stopped the reading; empty if there was none.
    """

    verdict: PlainVerdict | None = None
    sheet: Sheet | None = None
    can_repeat: bool = False
    can_continue: bool = False
    continued: str = ""
    graph: Graph | None = None
    proposed: dict[str, Path] = field(default_factory=dict)
    code: dict[str, list[str] | None] = field(default_factory=dict)
    awaits_files: bool = False
    carried: ScriptCard | None = None
    helps_to_score: bool = False
    outcome: outcomes.Outcome | None = None
    fields: tuple[Field, ...] = ()
    columns: tuple[str, ...] = ()
    early_warnings: tuple[str, ...] = ()
    presences: dict[str, content.Badge] = field(default_factory=dict)
    listed: list[str] = field(default_factory=list)
    series_facts: list[Fact] = field(default_factory=list)
    total: str = ""
    beyond_budget: str = ""
    is_series_beyond_budget: bool = False
    command: str = ""
    is_followed: bool = False
    needs_confirmation: bool = False
    takes_line: bool = False
    fault: str = ""


def job_screen(visit: Visit, status: int = 200, **more: Any) -> Response:
    """Show a job. After a button, `more` may have its `error`, the `unread` warnings, or the missed `news`."""
    job = visit.job()
    file = visit.consortium.file
    entries = file.find(job.id)
    seen = len(entries.entries)  # First, so that it counts nothing that the page lacks.
    view = job.view()
    dataset = approved_dataset(visit, job)
    # Before the code is read, since a file can arrive while the page is made.
    details = Details(awaits_files=bool(JobFolder.of(file.home, job.id).missing(proposal_of(entries))))
    try:
        _read_details(details, visit, job, dataset)
    except P2pflError as error:
        details.fault = str(error)
    series = job.series_results() if entries.series else []
    values = {
        "job": view,
        "seen": seen,
        "news": [],
        "series": [(row, parameters_text(row.parameters)) for row in series],
        "series_metrics": metric_columns(series),
        "dataset": dataset,
        "going_on": command_to_go_on(file, view),
        "has_approved": entries.first(Approve, file.me) is not None,
        "signers": _signer_count(entries, view),
        "agreeing": len(agreeing_members(entries, view.members, file.me)),
        "seconds": _duration(entries, view, file.me),
        "log": _log(entries, JobFolder.of(file.home, job.id), with_own=visit.person().may_approve),
        "people": file.people(),
        "participation": job.participation(),
    }
    # An update would take an error away, or change what a person is about to sign.
    has_form = view.waits_for_you and details.verdict is not None and not details.awaits_files
    can_change = _can_change(visit, view) or any(row.state.is_open for row in series)
    is_live = status == 200 and not has_form and (can_change or _is_comparing(details.outcome))
    return visit.show("job", status, is_live=is_live, has_form=has_form, **(vars(details) | values | more))


def _signer_count(entries: JobEntries, view: JobView) -> int:
    """Return how many of the job's members have signed the result that the page shows."""
    signers = {entry.author for entry, end in entries.of(End) if end.result == view.result}
    return len(signers.intersection(view.members))


def _duration(entries: JobEntries, view: JobView, me: str) -> int | None:
    """Return the seconds from the last signature to this member's end, or to now; None if the job has not run here."""
    signed = {entry.author: entry.body.at for entry, _ in entries.of(Sign)}
    now = int(time.time()) if view.state is State.RUNNING else None
    end = next((entry.body.at for entry, _ in entries.of(End) if entry.author == me), now)
    if end is None or me not in view.members or not signed.keys() >= set(view.members):
        return None
    # A signature after the end comes from a wrong clock.
    return end - max((signed[name] for name in view.members if signed[name] <= end), default=end)


def _log(entries: JobEntries, folder: JobFolder, *, with_own: bool) -> list[tuple[Any, Any]]:
    """Return the newest ledger entries as pairs (time, item), the oldest first. Own lines may quote data."""
    from_ledger = [(entry.body.at, entry) for entry in entries.entries]
    return sorted([*from_ledger, *(folder.log_lines() if with_own else ())], key=lambda pair: pair[0])[-MAX_LOG:]


def approved_dataset(visit: Visit, job: JobHandle) -> str:
    """Return the dataset of an approval: the chosen one, or else the job's own; empty if one must be chosen."""
    if visit.get("dataset"):
        return visit.get("dataset")
    try:
        return job.dataset()
    except InvalidConfig:
        return ""


def _read_details(details: Details, visit: Visit, job: JobHandle, dataset: str) -> None:
    """Fill `details` in place, so that the caller keeps what was read before an error."""
    view = job.view()
    terms = content.terms_of(job, dataset)
    page = page_of(terms.kind)
    me = visit.consortium.name
    details.verdict = with_origin(page.plain_verdict(terms), visit.consortium.file, terms)
    details.sheet = sheet_of(visit.consortium.file, terms, dataset)
    details.can_repeat = page.can_repeat(terms, me)
    details.proposed = content.proposed_files(terms)
    details.code = content.code_of(terms)
    if (terms.files / SCRIPT_FILE).exists():  # Until it is here, the page has no form.
        unread = "new" if view.waits_for_you else ""
        details.carried = script_card(visit.consortium.file, terms, "all" if visit.get("code") else unread)
    if terms.continues is not None and visit.consortium.file.ledger.job(terms.continues) is not None:
        details.continued = terms.continues
    if view.state.is_open or view.members:
        details.graph = graph_of(terms.charter, view, visit.consortium.peer, me)
    if view.state.is_open:
        home = visit.consortium.file.home
        given = view.datasets.get(me, dataset)
        details.command = followed_command(home, terms.charter, given)
        details.is_followed = is_followed(home, given)
        details.needs_confirmation = bool(to_confirm(job))
    if view.state is State.DONE and view.result is not None:
        details.helps_to_score = page.helps_to_score(terms, me) and me not in view.refused
        details.outcome = _outcome(visit, job, checks_data=True)
        details.can_continue = page.can_continue(terms)
    elif view.state is State.RUNNING:
        details.outcome = outcomes.progress_of(visit.consortium, job.id)
        details.takes_line = me in view.members and is_told_of(terms.charter)
        details.presences = content.presences(terms, view, me)
    elif view.waits_for_you and dataset:
        # If this member has to approve the job a second time, a fresh form starts with its earlier choices.
        if not visit.is_sent:
            visit.filled = {**earlier_options(terms), **visit.filled}
        details.fields = page.option_fields(visit.consortium, terms, dataset)
        if page.approver_chooses_columns:
            details.columns = content.columns_of(visit.consortium, dataset)
        file = visit.consortium.file
        if (entries := file.find(job.id)).series:
            details.listed = [each.id for each in unanswered(file, entries)]
            details.series_facts = approval_facts(terms, len(details.listed))
        details.beyond_budget = _budget_problem(visit, terms, dataset, 1)
        if len(details.listed) > 1:
            details.is_series_beyond_budget = bool(_budget_problem(visit, terms, dataset, len(details.listed)))
        if family_of(terms.kind) is Family.TRAINING:
            details.total = total_with(file, file.home.dataset(dataset), terms, len(details.listed) or 1)
            with suppress(P2pflError, OSError):  # The approval's own check says what is wrong with the files.
                own = with_own_part(file, terms, dataset, {})
                details.early_warnings = (*ledger_warnings(file, own), *page.early_warnings(own))
            details.early_warnings += (*follower_warnings(file, terms, dataset),)


def _budget_problem(visit: Visit, terms: Job[Any], dataset: str, jobs: int) -> str:
    """Return why an approval of so many such jobs would fail for the dataset's budget; empty if it would not."""
    file = visit.consortium.file
    given = file.home.dataset(dataset)
    try:
        verify_budget_covers(
            file, given, kind_named(terms.kind), terms.charter, is_proposer=terms.proposer == file.me, jobs=jobs
        )
    except InvalidConfig as error:
        return str(error)
    return ""


def _outcome(visit: Visit, job: JobHandle, *, checks_data: bool = False) -> outcomes.Outcome:
    read_result = partial(page_of(job.kind).result, person=visit.person())
    return outcomes.outcome_of(job, read_result, checks_data=checks_data)


def _can_change(visit: Visit, view: JobView) -> bool:
    """Return whether the job is open, or a member that is online has yet to sign its result."""
    still_running = {*view.members} - {*view.ended}
    is_ending = view.state is State.DONE and not still_running.isdisjoint(visit.consortium.peer.linked)
    return view.state.is_open or is_ending


def _is_comparing(outcome: outcomes.Outcome | None) -> bool:
    return outcome is not None and outcome.comparing is not None and outcome.comparing.state == "running"


def offered_file(visit: Visit, job: JobHandle, name: str) -> outcomes.Download:
    """Return one of the files of a job's screen. Raise `InvalidConfig` if it has none of this name."""
    proposed = content.proposed_files(content.terms_of(job))
    if name in proposed:
        return proposed[name]
    if name == ARCHIVE and (script := script_of(content.terms_of(job))) is not None:
        return partial(archive_of, script)
    # The error about a missing result has the job's problem, which may quote data.
    files = {} if job.view().result is None else _outcome(visit, job).files
    if name not in files:
        raise InvalidConfig(NO_SUCH_PAGE)
    return files[name]
