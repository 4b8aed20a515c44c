"""The overview, and the lists of jobs and of the ledger's entries. `app.py` has their addresses."""

from dataclasses import replace
from functools import cache, partial
from typing import Any

from starlette.responses import Response

from p2pfl.core.charter import BaseCharter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ledger import Entry
from p2pfl.crypto.charter.comparison_code import comparison_code
from p2pfl.crypto.charter.differences import compare
from p2pfl.node.consortium.audit_file import ledger_text
from p2pfl.node.consortium.views import JobView, first_job_views, listed_jobs
from p2pfl.node.monitoring.paths import present_paths
from p2pfl.web import content, forms, outcomes
from p2pfl.web.downloads import download
from p2pfl.web.language import translate
from p2pfl.web.rendering import entry_text
from p2pfl.web.terms import shown_title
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
    return visit.show("inbox", is_live=True, changed_settings=_changed_settings)


def _changed_settings(present: BaseCharter, draft: BaseCharter) -> list[str]:
    """Return a line for each setting in which a draft differs, apart from its version and its members."""
    difference = compare(present, draft)
    left_out = ("version", "continues", "invited", "members")
    terms = tuple(each for each in difference.terms if each.key.partition(".")[0] not in left_out)
    return list(replace(difference, terms=terms, signatures=()).lines())


def jobs(visit: Visit) -> Response:
    """List the jobs that have all words of the search."""
    words = _searched_words(visit)
    matches = [view for view in visit.consortium.views() if _has_all(words, view.id, _searched_text(visit, view))]
    return visit.show("jobs", **visit.paged(listed_jobs(visit.consortium.file, matches)))


def _searched_words(visit: Visit) -> list[str]:
    return visit.get("q")[:MAX_SEARCH].casefold().split()


def _has_all(words: list[str], job_id: str, text: str) -> bool:
    """Return whether each word is in the text, or begins the id. Short words occur inside an id by chance."""
    text = text.casefold()
    return all(word in text or job_id.startswith(word) for word in words)


def _searched_text(visit: Visit, view: JobView) -> str:
    names = [view.kind, view.state.value, content.state_of(view, visit.consortium.name).text]
    if view.kind in forms.FORMS:
        names.append(forms.FORMS[view.kind].name)
    translated = [translate(visit.language, name) for name in names[1:]]
    title = shown_title(visit.language, visit.consortium.file, view.id)
    return " ".join(
        [view.title, title, view.note, view.proposer, *names, *translated, content.day_of(view.proposed_at)]
    )


def ledger(visit: Visit) -> Response:
    """List the ledger's entries that have all words of the search, the newest first."""
    file = visit.consortium.file
    people = file.people()

    title_of = cache(partial(shown_title, visit.language, file))

    def text_of(entry: Entry) -> str:
        said = entry_text(visit.language, file.ledger, entry, people)
        return " ".join([entry.author, title_of(entry.job), said, content.day_of(entry.body.at)])

    entries = file.ledger.entries[::-1]
    if words := _searched_words(visit):
        entries = [entry for entry in entries if _has_all(words, entry.job, text_of(entry))]
    code = comparison_code(file.charter)
    return visit.show("ledger", code=code, people=people, title_of=title_of, **visit.paged(entries))


def ledger_file(visit: Visit) -> Response:
    """Give the file for an auditor."""
    consortium = visit.consortium
    return download(f"{consortium.name}.ledger", partial(ledger_text, consortium.file, consortium.signer))


def no_such_page(_: Visit) -> Response:
    """Answer an address that leads nowhere."""
    raise InvalidConfig(NO_SUCH_PAGE)
