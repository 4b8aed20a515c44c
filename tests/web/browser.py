"""Calls the page as an ASGI application, on members' folders without peers."""

import html
import re
import shutil
from dataclasses import dataclass
from html.parser import HTMLParser
from urllib.parse import urlencode, urlsplit

import trio

from p2pfl.core.ledger import End
from p2pfl.core.page_roles import UNNAMED
from p2pfl.node.consortium import decisions
from p2pfl.node.consortium.client import Consortium
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.disk.page_access import Access
from p2pfl.node.disk.store import exclusive
from p2pfl.web.app import application

HOST = "127.0.0.1:8000"
DESCRIBE = {"kind": "describe", "columns": ["age"]}


@dataclass
class Reply:
    status: int
    headers: dict
    text: str

    def fields(self):
        """Return the hidden fields of the page's forms."""
        found = re.findall(r'type="hidden" name="([^"]*)" value="([^"]*)"', self.text)
        return [(name, html.unescape(value)) for name, value in found]

    def form(self):
        """Return what a browser would send for the page's fields as they are, by name."""
        parser = _Fields()
        parser.feed(self.text)
        return parser.values


class _Fields(HTMLParser):
    def __init__(self):
        super().__init__()
        self.values, self._name, self._is_text = {}, "", False

    def handle_starttag(self, tag, attributes):
        given = dict(attributes)
        self._name = given.get("name", self._name)
        self._is_text = tag == "textarea"
        is_sent = given.get("type") != "checkbox" or "checked" in given
        if (tag == "input" and is_sent) or "selected" in given:
            self.values.setdefault(self._name, []).append(given.get("value", "on"))

    def handle_data(self, text):
        if self._is_text:
            self.values[self._name], self._is_text = [text.removeprefix("\n")], False


def unfolded(reply):
    """Return what a person sees without opening anything."""
    return re.sub(r"<details.*?</details>", "", reply.text.partition("<main")[2], flags=re.DOTALL)


class Browser:
    def __init__(self, folder):
        self.bank, self.access, self.cookie, self.base = Consortium(folder), Access(folder), "", ""
        self.access.folder.mkdir(exist_ok=True)
        self.app = application(folder, self.bank.signer)

    def link(self, person=UNNAMED):
        with exclusive(self.access.folder, ""):
            return "?".join(urlsplit(self.access.new_link(person))[2:4])

    def enter(self, person=UNNAMED):
        reply = self.ask(self.link(person))
        self.cookie, self.base = reply.headers["set-cookie"].partition(";")[0], reply.headers["location"]
        return self

    def ask(self, address, form=None, **headers):
        path, _, query = (address if address.startswith("/") else self.base + address).partition("?")
        headers = {"host": HOST, "origin": f"http://{HOST}", "cookie": self.cookie} | headers
        scope = {
            "type": "http", "method": "GET" if form is None else "POST", "path": path, "query_string": query.encode(),
            "headers": [(key.lower().encode(), value.encode()) for key, value in headers.items() if value],
        }  # fmt: skip
        sent, pending = [], [{"type": "http.request", "body": urlencode(form or {}, doseq=True).encode()}]

        async def receive():
            return pending.pop() if pending else await trio.sleep_forever()

        async def send(message):
            sent.append(message)

        trio.run(self.app, scope, receive, send)
        text = b"".join(each.get("body", b"") for each in sent).decode(errors="surrogateescape")
        reply = Reply(sent[0]["status"], {key.decode(): value.decode() for key, value in sent[0]["headers"]}, text)
        is_answer_to_form = "?sent=" in reply.headers.get("location", "")
        return self.ask(reply.headers["location"], **headers) if is_answer_to_form else reply

    def enter_as(self, name, *roles):
        return self.enter(self.access.add_person(name, roles))

    def add_settings(self, text):
        with (self.bank.file.home.path / "peer.toml").open("a") as settings:
            settings.write(text)

    def gets(self, values, **keys):
        """Let bank-b propose a job, and bring it here as the peers would."""
        other = Consortium(self.bank.file.home.path.parent / "bank-b")
        job = other.propose(values, tell=lambda _: None, **keys)
        return self.receives(job.id)

    def receives(self, job_id):
        """Bring a proposal of bank-b here."""
        other = Consortium(self.bank.file.home.path.parent / "bank-b")
        self.bank.file.create()
        self.bank.file.keep([entry.line for entry in other.file.find(job_id).entries])
        shutil.copytree(other.job(job_id).terms().files, self.bank.file.home.path / "jobs" / job_id / "files")
        return self.bank.job(job_id)


def finish(folders, job_id):
    """Play the peers of a job that all have approved: start it, sign it, and end it as done."""
    banks = [Consortium(folder) for folder in folders]

    def exchange():
        lines = {entry.id: entry.line for bank in banks for entry in bank.file.ledger.entries}
        for bank in banks:
            bank.file.keep([line for key, line in lines.items() if bank.file.ledger.place(key) is None])

    exchange()
    for bank in banks:
        JobFolder.of(bank.file.home, job_id).begin()
    banks[0].job(job_id).start()
    for step in (
        decisions.sign,
        lambda *given: decisions.end(*given, End(job=job_id, outcome="done", result="0" * 64)),
    ):
        exchange()
        for bank in banks:
            step(bank.file, bank.signer, bank.file.find(job_id))
    exchange()
