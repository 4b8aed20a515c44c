"""The overview, and the lists of jobs and of the ledger's entries. `app.py` has their addresses."""

from functools import partial
from typing import Any

from starlette.responses import Response

from p2pfl.core.errors import InvalidConfig
from p2pfl.crypto.charter.comparison_code import comparison_code
from p2pfl.node.consortium.audit_file import ledger_text
from p2pfl.node.consortium.views import JobView, first_job_views, listed_jobs
from p2pfl.node.monitoring.paths import present_paths
from p2pfl.web import content, forms, outcomes
from p2pfl.web.language import translate
from p2pfl.web.rendering import download
from p2pfl.web.visit import NO_SUCH_PAGE, Visit

MAX_SEARCH = 200
"""The most characters of a search."""
LATEST_JOBS = 8
"""How many jobs the overview lists."""


def overview(visit: Visit) -> Response:
    """Show the members, the running jobs and the datasets."""
    consortium = visit.consortium
    views = first_job_views(consortium.file, ended=LATEST_JOBS)
    running = [(view, outcomes.progress_of(consortium, view.id)) for view in views if view.step]
    for _, progress in running:
        del progress.plots[1:]  # The job's page has the other metrics.
    budgets = [*content.datasets(consortium)]
    latest = listed_jobs(consortium.file, views)[:LATEST_JOBS]
    network: dict[str, Any] = {"peer": consortium.peer, "paths": present_paths(consortium.file.home)}
    return visit.show("overview", is_live=True, latest=latest, running=running, budgets=budgets, **network)


def inbox(visit: Visit) -> Response:
    """List what waits for this member."""
    changes = [change for change in visit.consortium.changes() if change.state == "open"]
    return visit.show("inbox", is_live=True, changes=changes)


def jobs(visit: Visit) -> Response:
    """List the jobs that have all words of the search. It is not live, because a reload would empty that field."""
    words = visit.get("q")[:MAX_SEARCH].casefold().split()
    matches = []
    for view in visit.consortium.views():
        text = _searched_text(view, visit.language)
        if all(word in text for word in words):
            matches.append(view)
    return visit.show("jobs", **visit.paged(listed_jobs(visit.consortium.file, matches)))


def _searched_text(view: JobView, language: str) -> str:
    kind = translate(language, forms.FORMS[view.kind].name) if view.kind in forms.FORMS else ""
    state = translate(language, view.state.value)
    parts = [view.id[:8], view.title, view.note, view.proposer, view.kind, kind, view.state.value, state]
    return " ".join([*parts, content.day_of(view.proposed_at)]).casefold()


def ledger(visit: Visit) -> Response:
    """List the ledger's entries, the newest first."""
    file = visit.consortium.file
    entries = visit.paged(file.ledger.entries[::-1])
    return visit.show("ledger", code=comparison_code(file.charter), people=file.people(), **entries)


def ledger_file(visit: Visit) -> Response:
    """Give the file for an auditor."""
    consortium = visit.consortium
    return download(f"{consortium.name}.ledger", partial(ledger_text, consortium.file, consortium.signer))


def no_such_page(_: Visit) -> Response:
    """Answer an address that leads nowhere."""
    raise InvalidConfig(NO_SUCH_PAGE)
