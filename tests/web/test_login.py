"""Who gets into the page, and what each role may do."""

import itertools
import socket
import stat
import tempfile
import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
from typer.testing import CliRunner

from p2pfl.commands.ledger import ledger_app
from p2pfl.commands.page import page_app
from p2pfl.commands.text.ledger import audit_lines, entry_lines
from p2pfl.core.config import PageConfig
from p2pfl.core.contribution_terms import ContributionTerms
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.page_roles import Person, Role
from p2pfl.core.settings import validate
from p2pfl.core.verdict import Judgment, Verdict
from p2pfl.node.consortium.audit import audit
from p2pfl.node.consortium.client import Consortium
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.disk import page_access
from p2pfl.node.disk.kept_answers import dialects_of
from p2pfl.node.disk.mistakes_file import Mistake, add_mistake
from p2pfl.node.disk.page_access import Place
from p2pfl.node.disk.store import exclusive
from p2pfl.node.disk.table_warnings import keep_table_warnings
from p2pfl.node.jobs.kind import Checked
from p2pfl.studies.answer import OWN_WARNINGS_FILE, Answer
from p2pfl.studies.job.kind import KIND
from p2pfl.tables.notes import Note
from p2pfl.web import buttons, guard, mere_proposer, sent_forms
from p2pfl.web.app import application
from p2pfl.web.families import page_of
from p2pfl.web.listening import listen_at_path
from p2pfl.web.process import keep_page
from p2pfl.web.visit import NotAllowed
from tests.living import BANKS, write_loans
from tests.web.browser import DESCRIBE

URL = "https://bank.example/p2pfl"
OUTSIDE = {"host": "bank.example", "origin": "https://bank.example"}
AGES = {"columns": ["age"], "members": BANKS[1:3]}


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


@pytest.fixture
def set_clock(monkeypatch):
    """Return what sets the clock of links and sessions to so many hours from now."""

    def set_to(hours):
        monkeypatch.setattr(page_access, "time", SimpleNamespace(time=lambda: time.time() + 3600 * hours))

    return set_to


@pytest.mark.parametrize(("hours", "status"), [(23.9, 303), (24.1, 401)])
def test_a_link_expires_after_a_day(page, set_clock, hours, status):
    link = page.link()
    set_clock(hours)
    reply = page.ask(link, cookie="")
    assert (reply.status, "set-cookie" in reply.headers) == (status, status == 303)


def test_a_login_expires_after_30_days_however_often_it_is_used(page, set_clock):
    job = page.gets(DESCRIBE)
    for days in (2, 29.9):
        set_clock(24 * days)
        assert page.ask("en/").status == 200
    set_clock(24 * 30.1)
    assert page.ask("en/").status == 401
    assert page.ask(f"en/jobs/{job.id}", {"do": "approve", "seen": 9}).status == 401
    assert "bank-a" not in job.approved


def test_only_its_sender_gets_a_sent_form_back_and_only_the_latest_are_kept(page, monkeypatch):
    names = (f"{number:016x}" for number in itertools.count())
    monkeypatch.setattr(sent_forms, "secrets", SimpleNamespace(token_hex=lambda _: next(names)))
    monkeypatch.setattr(sent_forms, "MAX_KEPT", 2)
    for title in ("the first", "the second", "the third"):
        page.ask("en/propose/describe", {"title": title, "do": "edit"})

    def titles():
        return [page.ask(f"en/propose/describe?sent={number:016x}").form()["title"] for number in range(3)]

    assert titles() == [[""], ["the second"], ["the third"]]
    page.enter()
    assert titles() == [[""]] * 3


@pytest.mark.parametrize("how", ["revoke", "sign out"])
def test_a_session_ends(page, how):
    link = page.link()
    if how == "revoke":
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


def test_each_role_can_do_only_its_part(page):
    job = page.gets(DESCRIBE)
    address = f"en/jobs/{job.id}"
    own = page.bank.propose(DESCRIBE)
    entries = len(page.bank.file.ledger.entries)
    for role in (Role.READER, Role.PROPOSER):
        page.enter_as("li", role)
        assert "Approve and sign" not in page.ask(address).text
        assert {page.ask(address, {"do": verb}).status for verb in ("approve", "refuse")} == {403}
    for role in (Role.READER, Role.APPROVER):
        page.enter_as("li", role)
        assert page.ask("en/propose/describe", AGES).status == 403
        assert page.ask(f"en/jobs/{own.id}", {"do": "start"}).status == 403
    assert page.enter_as("li", Role.READER).ask(f"en/jobs/{own.id}", {"do": "withdraw"}).status == 403
    assert len(page.bank.file.ledger.entries) == entries
    assert page.enter_as("li", Role.APPROVER).ask(address, {"do": "approve"}).status == 303
    assert "bank-a" in job.approved


def test_a_mere_proposer_proposes_only_what_is_harmless(page):
    address, two_members = "en/propose/describe", AGES | {"members": ["bank-b"], "open_sums": "on"}
    shown_to_approver = page.ask(address, two_members)
    page.enter_as("li", Role.PROPOSER)
    assert "also an approver" in page.ask(address, shown_to_approver.fields()).text
    assert not page.bank.jobs()
    assert page.ask(address, page.ask(address, AGES).fields()).status == 303


def test_a_mere_proposer_cannot_ask_the_check_about_a_row(page):
    page.enter_as("li", Role.PROPOSER)
    assert "rows take part" not in page.ask("en/propose/describe", AGES).text
    questions = [{"where": "age == 44"}, {"where": "age == 444"}, {"levels": "region = north"}]
    for question in [*questions, {"min_rows": "2"}, {"min_rows": "900"}, {"weights": "income"}]:
        reply = page.ask("en/propose/describe", AGES | question)
        assert (reply.status, "can aim at single rows" in reply.text) == (403, True)


def test_a_mere_proposer_repeats_no_filter(page):
    filtered = page.bank.propose(DESCRIBE | {"where": "age > 40"}).withdraw()
    grouped = page.bank.propose(DESCRIBE | {"by": "region"}).withdraw()
    page.enter_as("li", Role.PROPOSER)

    def status(job, **changes):
        address = f"en/again/{job.id}"
        return page.ask(address, page.ask(address).form() | changes).status

    assert [status(filtered), status(filtered, columns="debt"), status(filtered, where="")] == [403, 403, 202]
    assert [status(grouped), status(grouped, where="age == 44"), status(grouped, min_rows="90")] == [202, 403, 403]


@pytest.mark.parametrize(
    ("earlier", "change"),
    [
        ({"formula": "default ~ age", "positive": "yes"}, {"target": "region"}),
        ({"formula": "default ~ age * debt"}, {"formula": "default ~ cut(age, 44, 45)"}),
    ],
)
def test_a_mere_proposer_aims_no_earlier_setting_at_other_rows(page, earlier, change):
    address = f"en/again/{page.bank.propose({'kind': 'regression', 'family': 'logistic'} | earlier).withdraw().id}"
    page.enter_as("li", Role.PROPOSER)
    assert "can aim at single rows" in page.ask(address, page.ask(address).form() | change).text


def test_a_mere_proposer_repeats_a_training_but_no_code_and_no_contributions(page):
    folder = page.bank.file.home.path
    write_loans(folder / "more.csv", seed=0, rows=3000)
    with (folder / "peer.toml").open("a") as settings:
        settings.write('\n[datasets.budgeted]\npath = "more.csv"\nepsilon = 20\n')
    job = page.bank.propose(target="default", columns=["age", "debt"], dataset="budgeted").withdraw()
    page.enter_as("li", Role.PROPOSER)
    address = f"en/again/{job.id}"
    form = page.ask(address).form()
    shown = page.ask(address, form)
    assert (shown.status, page.ask(address, shown.fields()).status) == (202, 303)
    dialects_of(folder, page.bank.file.home.dataset("budgeted").data)[0].guess_again()
    assert "Nobody has confirmed the format" in page.ask(address, page.ask(address).form()).text

    terms = job.terms()
    own_task = terms.charter.task.model_copy(update={"source": "own.py:Own"})
    for change in ({"task": own_task}, {"contributions": ContributionTerms()}):
        changed = replace(terms, charter=terms.charter.model_copy(update=change))
        assert not page_of("training").is_harmless_again(changed)


def test_a_mere_proposer_reads_no_cell_in_an_error(page):
    form = {"target": "region", "family": "logistic", "inputs": ["age"], "members": BANKS[1:3]}
    shown_to_approver = page.ask("en/propose/regression", form)
    page.enter_as("li", Role.PROPOSER)
    reply = page.ask("en/propose/regression", form)
    assert (shown_to_approver.status, reply.status) == (400, 403)
    assert reply.text.count("south") < shown_to_approver.text.count("south")  # a hint of the form has that word too


def test_only_approvers_see_warnings_on_the_table(page):
    job = page.gets(DESCRIBE)
    warning = Note("code", "999 in 1 row", "age")
    keep_table_warnings(JobFolder.of(page.bank.file.home, job.id).path, [warning])
    done = SimpleNamespace(result=lambda: Answer(own_warnings=[warning]))
    for role in Role:
        page.enter_as("li", role)
        outcome = page_of("describe").result(done, Person("li", (role,)))
        shown = {warning in page.ask(f"en/jobs/{job.id}").text, "Check your table" in page.ask("en/jobs").text}
        assert {*shown, bool(outcome.warnings), OWN_WARNINGS_FILE in outcome.files} == {role is Role.APPROVER}


def test_only_approvers_see_the_mistakes_of_a_script(page):
    job = page.gets(DESCRIBE)
    run = JobFolder.of(page.bank.file.home, job.id).path / "run"
    run.mkdir(parents=True)
    add_mistake(run, Mistake("odd", "row <b> fails", "mend it"))
    for role in Role:
        page.enter_as("li", role)
        has_line = "row &lt;b&gt; fails; mend it" in page.ask(f"en/jobs/{job.id}").text
        assert {has_line, "Check your script" in page.ask("en/jobs").text} == {role is Role.APPROVER}


def test_a_mere_proposer_trains_only_within_a_budget(monkeypatch):
    monkeypatch.setattr(mere_proposer, "judgment_of", lambda _: Judgment(Verdict.BOUNDED, ""))

    def training(budget):
        dataset = SimpleNamespace(limits=SimpleNamespace(epsilon=budget))
        return SimpleNamespace(options=None, dataset=dataset, charter=None)

    mere_proposer.verify_job(training(8), Checked())
    with pytest.raises(NotAllowed, match="no privacy budget"):
        mere_proposer.verify_job(training(None), Checked())


def test_one_persons_checks_cannot_take_all_threads(page, monkeypatch):
    monkeypatch.setattr(buttons, "MAX_CHECKS", 0)
    assert "still running" in page.ask("en/propose/describe", AGES).text
    monkeypatch.setattr(buttons, "MAX_CHECKS", 1)
    assert [page.ask("en/propose/describe", AGES).status for _ in range(2)] == [202, 202]


def test_another_programs_cookie_locks_nobody_out(page):
    assert page.ask("en/", cookie=f"{page.cookie}; p2pfl=x").status == 200


def test_a_slip_in_the_settings_is_not_quoted(page):
    page.add_settings('[page]\nrecord_names = "SECRET"\n')
    for _ in range(2):  # with a reader that was open, and with a new one
        text = page.ask("en/").text
        assert ("cannot be read" in text, "SECRET" in text) == (True, False)


@pytest.mark.parametrize("name", ["राम", "买买提·艾力", "li+p@bank.example", "BANK\\li"])
def test_a_name_may_be_in_any_script(page, name):
    assert page.enter_as(name, Role.READER).ask("en/").status == 200


def test_removing_a_person_ends_only_that_persons_links_for_good(page):
    others = page.base, page.cookie
    unopened = page.enter_as("李伟", Role.READER).link(page.access.person("李伟"))
    assert "李伟: 只读用户" in page.ask("zh/").text
    assert page.access.remove_person("李伟") == 2
    page.access.add_person("李伟", [Role.APPROVER])
    assert {page.ask("en/").status, page.ask(unopened).status} == {401}
    page.base, page.cookie = others
    assert page.ask("en/").status == 200


def test_a_person_who_is_removed_during_the_check_signs_nothing(page, monkeypatch):
    job, check = page.gets(DESCRIBE), KIND.check
    monkeypatch.setattr(type(KIND), "check", lambda _, own: (page.access.remove_person("li"), check(own))[1])
    assert page.enter_as("li", Role.APPROVER).ask(f"en/jobs/{job.id}", {"do": "approve"}).status == 403
    assert job.waits_for_you


def test_a_damaged_session_lets_nobody_in(page):
    for file in page.access.folder.glob("session-*"):
        file.write_text("")
    assert page.ask("en/").status == 401


def test_the_command_names_people_and_removes_them(page):
    def run(*words):
        with exclusive(page.access.folder, ""):
            return CliRunner().invoke(page_app, [str(page.access.folder.parent), *words])

    assert "?ticket=" in run("--user", "li", "--role", "proposer", "--role", "approver").stdout
    assert "?ticket=" in run("--user", "li").stdout
    assert "li: approver, proposer; unopened links: 2" in run("--list").stdout
    for wrong in (["--user", "wu"], ["--role", "reader"], ["--user", "a\nb", "--role", "reader"], ["--user", ""]):
        assert isinstance(run(*wrong).exception, InvalidConfig)
    assert "ended: 2" in run("--user", "li", "--revoke").stdout
    assert "li:" not in run("--list").stdout


def test_the_ledger_names_who_decided_only_on_request_and_in_no_entry(page, tmp_path):
    first, second = page.gets(DESCRIBE), page.gets(DESCRIBE)
    page.enter_as("Li Wei", Role.APPROVER).ask(f"en/jobs/{first.id}", {"do": "refuse"})
    assert not page.bank.file.people()
    page.add_settings("[page]\nrecord_names = true\n")
    page.ask(f"en/jobs/{second.id}", {"do": "approve"})
    page.enter().ask(f"en/jobs/{second.id}", [*page.ask(f"en/jobs/{second.id}").fields(), ("do", "refuse")])
    file = page.bank.file
    assert page.ask("en/ledger").text.count("decided by Li Wei") == 1
    assert "(decided by Li Wei)" in entry_lines(file, file.ledger.entries)[-3]
    assert b"Li Wei" not in (file.folder / "entries").read_bytes()
    report = audit(page.bank.export_ledger(tmp_path / "a.ledger"))
    assert report.people == [{"job": second.id, "type": "approve", "person": "Li Wei"}]
    assert any("by Li Wei" in line for line in audit_lines(report))


def test_the_ledger_names_the_person_whose_options_run(page):
    page.add_settings("[page]\nrecord_names = true\n")
    job = page.gets(DESCRIBE)
    address, folder = f"en/jobs/{job.id}", JobFolder.of(page.bank.file.home, job.id)

    def recorded():
        return [*page.bank.file.people().values()], folder.options

    for _ in range(2):  # a double click
        assert page.enter_as("li", Role.APPROVER).ask(address, {"do": "approve"}).status == 303
    page.enter_as("wu", Role.APPROVER)
    stricter = {"do": "approve", "options.min_rows": "20"}
    assert "yours were not used" in page.ask(address, stricter).text
    assert recorded() == (["li"], {})

    page.bank.act_for("wu")
    job.approve(consent=["bank-c"], tell=str)
    assert recorded() == (["wu"], {"consent": ["bank-c"]})
    assert "approved again by wu; this replaces the approval of li" in page.ask(address).text
    with pytest.raises(InvalidConfig, match="cannot change"):
        Consortium(folder.path.parents[1]).job(job.id).approve(min_rows=20, tell=str)
    assert recorded() == (["wu"], {"consent": ["bank-c"]})
    page.bank.act_for("")  # as a command does
    job.approve(tell=str)
    assert recorded() == ([], {})


@pytest.mark.parametrize("user_header", ["", "X-User"])
def test_a_restored_folder_lets_nobody_in_until_the_operator_gives_access_anew(page, user_header):
    member = page.access.folder.parent
    page.bank.file.create()
    unopened = page.link()
    page.enter_as("li", Role.APPROVER)
    address, headers = "en/ledger", {}
    if user_header:
        move(page, socket="/run/page.sock", url=URL, user_header=user_header)
        address, headers = "/p2pfl/en/ledger", OUTSIDE | {user_header: "li"}
    assert page.ask(address, **headers).status == 200

    (member / "ledger" / "not-restored").unlink()
    refused = page.ask(address, **headers)
    assert (refused.status, "bank-" in refused.text) == (403, False)
    too_early = CliRunner().invoke(page_app, [str(member), "--user", "wu", "--role", "reader"])
    assert "seems to be restored" in str(too_early.exception)
    confirmed = CliRunner().invoke(ledger_app, ["ledger", str(member), "--confirm", "--yes"])
    assert "li will lose the roles: approver" in confirmed.output
    assert page.ask(address, **headers).status in (401, 403)
    assert page.ask(unopened).status in (401, 403)

    li = page.access.add_person("li", [Role.READER])
    if not user_header:
        assert page.ask(address).status == 401, "the old session stays dead"
        page.enter(li)
    assert page.ask(address, **headers).status == 200


def move(page, **place):
    page.access.begin(Place(**place))
    page.app = application(page.bank.file.home.path, page.bank.signer)


def test_behind_a_proxy_a_link_survives_a_preview_and_its_cookie_needs_tls(page):
    move(page, port=8000, url=URL)
    link = page.link()
    assert page.ask(link).status == 403, "only the stated host counts"
    assert "Sign in" in page.ask(link, **OUTSIDE).text
    assert page.ask(link, {}, **OUTSIDE | {"origin": "http://bank.example"}).status == 403
    entered = page.ask(link, {}, **OUTSIDE)
    assert "Secure" in entered.headers["set-cookie"]
    assert entered.headers["location"].startswith("/p2pfl/")
    page.cookie, page.base = entered.headers["set-cookie"].partition(";")[0], entered.headers["location"]
    assert f'href="{page.base}en/jobs"' in page.ask("en/", **OUTSIDE).text
    assert page.ask(page.base.removeprefix("/p2pfl"), **OUTSIDE).status == 403


def test_a_name_in_a_header_counts_only_from_the_trusted_proxy(page):
    job = page.gets(DESCRIBE)
    page.access.add_person("李伟", [Role.APPROVER])
    address, named = f"/p2pfl/en/jobs/{job.id}", OUTSIDE | {"x-user": "李伟"}
    move(page, port=8000, url=URL)
    page.add_settings(f'[page]\nurl = "{URL}"\nsocket = "/run/page.sock"\nuser_header = "X-User"\n')
    page.app = application(page.bank.file.home.path, page.bank.signer)
    assert page.ask(address, **named).status == 401, "it still listens at a port"
    move(page, socket="/run/page.sock", url=URL, user_header="X-User")
    for wrong in ({"x-user": ""}, {"x-user": "wu"}, {"X-User": "李伟"}, {"origin": "https://other.example"}):
        assert page.ask(address, {"do": "approve"}, **named | wrong).status == 403
    assert job.waits_for_you
    assert page.ask(address, {"do": "approve"}, **named).headers["location"] == address


def test_sessions_outlive_a_start_only_at_the_same_socket(page):
    at_socket = Place(socket="/run/page.sock", url=URL)
    assert page.access.begin(at_socket) == 1
    page.link()
    assert page.access.begin(at_socket) == 0
    assert page.access.begin(Place(port=8000, url=URL)) == 1


@pytest.mark.parametrize(
    "settings",
    [
        {"url": "http://bank.example"},
        {"url": "https://bank.example/a/../b"},
        {"url": "https://bank.example/a?b"},
        {"url": URL, "user_header": "X-User"},
        {"url": URL, "socket": "page.sock"},
    ],
)
def test_unsafe_settings_are_refused(settings):
    with pytest.raises(InvalidConfig):
        validate(PageConfig, settings, "peer.toml")


def test_only_the_owner_can_replace_the_socket_and_only_its_group_can_connect():
    with tempfile.TemporaryDirectory() as folder:  # short enough for a socket
        path = Path(folder, "page.sock")
        with listen_at_path(path), pytest.raises(InvalidConfig, match="cannot listen"):
            listen_at_path(path)
        with listen_at_path(path), socket.socket(socket.AF_UNIX) as client:
            client.connect(str(path))
            assert stat.S_IMODE(path.stat().st_mode) == 0o660
        path.parent.chmod(0o770)
        with pytest.raises(InvalidConfig, match="could replace"):
            listen_at_path(path)
