"""Puts the page together: which address leads to which screen or button. Starlette runs each of them in a thread.

| file | job |
|---|---|
| `guard.py`, `node/disk/page_access.py`, `core/page_roles.py`, `mere_proposer.py` | who gets in, and may do what |
| `screens.py`, `job_screen.py`, `proposing.py` | what is shown |
| `templates/`, `rendering.py` | the HTML of each screen; fill it in |
| `content.py`, `outcomes.py`, `verdict.py` | read it from the member's folder; say a verdict plainly |
| `buttons.py` | what is decided; `forms.py` and `approval.py` have the fields |
| `terms.py`, `term_labels.py`, `form_errors.py` | the signed terms in words; the field that an error is about |
| `keyboard.py`, `sent_forms.py` | signs as people type them; Back to a form that was sent |
| `news.py`, `downloads.py` | what a stale page has missed; a result's files, from `p2pfl export` |
| `families.py` | what differs between a training, a study and a vertical job |
| `language.py`, `result_words.py`, `advice.py` | Chinese; messages without the command line's words |
"""

import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from urllib.parse import parse_qs

from starlette.requests import Request
from starlette.responses import HTMLResponse, RedirectResponse, Response
from starlette.routing import Route, Router

from p2pfl.core.errors import InvalidConfig, P2pflError
from p2pfl.core.extras import missing_extra
from p2pfl.crypto.keyring import Signer
from p2pfl.node.consortium.client import Consortium
from p2pfl.node.disk.page_access import Access
from p2pfl.web import proposing, screens
from p2pfl.web.buttons import Buttons, sign_out
from p2pfl.web.guard import Admission, Guard
from p2pfl.web.job_screen import job_screen
from p2pfl.web.language import LANGUAGES
from p2pfl.web.rendering import render, style_sheet
from p2pfl.web.sent_forms import SentForms
from p2pfl.web.visit import NotAllowed, Visit

MAX_IDLE = 4
"""How many readers of the ledger are kept for later requests."""
UNREADABLE = "Your peer's settings or ledger cannot be read; ask whoever runs your peer"
RESTORED = "Your peer seems to be restored from a backup, so all access has ended; ask whoever runs your peer"

Screen = Callable[[Visit], Response]


def application(config: Path, signer: Signer) -> Guard:
    """Return the page of the member with this `peer.toml`, as an ASGI application."""
    readers = _Readers(config, signer)
    buttons = Buttons()
    sent = SentForms()
    table: list[tuple[str, str, Screen]] = [
        ("GET", "", screens.overview),
        ("GET", "inbox", screens.inbox),
        ("GET", "jobs", screens.jobs),
        ("GET", "jobs/{job}", job_screen),
        ("POST", "jobs/{job}", buttons.answer),
        ("GET", "jobs/{job}/{name}", buttons.download),
        ("GET", "propose", proposing.kinds),
        ("GET", "propose/{kind}", proposing.new_form),
        ("POST", "propose/{kind}", partial(buttons.propose, proposing.new_form, proposing.new_arguments)),
        ("GET", "again/{job}", proposing.again_form),
        ("POST", "again/{job}", partial(buttons.propose, proposing.again_form, proposing.again_arguments)),
        ("GET", "continue/{job}", proposing.continue_form),
        ("POST", "continue/{job}", partial(buttons.propose, proposing.continue_form, proposing.continue_arguments)),
        ("GET", "ledger", screens.ledger),
        ("GET", "ledger/file", screens.ledger_file),
        ("POST", "leave", sign_out),
        ("GET", "style.css", lambda _: style_sheet()),
        ("GET", "{anything:path}", screens.no_such_page),
    ]
    routes = [Route("/", _entrance, methods=["GET", "POST"])]
    for method, path, screen in table:
        routes.append(Route(f"/{{language}}/{path}", partial(_respond, readers, sent, screen), methods=[method]))
    with readers.lend() as consortium:
        access = Access(consortium.file.home.path)
    return Guard(access, Router(routes, redirect_slashes=False))


class _Readers:
    """Readers of the member's ledger. Each serves one thread at a time, and a new one has to read the whole file."""

    def __init__(self, config: Path, signer: Signer) -> None:
        self._open = partial(Consortium, config, signer=signer, saves_memory=True)
        self._idle: list[Consortium] = []

    @contextmanager
    def lend(self) -> Iterator[Consortium]:
        try:
            consortium = self._take()
        except P2pflError as error:  # Its text may quote a password in peer.toml, which is not for the page's people.
            raise InvalidConfig(UNREADABLE) from error
        try:
            yield consortium
        finally:
            self._idle.append(consortium)
            del self._idle[:-MAX_IDLE]

    def _take(self) -> Consortium:
        """Return a reader that has just read the settings and the ledger."""
        try:
            consortium = self._idle.pop()
        except IndexError:
            consortium = self._open()
        consortium.file.refresh()
        return consortium


def _entrance(request: Request) -> Response:
    """Send the browser on to the overview in its language."""
    language = "zh" if request.headers.get("accept-language", "").lower().startswith("zh") else "en"
    return RedirectResponse(f"{request.scope['admission'].root}/{language}/", 303)


def _respond(readers: _Readers, sent: SentForms, screen: Screen, request: Request) -> Response:
    """Run a screen or a button. Whatever goes wrong in it is shown as one line."""
    admission: Admission = request.scope["admission"]
    language = request.path_params["language"] if request.path_params["language"] in LANGUAGES else "en"
    is_sent = request.method == "POST"
    fields = admission.form if is_sent else request.scope["query_string"]
    try:
        with readers.lend() as consortium:
            _verify_not_restored(consortium)
            consortium.act_for(admission.person.name)
            visit = Visit(request, admission, consortium, language, parse_qs(fields.decode(errors="replace")), is_sent)
            if not is_sent:
                return sent.recall(visit) or screen(visit)
            answer = screen(visit)
            return sent.redirect(visit, answer) if isinstance(answer, HTMLResponse) else answer
    except NotAllowed as error:
        status, why = 403, str(error)
    except P2pflError as error:
        status, why = 400, str(error)
    except (Exception, SystemExit) as error:  # noqa: BLE001 - the check of data runs a task's own code
        # The log does not get the error's text, which may quote data.
        sys.stderr.write(f"the page: {type(error).__name__}\n{''.join(traceback.format_tb(error.__traceback__))}")
        status, why = 500, missing_extra(error) or f"{type(error).__name__}: {error}"
    return render("error", language, status, {"base": f"{admission.root}/{language}", "error": why})


def _verify_not_restored(consortium: Consortium) -> None:
    """Let nobody into a restored folder: the backup may have people and sessions that were revoked after it."""
    if consortium.file.is_restored:
        raise NotAllowed(RESTORED)
