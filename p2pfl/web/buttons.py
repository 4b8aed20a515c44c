"""Handles the buttons of the web page that propose, approve, refuse, withdraw or start a job, and its downloads.

Each button signs in the member's name, so each first checks the role of the person who is logged in: proposer or
approver. A `Visit` is one request, with that person and the fields of the form.

A proposal takes two requests, so that nobody signs what they have not seen:

1. The first drafts the job and checks the member's table against it. Just before the signature, `_verify_read` raises
   `Unread`, and the page shows what the job would reveal and what the check has found.
2. The person confirms, which sends the same form again with a hash of what was shown. Now `_verify_read` passes.

An approval takes two requests only if the check has warnings that the form has not shown, as those about a table.
So does any button on a page that has missed news of its job (`news.py`).
"""

import hashlib
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from threading import Lock
from typing import Any

from starlette.responses import Response

from p2pfl.core.errors import InvalidConfig, P2pflError
from p2pfl.node.consortium.client import JobHandle
from p2pfl.node.consortium.dialects import unconfirmed_dialects
from p2pfl.node.consortium.followed_commands import allow, allow_for_draft, command_of, followed_command, to_confirm
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.jobs.kind import Checked, OwnJob
from p2pfl.web import content, mere_proposer, proposing
from p2pfl.web.downloads import Export, download
from p2pfl.web.families import page_of
from p2pfl.web.fields import values_of
from p2pfl.web.job_screen import approved_dataset, job_screen, offered_file
from p2pfl.web.model_origin import with_origin
from p2pfl.web.news import unseen_entries
from p2pfl.web.terms import Sheet, sheet_of
from p2pfl.web.verdict import PlainVerdict
from p2pfl.web.visit import NotAllowed, Visit

MAX_SENT = 1000
"""How many sent forms are remembered."""
MAX_CHECKS = 3
"""How many checks of one person may run or wait. Each holds a thread, and other people need those too."""

Arguments = Callable[[Visit], dict[str, Any]]
"""Reads a filled form into the arguments of `p2pfl.Consortium.propose`."""


@dataclass
class Unread(Exception):
    """Stops a proposal or an approval, because a person has to read this before the job is signed.

    Attributes:
        verdict: what the job does, and what it can show.
        sheet: the terms that are to be signed.
        checked: what the check of the table found.
        code: a hash of all that. The next form sends it back as its field `read`.
        command: what `p2pfl run --follow` will start for the job; empty if nothing.
        told: the lines that were printed while the job was drafted.
    """

    verdict: PlainVerdict
    sheet: Sheet
    checked: Checked
    code: str
    command: str = ""
    told: list[str] = field(default_factory=list)


class Buttons:
    """The handlers for approvals and proposals, with the state that all requests share."""

    def __init__(self) -> None:
        self._check_lock = Lock()
        """One check of data or export at a time: each may need much memory, and torch has one seed for all threads."""
        self._open_checks: Counter[str] = Counter()
        """How many checks run or wait, by the person's name."""
        self._open_checks_lock = Lock()
        self._job_of_form: dict[str, str] = {}
        """The job that each form has proposed, by the form's random id. So a double click proposes one job."""

    @contextmanager
    def _turn_to_check(self, visit: Visit) -> Iterator[None]:
        """Wait until no other check of data runs. Refuse if this person has too many waiting already."""
        name = visit.admission.person.name
        try:
            with self._open_checks_lock:
                self._open_checks[name] += 1
                if self._open_checks[name] > MAX_CHECKS:
                    raise InvalidConfig("Your earlier checks are still running; try again when they have ended")
            with self._check_lock:
                yield
        finally:
            with self._open_checks_lock:
                self._open_checks[name] -= 1

    def download(self, visit: Visit) -> Response:
        """Give one of the files that a job's screen offers."""
        job = visit.job()
        name = visit.request.path_params["name"]
        source = offered_file(visit, job, name)
        if not isinstance(source, Export):
            return download(name, source)
        with self._turn_to_check(visit):
            return source.response(job)

    def answer(self, visit: Visit) -> Response:
        """Approve, refuse, withdraw or start a job, or send a line to its members."""
        if proposing.asks_for_form(visit):
            return job_screen(visit)
        job = visit.job()
        _verify_role(visit)
        if news := unseen_entries(visit, job):
            return job_screen(visit, 409, news=news)
        try:
            self._decide(visit, job)
        except Unread as unread:
            return job_screen(visit, 202, unread=unread)
        except NotAllowed:
            raise
        except P2pflError as error:
            return job_screen(visit, 400, error=error)
        return visit.go(f"jobs/{job.id}")

    def _decide(self, visit: Visit, job: JobHandle) -> None:
        reason = visit.get("reason").strip()
        match visit.get("do"):
            case "approve":
                self._approve(visit, job)
            case "approve-series":
                listed = [each for each in job.series() if each.id in visit.filled.get("listed", ())]
                with self._turn_to_check(visit):
                    job.approve(
                        approved_dataset(visit, job) or None,
                        series=listed,
                        confirm=partial(_confirm_approval, visit, listed),
                    )
            case "confirm":
                _allow_if_shown(visit, to_confirm(job), command_of(job))
            case "refuse-series":
                job.refuse(reason, series=True)
            case "refuse":
                job.refuse(reason)
            case "withdraw":
                job.withdraw(reason)
            case "start":
                job.start()
            case "tell":
                job.tell(visit.get("line"))

    def _approve(self, visit: Visit, job: JobHandle) -> None:
        dataset = approved_dataset(visit, job)
        fields = page_of(job.kind).option_fields(visit.consortium, content.terms_of(job), dataset) if dataset else ()
        options = values_of(fields, visit.filled).get("options", {})
        with self._turn_to_check(visit):
            has_approved = visit.consortium.name in job.approved
            if has_approved and not job.waits_for_you:  # Nothing is left to sign.
                _verify_same_approval(visit, job, dataset, options)
                return
            job.approve(dataset or None, options=options, confirm=partial(_confirm_approval, visit, [job]))

    def propose(self, form: Callable[..., Response], arguments: Arguments, visit: Visit) -> Response:
        """Show what a filled form would propose; once that has been read, propose it.

        Args:
            form: renders the form again, with an HTTP status and an `error` or what is `unread`.
            arguments: reads the form.
            visit: the request.
        """
        visit.verify_proposer()
        if proposing.asks_for_form(visit):
            return form(visit)
        told: list[str] = []
        try:
            with self._turn_to_check(visit):
                job_id = self._proposed_once(visit, arguments, told)
        except Unread as unread:
            unread.told = told
            return form(visit, 202, unread=unread)
        except NotAllowed as error:
            return form(visit, 403, error=error)
        except P2pflError as error:
            return form(visit, 400, error=error)
        return visit.go(f"jobs/{job_id}")

    def _proposed_once(self, visit: Visit, arguments: Arguments, told: list[str]) -> str:
        """Return the id of the job that this form proposes, or has proposed."""
        form_id = visit.get("once")[:64]  # a hidden field, drawn at random when the form was rendered
        if form_id in self._job_of_form:
            return self._job_of_form[form_id]
        proposal = arguments(visit)
        propose = partial(visit.consortium.propose, tell=told.append, confirm=partial(_confirm_proposal, visit))
        if visit.person().may_approve:
            job = propose(**proposal)
        else:  # A person who is no approver may propose only harmless jobs, and may not see errors that quote data.
            mere_proposer.verify_request(proposal)
            with mere_proposer.hidden_errors():
                job = propose(**proposal)
        if form_id:
            self._job_of_form[form_id] = job.id
        if len(self._job_of_form) > MAX_SENT:
            oldest = next(iter(self._job_of_form))
            del self._job_of_form[oldest]
        return job.id


def sign_out(visit: Visit) -> Response:
    """End this browser's session."""
    if visit.admission.sign_out is not None:
        visit.admission.sign_out()
    return visit.go("")


def _verify_role(visit: Visit) -> None:
    """Raise `NotAllowed` unless the person may press this button of a job's page. An approver may stop every job."""
    action = visit.get("do")
    if action == "start" or (action == "withdraw" and not visit.person().may_approve):
        visit.verify_proposer()
    else:
        visit.verify_approver()


def _verify_same_approval(visit: Visit, job: JobHandle, dataset: str, options: dict[str, Any]) -> None:
    """Raise if this member has approved the job already, but with other choices than those in this form.

    A double click has the same choices, and passes. If a colleague was quicker, the person learns that theirs are lost.
    """
    kept_options = JobFolder.of(visit.consortium.file.home, job.id).options
    if (dataset, options) != (job.dataset(), kept_options):
        raise InvalidConfig(
            "This job has been approved meanwhile, with another dataset or other settings; yours were not used"
        )


def _allow_if_shown(visit: Visit, jobs: list[JobHandle], command: str) -> None:
    """Allow the command unless it has changed since the form was shown. The job's page then asks again."""
    if visit.get("command") == command:
        allow(jobs, command)


# These two run just before the signature. They ask for the role again, since the check may have taken minutes.


def _confirm_approval(visit: Visit, listed: list[JobHandle], job: OwnJob[Any], checked: Checked) -> None:
    visit.verify_approver()
    if set(checked.warnings).difference(visit.filled.get("warned", ())) or unconfirmed_dialects(job):
        _verify_read(visit, job, checked)
    _allow_if_shown(visit, listed, followed_command(job.home, job.charter, job.dataset.name))


def _confirm_proposal(visit: Visit, job: OwnJob[Any], checked: Checked) -> None:
    visit.verify_proposer()
    if not visit.person().may_approve:
        checked = mere_proposer.without_rows(job, checked)
        mere_proposer.verify_job(job, checked)
    proposing.verify_own_rows(job, checked)
    _verify_read(visit, job, checked)
    command = followed_command(job.home, job.charter, job.dataset.name)
    if visit.person().may_approve and visit.get("command") == command:
        allow_for_draft(job, command)


def _verify_read(visit: Visit, job: OwnJob[Any], checked: Checked) -> None:
    """Raise `Unread` unless the form says that this very verdict, these terms and these warnings have been read."""
    verdict = with_origin(page_of(job.kind).plain_verdict(job), visit.consortium.file, job)
    sheet = sheet_of(visit.consortium.file, job, job.dataset.name)
    code = hashlib.sha256(ascii((verdict, sheet.signed(), checked.warnings, job.dataset.name)).encode()).hexdigest()
    if visit.get("read") != code or visit.get("do") == "show":  # The button of the other language signs nothing.
        raise Unread(verdict, sheet, checked, code, followed_command(job.home, job.charter, job.dataset.name))
