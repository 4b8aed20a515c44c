"""Lets the browser's Back and Reload return to a form that was sent.

No page may be cached, and a browser does not send a form again by itself. So a form that is answered with a page, such
as its error, is redirected to an address of its own. That shows the answer once, and afterwards the filled form.
"""

import secrets
from collections import defaultdict
from dataclasses import dataclass
from threading import Lock
from urllib.parse import parse_qs, urlencode

from starlette.responses import Response

from p2pfl.web.visit import SENT, Visit

MAX_KEPT = 30
"""How many of a person's forms are kept. They are only in memory."""


@dataclass
class _Sent:
    """A form's fields, encoded as they were sent, and its answer until that has been shown."""

    fields: str
    answer: Response | None


class SentForms:
    """The latest forms of each person. Only the session that has sent one gets it back, at the same address."""

    def __init__(self) -> None:
        self._by_person: defaultdict[str, dict[tuple[str, ...], _Sent]] = defaultdict(dict)
        self._lock = Lock()

    def redirect(self, visit: Visit, answer: Response) -> Response:
        """Keep a form with the page that answers it, and send the browser there."""
        fields = urlencode(visit.filled, doseq=True)
        name = secrets.token_hex(8)
        with self._lock:
            kept = self._by_person[visit.admission.person.name]
            if earlier := kept.get(_place(visit)):  # Back then shows what was corrected on that page.
                earlier.fields = fields
            kept[_place(visit, name)] = _Sent(fields, answer)
            if len(kept) > MAX_KEPT:
                del kept[next(iter(kept))]
        return visit.go(f"{visit.here}?{SENT}={name}")

    def recall(self, visit: Visit) -> Response | None:
        """Fill the visit with the form that its address names, if any. Return its answer, unless that was shown."""
        with self._lock:
            sent = self._by_person[visit.admission.person.name].get(_place(visit))
            if sent is None:
                return None
            answer, sent.answer = sent.answer, None
        visit.filled, visit.is_sent = parse_qs(sent.fields), True
        return answer


def _place(visit: Visit, name: str = "") -> tuple[str, ...]:
    return visit.admission.root, visit.here, name or visit.sent_name
