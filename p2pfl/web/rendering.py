"""Turns the templates of a member's web page into HTTP responses.

`render` fills in any screen. `door_screen` is the screen for a visitor who is not signed in, or whose request is
refused. `style_sheet` serves the style.
"""

import base64
import hashlib
import re
import unicodedata
from datetime import datetime
from functools import partial
from importlib.resources import files
from typing import Any

import jinja2
from markupsafe import Markup
from starlette.responses import HTMLResponse, Response

from p2pfl.core.ledger import Entry
from p2pfl.core.text import printable, rounded_up
from p2pfl.gossip.consortium.ledger import Ledger
from p2pfl.studies.answer import number_text
from p2pfl.web import charts, content, forms
from p2pfl.web.advice import for_people
from p2pfl.web.fields import has_values
from p2pfl.web.form_errors import placed
from p2pfl.web.language import reword, translate
from p2pfl.web.result_words import cell_text, label
from p2pfl.web.terms import label_of

LIVE_SCRIPT = Markup(files("p2pfl.web").joinpath("templates/live.js").read_text("utf-8"))  # noqa: S704 - our own
LIVE_SCRIPT_HASH = base64.b64encode(hashlib.sha256(LIVE_SCRIPT.encode()).digest())
"""By this the browser knows the only script that it may run."""


def _as_text(value: object) -> object:
    """Make a value safe to display. Jinja calls this on every value that a template prints.

    Invisible characters in a text are replaced, such as the marks that make text run from right to left.
    """
    is_plain_text = isinstance(value, str) and not isinstance(value, Markup)
    if is_plain_text and not str(value).isprintable():
        return "".join(each if unicodedata.category(each) == "Zs" else printable(each) for each in str(value))
    return value


def _lines(text: str) -> Markup:
    """Like `_as_text`, but keep line breaks and tabs. The class `term` shows them."""
    parts = re.split(r"(\r?\n|\t)", text)  # texts and separators in turn
    return Markup("").join(part if at % 2 else str(_as_text(part)) for at, part in enumerate(parts))


TEMPLATES = jinja2.Environment(
    loader=jinja2.PackageLoader("p2pfl.web"),
    autoescape=True,
    undefined=jinja2.StrictUndefined,
    finalize=_as_text,
    trim_blocks=True,
    lstrip_blocks=True,
)
TEMPLATES.globals |= {
    "has_values": has_values,
    "label_of": label_of,
    "layout": charts.layout,
    "answer_of": content.answer_of,
    "state_of": content.state_of,
    "FORMS": forms.FORMS,
    "rounded_up": rounded_up,
    "LIVE_SCRIPT": LIVE_SCRIPT,
}
TEMPLATES.filters |= {
    "lines": _lines,
    "number": number_text,
    "time": lambda seconds: datetime.fromtimestamp(seconds).astimezone().strftime("%Y-%m-%d %H:%M %Z"),
    "sentence": lambda text: text[:1].upper() + text[1:],
    "exact": Markup.escape,  # Bypasses `_as_text`, for a form's value that must be submitted unchanged.
}


def render(screen: str, language: str, status: int, values: dict[str, Any]) -> Response:
    """Return the template with the name `screen`, filled with `values`.

    A template can call these functions:

    * `_` translates one of the page's own texts;
    * `reword` translates a message that the rest of the program has written, such as an error;
    * `advise` is like `reword`, and also removes commands and options, which a visitor cannot use;
    * `in_english` is like `advise`, but always gives English;
    * `label` is like `reword`, for a word of p2pfl's own that the terms may have too, such as "round";
    * `cell_text` returns a cell of a result's table, and translates it if it is such a word;
    * `placed` is like `advise`, and finds the field of a form that an error is about.
    """
    verbatim = _users_texts(values)
    wording = {
        "language": language,
        "_": partial(translate, language),
        "reword": partial(reword, language, verbatim=verbatim),
        "advise": partial(for_people, language, verbatim=verbatim),
        "label": partial(label, language, verbatim),
        "cell_text": partial(cell_text, language, verbatim),
        "placed": partial(placed, language, verbatim),
        "in_english": partial(for_people, "en", verbatim=verbatim),
    }
    return HTMLResponse(TEMPLATES.get_template(f"{screen}.html").render(wording | values), status)


def _users_texts(values: dict[str, Any]) -> frozenset[str]:
    """Return the users' texts that a screen's messages may quote: columns, and the texts of a job's terms."""
    verdict = values["unread"].verdict if values.get("unread") else values.get("verdict")
    return frozenset(values.get("columns", ())).union(verdict.names if verdict else ())


def entry_text(language: str, ledger: Ledger, entry: Entry, people: dict[str, str]) -> str:
    """Return what the screens say of an entry of the ledger, without markup."""
    values = {
        "entry": entry,
        "people": people,
        "said_no": partial(content.said_no, ledger),
        "_": partial(translate, language),
    }
    return Markup(TEMPLATES.get_template("entry.html").render(values)).striptags()  # noqa: S704 - Jinja has escaped it


def door_screen(root: str, status: int, text: str, *, has_button: bool = False) -> Response:
    """Return the screen for somebody who is not signed in. It is in both languages, and names no member.

    Args:
        root: the prefix of the page's URLs.
        status: the HTTP status.
        text: what the screen says, in English.
        has_button: whether it offers a button to sign in. Without one, it is a refusal.
    """
    values = {"root": root, "text": text, "has_button": has_button, "in_chinese": partial(translate, "zh")}
    return render("door", "en", status, values)


def style_sheet() -> Response:
    """Return the style of all screens."""
    return Response(files("p2pfl.web").joinpath("templates/style.css").read_bytes(), media_type="text/css")
