"""`Visit`: one HTTP request to a member's web page, with what its handler needs to answer it.

A request first passes the *guard* (`guard.py`), which authenticates the person. It then goes to a *screen*, which shows
a page, or to a *button*, which acts on a submitted form. Both kinds of handler get a `Visit`.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache, partial
from typing import Any
from urllib.parse import quote, urlencode

from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from p2pfl.core.errors import InvalidConfig, LocalError
from p2pfl.core.page_roles import Person
from p2pfl.node.consortium.client import Consortium, JobHandle
from p2pfl.node.consortium.own_figure import own_figure
from p2pfl.node.consortium.views import listed_jobs, open_job_views
from p2pfl.web import content
from p2pfl.web.fields import Filled
from p2pfl.web.guard import Admission
from p2pfl.web.rendering import render
from p2pfl.web.terms import shown_title

REFRESH_SECONDS = 4
PER_PAGE = 100
KEPT_KEYS = ("dataset", "page", "paused", "q")
"""The parameters of a URL's query that stay when the reader changes the language, or pauses the updates."""
SENT = "sent"
NO_SUCH_PAGE = "There is no such page"


class NotAllowed(LocalError):
    """The person's roles do not allow a request."""


@dataclass
class Visit:
    """An authenticated request.

    Attributes:
        request: the HTTP request.
        admission: what the guard has established: the person, and `root`, the URL prefix of their session.
        consortium: the member's access to its jobs.
        language: the language in which the page is shown.
        filled: by name, the values of the submitted form, or else those of the URL's query.
        is_sent: whether they are a submitted form's, of this request or of an earlier one (`sent_forms.py`).
    """

    request: Request
    admission: Admission
    consortium: Consortium
    language: str
    filled: Filled
    is_sent: bool = False

    @property
    def base(self) -> str:
        """The prefix of all URLs on this person's pages."""
        return f"{self.admission.root}/{self.language}"

    @property
    def here(self) -> str:
        """The URL's path after `base`."""
        return quote(self.request.scope["path"].split("/", 2)[2])

    @property
    def sent_name(self) -> str:
        """The name of the sent form that the URL has; empty if it has none. The page's own forms pass it on."""
        return self.request.query_params.get(SENT, "")

    def person(self) -> Person:
        """Look the person up again and return them, because their roles may have changed during the request.

        Raises:
            NotAllowed: the person, or the link with which they logged in, has been revoked since the request began.
        """
        person = self.admission.person_now()
        if person is None:
            raise NotAllowed("Your access to this page has ended")
        return person

    def verify_approver(self) -> None:
        """Raise `NotAllowed` unless the person may approve."""
        if not self.person().may_approve:
            raise NotAllowed("That needs the role approver; ask whoever runs your peer")

    def verify_proposer(self) -> None:
        """Raise `NotAllowed` unless the person may propose."""
        if not self.person().may_propose:
            raise NotAllowed("That needs the role proposer; ask whoever runs your peer")

    def get(self, key: str) -> str:
        """Return a field's first value; empty if it has none."""
        return next(iter(self.filled.get(key, ())), "")

    def number(self, key: str) -> int:
        """Return a field's whole number; 0 if it has none."""
        text = self.get(key)
        return int(text) if text.isdecimal() and len(text) < 9 else 0

    def job(self) -> JobHandle:
        """Return the job whose id is in the URL. The id must be complete, so that no button acts on another job."""
        name = self.request.path_params["job"]
        job = self.consortium.file.ledger.job(name)
        if job is None or job.proposal is None:
            raise InvalidConfig(NO_SUCH_PAGE)
        return JobHandle(self.consortium, name)

    def go(self, where: str) -> Response:
        """Send the browser to another screen."""
        return RedirectResponse(f"{self.base}/{where}", 303)

    def show(self, screen: str, status: int = 200, *, is_live: bool = False, **values: Any) -> Response:
        """Render the template `screen`. If it `is_live`, the browser updates it until the reader pauses that."""
        consortium = self.consortium
        is_paused = bool(self.get("paused"))
        waiting = [view for view in open_job_views(consortium.file) if view.waits_for_you or view.passed_over]
        listed = listed_jobs(consortium.file, waiting)
        changes = [change for change in consortium.changes() if change.state == "open"]
        common = {
            "visit": self,
            "person": self.admission.person,
            "root": self.admission.root,
            "base": self.base,
            "here": self.here,
            "action": f"{self.base}/{self.here}" + (f"?{SENT}={quote(self.sent_name)}" if self.sent_name else ""),
            "title_of": cache(partial(shown_title, self.language, consortium.file)),
            "said_no": partial(content.said_no, consortium.file.ledger),
            "kept": urlencode({key: self.get(key) for key in KEPT_KEYS if self.get(key)}),
            "me": consortium.name,
            "charter": consortium.file.charter,
            "contacts": consortium.contacts,
            "error": None,
            "unread": None,  # warnings that the person must confirm before a button acts
            "waiting": listed,
            "changes": changes,
            "in_inbox": len(listed) + sum(consortium.name in change.waits_for for change in changes),
            "figure_of": partial(own_figure, consortium.file.home),
            "is_live": is_live,
            "is_paused": is_paused,
            "refresh_seconds": REFRESH_SECONDS,
            "datasets": content.dataset_names(consortium),
        }
        return render(screen, self.language, status, common | values)

    def paged(self, items: Sequence[Any]) -> dict[str, Any]:
        """Return the page of a long list that the URL asks for, its number from 0, and whether more pages follow."""
        page = self.number("page")
        end = (page + 1) * PER_PAGE
        return {"items": items[end - PER_PAGE : end], "page": page, "more": len(items) > end}
