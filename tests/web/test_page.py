"""The page as an ASGI application, on members' folders without peers."""

import html
import os
import re
import shutil
from dataclasses import dataclass
from importlib.resources import files
from urllib.parse import urlencode, urlsplit

import pytest
import trio

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ledger import End
from p2pfl.node.consortium import decisions
from p2pfl.node.consortium.client import Consortium
from p2pfl.node.consortium.peer_state import PeerState, write_peer_state
from p2pfl.node.disk.store import exclusive
from p2pfl.studies.plots import Plot, Series
from p2pfl.web import charts, forms, guard
from p2pfl.web.access import SECONDS, Access
from p2pfl.web.app import application
from p2pfl.web.language import chinese, reword
from p2pfl.web.process import keep_page
from tests.living import BANKS, make_consortium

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


class Browser:
    def __init__(self, folder):
        self.bank, self.access, self.cookie, self.base = Consortium(folder), Access(folder), "", ""
        self.app = application(folder, self.bank.signer)

    def link(self):
        with exclusive(self.access.folder, ""):
            return "?".join(urlsplit(self.access.new_link())[2:4])

    def enter(self):
        reply = self.ask(self.link())
        self.cookie, self.base = reply.headers["set-cookie"].partition(";")[0], reply.headers["location"]
        return self

    def ask(self, address, form=None, **headers):
        path, _, query = (address if address.startswith("/") else self.base + address).partition("?")
        headers = {"host": HOST, "origin": f"http://{HOST}", "cookie": self.cookie} | headers
        scope = {
            "type": "http", "method": "GET" if form is None else "POST", "path": path, "query_string": query.encode(),
            "headers": [(key.encode(), value.encode()) for key, value in headers.items() if value],
        }  # fmt: skip
        sent, pending = [], [{"type": "http.request", "body": urlencode(form or {}, doseq=True).encode()}]

        async def receive():
            return pending.pop() if pending else await trio.sleep_forever()

        async def send(message):
            sent.append(message)

        trio.run(self.app, scope, receive, send)
        text = b"".join(each.get("body", b"") for each in sent).decode()
        return Reply(sent[0]["status"], {key.decode(): value.decode() for key, value in sent[0]["headers"]}, text)

    def gets(self, values, **keys):
        """Let bank-b propose a job, and bring it here as the peers would."""
        other = Consortium(self.bank.file.home.path.parent / "bank-b")
        job = other.propose(values, tell=lambda _: None, **keys)
        self.bank.file.create()
        self.bank.file.keep([entry.line for entry in other.file.find(job.id).entries])
        shutil.copytree(job.terms().files, self.bank.file.home.path / "jobs" / job.id / "files")
        return self.bank.job(job.id)


@pytest.fixture
def page(tmp_path):
    return Browser(make_consortium(tmp_path, BANKS[:3])["bank-a"]).enter()


def test_a_link_lets_one_browser_in_and_the_session_outlives_the_process(page):
    link = page.link()
    first = page.ask(link, cookie="")
    cookie = first.headers["set-cookie"]
    assert "HttpOnly" in cookie
    assert f"Path={first.headers['location'][:-1]};" in cookie
    assert page.ask(link, cookie="").status == 401
    assert page.ask(link, cookie=cookie.partition(";")[0]).status == 303
    assert page.ask("en/", cookie=cookie.partition(";")[0]).status == 401, "a cookie is for its own path"
    page.app = application(page.bank.file.home.path, page.bank.signer)
    assert page.ask("en/").status == 200
    assert page.ask("", **{"accept-language": "zh-CN,zh"}).headers["location"].endswith("/zh/")


@pytest.mark.parametrize("how", ["age", "revoke", "sign out"])
def test_a_session_ends(page, how):
    link = page.link()
    if how == "age":
        for file in page.access.folder.glob("*-*"):
            os.utime(file, (0, file.stat().st_mtime - SECONDS[file.name.partition("-")[0]]))
    elif how == "revoke":
        assert page.access.revoke() == 2
    else:
        page.ask("en/leave", {})
    assert page.ask("en/").status == 401
    assert page.ask(link).status == (303 if how == "sign out" else 401)


def test_what_a_browser_sent_while_the_peer_was_down_signs_nothing(page, monkeypatch):
    job, unopened, told = page.gets(DESCRIBE), page.link(), []

    async def start_peer():
        async def instead_of_process(*_, **__):
            scope.cancel()
            await trio.sleep_forever()

        monkeypatch.setattr(trio.lowlevel, "open_process", instead_of_process)
        with trio.CancelScope() as scope:
            await keep_page(None, told.append, page.bank.file.home, page.bank.signer)

    trio.run(start_peer)
    assert page.ask(f"en/jobs/{job.id}", {"do": "approve"}).status == 401
    assert page.ask(unopened, cookie="").status == 401
    assert "needs a new link" in told[0]
    assert page.enter().ask("en/").status == 200


def test_there_is_no_link_while_the_page_is_down(page):
    with pytest.raises(InvalidConfig, match="--page"):
        page.access.new_link()


def test_a_refused_request_signs_nothing(page):
    job = page.gets(DESCRIBE)
    address, form = f"en/jobs/{job.id}", {"do": "approve"}
    assert page.ask(address, form, cookie="").status == 401
    assert page.ask(address, form, origin="").status == 403
    assert page.ask(address, form, origin="http://127.0.0.1:8001").status == 403
    assert page.ask(address, form, host="page.example", origin="http://page.example").status == 403
    assert page.ask(address, form | {"reason": "x" * guard.MAX_BODY}).status == 413
    assert page.ask(address[:-1], form).status == 400, "a button names the whole hash"
    assert page.ask(f"{address}?do=approve").status == 200
    assert job.waits_for_you
    assert [page.ask(address, form).status for _ in range(2)] == [303, 303]
    assert "bank-a" in job.approved


def test_what_other_members_wrote_stays_text_on_every_screen(page):
    words = "<b>{x}</b>\N{RIGHT-TO-LEFT OVERRIDE}\"'"
    job = page.gets(DESCRIBE, title=words, note=words)
    for language, done in (("en", False), ("zh", True)):
        if done:
            page.ask(f"en/jobs/{job.id}", {"do": "refuse", "reason": words})
            assert job.refused == {"bank-a": words}
        for screen in ("", "jobs", f"jobs/{job.id}", "ledger" if done else "inbox"):
            reply = page.ask(f"{language}/{screen}")
            assert "&lt;b&gt;{x}&lt;/b&gt;\N{REPLACEMENT CHARACTER}" in reply.text
            assert "<b>{x}" not in reply.text
            assert "default-src 'none'" in reply.headers["content-security-policy"]


def test_a_failure_at_another_member_is_named_without_its_cause(page):
    job, other = (
        page.gets(DESCRIBE, members=["bank-a"], open_sums=True),
        Consortium(page.access.folder.parents[1] / "bank-b"),
    )
    job.approve(tell=lambda _: None)
    other.file.keep([job.consortium.file.ledger.entries[-1].line])
    other.job(job.id).start()
    decisions.end(other.file, other.signer, other.file.find(job.id), End(job=job.id, outcome="failed"))
    page.bank.file.keep([entry.line for entry in other.file.ledger.entries[-2:]])
    assert "It has failed at bank-b" in page.ask(f"en/jobs/{job.id}").text


def test_a_failed_check_stays_on_the_page_with_what_to_do(page):
    job = page.gets(DESCRIBE)
    write_peer_state(page.bank.file, PeerState(received={job.id: ("bank-c",)}))
    (page.bank.file.home.path / "loans.csv").write_text("income\n1\n")
    for reply in (page.ask(f"en/jobs/{job.id}", {"do": "approve"}), page.ask(f"en/jobs/{job.id}")):
        assert reply.text.count("there is no column") == 1
        assert "Have the cause mended, and approve again" in reply.text
        assert "Ask bank-c" in reply.text
    assert "the check failed" in page.ask("en/inbox").text


def test_only_offered_files_are_given_and_none_as_a_page(page):
    job = page.gets(DESCRIBE)
    terms = page.ask(f"en/jobs/{job.id}/terms.json")
    assert "describe" in terms.text
    assert terms.headers["content-type"] == "application/octet-stream"
    assert {page.ask(f"en/jobs/{job.id}/{name}").status for name in ("..", "options.json")} == {400}


def test_a_warning_must_be_read_before_the_approval(page):
    table = page.bank.file.home.path / "loans.csv"
    table.write_text(table.read_text().replace("north", "west"))
    job = page.gets({"kind": "describe", "columns": ["region"]})
    warned = page.ask(f"en/jobs/{job.id}", {"do": "approve", "read": "something else"})
    assert "region has the values west" in warned.text
    assert job.waits_for_you
    page.ask(f"en/jobs/{job.id}", [*warned.fields(), ("do", "approve")])
    assert "bank-a" in job.approved


def test_a_form_shows_what_it_would_propose_and_proposes_once(page):
    address = "en/propose/regression"
    assert 'value="income"' in page.ask(address).text
    form = {"once": "1", "target": "default", "family": "logistic", "members": BANKS[1:3], "title": "Why?"}
    wrong = page.ask(address, form)
    assert "Explained by: choose at least one" in wrong.text
    assert 'value="Why?"' in wrong.text
    shown = page.ask(address, form | {"inputs": ["age", "default"]})
    assert "Logistic regression default ~ age;" in shown.text
    assert not page.bank.jobs()
    assert [page.ask(address, shown.fields()).status for _ in range(2)] == [303, 303]
    assert [job.title for job in page.bank.jobs()] == ["Why?"]


@pytest.mark.parametrize(
    ("kind", "form"),
    [
        ("describe", {"by": "region"}),
        ("balance", {"by": "region", "weights": "age", "estimand": "ATE", "complete": ["debt"]}),
        ("crosstab", {"columns": ["region", "default"]}),
        ("compare", {"by": "region", "columns": ["age", "region"]}),
        ("correlation", {}),
        ("survival", {"time": "age", "event": "default", "times": "40, 50"}),
        ("cox", {"time": "age", "event": "default", "inputs": ["debt"], "zph": "km"}),
        ("meta", {"target": "default", "family": "logistic", "inputs": ["debt"]}),
        ("iv", {"target": "default"}),
        ("scorecard", {"target": "default"}),
        ("evaluate", {"target": "default", "score": "debt"}),
        ("trees", {"target": "default", "trees": "3"}),
        ("vertical", {"action": "train", "options.id": ["age", "income", "debt"], "target": "default"}),
        ("training", {"target": "default", "with_contributions": "on", "contributions.fee": "10"}),
    ],
)
def test_each_form_makes_a_job_whose_six_lines_are_in_chinese(page, kind, form):
    shown = page.ask(f"zh/propose/{kind}", form | {"members": BANKS[1:3]})
    assert shown.status == 202, re.findall(r'role="alert">.*', shown.text)
    for line in re.findall(r"<dd>(.*)", shown.text)[1:]:  # the first quotes the study's own title
        assert not re.search(r"[a-z]+ [a-z]+ [a-z]+", line), "add this clause to zh.toml"
    judged = re.findall(r'class="judged">(.*)', shown.text)
    assert judged
    assert not re.search(r"[a-z]+ [a-z]+ [a-z]+", "".join(judged)), "add this clause to zh.toml"


def test_a_propensity_model_gives_a_form_its_weights():
    filled = {"by": ["treated"], "propensity": ["1a2b"], "estimand": ["ATO"], "members": ["bank-b"]}
    assert forms.job_of("balance", filled)[0]["weights"] == "ATO"
    with pytest.raises(InvalidConfig, match="gives the weights"):
        forms.job_of("balance", filled | {"weights": ["age"]})


def test_the_overview_says_what_policies_have_used(page):
    with (page.bank.file.home.path / "peer.toml").open("a") as settings:
        settings.write('[[approve]]\nkinds = ["training"]\nproposers = ["b"]\nmembers = ["b"]\ndataset = "loans"\n')
    assert "Policies have used 0% of their ε 8" in page.ask("en/").text
    assert "策略已用去" in page.ask("zh/").text


def test_every_text_of_the_page_has_a_translation():
    templates = "".join(each.read_text("utf-8") for each in files("p2pfl.web").joinpath("templates").iterdir())
    fields = [*forms.COMMON, *forms.approval_fields("vertical"), *forms.approval_fields("describe")]
    fields += [field for form in forms.FORMS.values() for field in form.fields]
    texts = {*re.findall(r'_\("([^"]+)"', templates), guard.NO_SESSION}
    texts |= {text for form in forms.FORMS.values() for text in (form.name, form.about)}
    texts |= {text for field in fields for text in (field.label, field.hint, *(field.choices or {}).values()) if text}
    assert texts <= chinese()["page"].keys()
    for english, translated in chinese()["page"].items():
        assert {*re.findall(r"{\w+}", english)} == {*re.findall(r"{\w+}", translated)}


def test_the_page_says_benefit_as_the_terminal_does():
    assert reword("zh", "your benefit") != "your benefit"
    assert "your benefit" in files("p2pfl.web").joinpath("content.py").read_text("utf-8")


def test_an_unknown_clause_stays_beside_translated_ones():
    assert reword("zh", "waits for {0}; something new") == "等待 {0}\N{FULLWIDTH SEMICOLON}something new"


@pytest.mark.parametrize("values", [[], [0.0], [5.0, 5.0], [None, -1e300, 1e300], [0.1, 0.30000000000000004]])
def test_any_numbers_can_be_drawn(values):
    drawn = charts.layout(Plot("", "", "steps", "", "", [Series("", range(len(values)), values)]))
    assert 2 <= len(drawn["y"].ticks) <= 8
    assert all(10 <= drawn["y"](each) <= charts.HEIGHT for each in values if each is not None)
