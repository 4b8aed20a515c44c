"""What is worth a notice is announced once, and with nothing of any data."""

import time

import pytest

from p2pfl.commands.text.jobs import describe_job, list_jobs
from p2pfl.core.ledger import End
from p2pfl.gossip.consortium.limits import DAY
from p2pfl.node.charter.drafts import Drafts
from p2pfl.node.consortium import decisions
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.metrics import StandingMetrics
from p2pfl.node.consortium.peer_state import PeerState
from p2pfl.node.disk.charter_file import save_charter
from p2pfl.node.disk.table_warnings import keep_table_warnings
from p2pfl.node.upkeep import notice_monitor
from p2pfl.node.upkeep.notice_monitor import NoticeMonitor
from p2pfl.node.upkeep.notices import inert
from p2pfl.tables.notes import Note, merged

ALL_HERE = PeerState(linked=("bank-a", "bank-b", "bank-c"))
OTHERS = ("bank-b", "bank-c")


@pytest.fixture
def look(banks, monkeypatch):
    """Return the news of bank-b. Each look is that of a restarted peer."""
    monkeypatch.setattr(notice_monitor, "free_bytes", lambda _: 10**12)

    def news(days=0.0):
        file = banks["bank-b"].file
        return NoticeMonitor(file).news(file.home, ALL_HERE, time.time() + days * DAY)

    banks.carry()
    assert news() == []
    return news


def events(notices):
    return [notice.event for notice in notices]


def test_a_job_is_announced_once_when_it_waits_and_once_when_it_ends(banks, look):
    job = banks.propose()
    (waits,) = look()
    assert (waits.event, waits.about) == ("job_waits", job.id)
    assert waits.subject == f"p2pfl bank-b: job {job.id[:8]} waits for you"
    assert look() == []
    for name in OTHERS:
        banks[name].job(job.id).approve()
    banks.carry()
    banks.run(job)
    for name in OTHERS:
        banks.step(name, job)
    assert events(look()) == ["job_ended"]
    banks.step("bank-a", job)
    assert look() == []


def test_a_failure_is_announced_without_its_error(banks, look):
    job = banks.propose(approvers=OTHERS, note="the mean is 61.5")
    for name in ("bank-a", "bank-a", *OTHERS):
        banks.step(name, job)
    bank = banks["bank-b"]
    JobFolder.of(bank.file.home, job.id).note_problem("row 17: income 48,213 is too large")
    decisions.end(bank.file, bank.signer, bank.file.find(job.id), End(job=job.id, outcome="failed"))
    (failed,) = look()
    assert failed.event == "job_failed"
    assert "it failed at bank-b" in failed.text
    assert "48,213" not in failed.model_dump_json()
    assert "61.5" not in failed.model_dump_json()


def test_a_proposal_that_comes_and_goes_unanswered_is_no_news(banks, look):
    banks.propose().withdraw()
    banks.carry()
    assert look() == []


def test_a_job_waits_for_a_person_only_when_its_policy_has_given_up(banks, look):
    policy = {"kinds": ["toy"], "proposers": ["bank-a"], "members": ["bank-a", "bank-c"], "dataset": "loans"}
    banks.configure("bank-b", lambda values: values.update(approve=[policy]))
    job = banks.propose()
    assert look() == []
    JobFolder.of(banks["bank-b"].file.home, job.id).note_problem("policy 1 does not approve it")
    assert events(look()) == ["job_waits"]


def test_an_approval_is_announced_two_days_before_it_lapses(banks, look):
    banks.propose(approvers=["bank-b"])
    assert look(days=11.9) == []
    (lapses,) = look(days=12.1)
    assert (lapses.event, "It waits for bank-c." in lapses.text) == ("approval_lapses", True)
    assert look(days=13) == []


def test_a_change_that_waits_is_announced_and_is_a_metric(banks, look):

    file = banks["bank-b"].file
    present = file.charter
    following = {"version": 2, "continues": present.hash().hex(), "signatures": {}, "salts": {}}
    (file.home.path / "charter-2").mkdir()
    save_charter(file.home.path / "charter-2/charter.toml", present.model_copy(update=following))
    (change,) = Drafts(file.home).open()
    assert [(notice.event, notice.about) for notice in look()] == [("change_waits", change.id)]
    metrics = {family.name: family.samples for family in StandingMetrics(file, ALL_HERE).collect()}
    assert metrics["p2pfl_changes_waiting_for_you"][0].value == 1
    assert metrics["p2pfl_disk_free_bytes"][0].value > 0


def test_a_member_is_announced_after_six_hours_away_in_a_row(banks, look):
    file = banks["bank-b"].file
    watch = NoticeMonitor(file)

    def away(hour, *linked):
        return [notice.about for notice in watch.news(file.home, PeerState(linked=linked), hour * 3600.0)]

    assert away(0, "bank-a") == away(5, "bank-a", "bank-c") == away(6, "bank-a") == away(11, "bank-a") == []
    assert away(12, "bank-a") == ["bank-c"]
    assert away(13, "bank-a") == []


def test_a_member_behind_a_neighbor_is_not_away(banks, look):
    file = banks["bank-b"].file
    watch = NoticeMonitor(file)
    peer = PeerState(linked=("bank-a",), indirect=("bank-c",))
    assert watch.news(file.home, peer, 0.0) == watch.news(file.home, peer, 7 * 3600.0) == []


def test_a_disk_that_wavers_around_its_limit_is_announced_once(look, monkeypatch):
    seen = []
    for day, free in [(0, 10**8), (0.1, 10**12), (0.2, 10**8), (0.3, 10**12), (2, 10**12), (3, 10**8)]:
        monkeypatch.setattr(notice_monitor, "free_bytes", lambda _, free=free: free)
        seen.append(events(look(day)))
    assert seen == [["disk_low"], [], [], [], [], ["disk_low"]]


def test_a_title_has_no_markup_no_link_and_no_mention(banks, look):
    banks.propose(title="<!channel> [pay](https://pay.example) @all **now** `x`")
    (waits,) = look()
    title = waits.text.splitlines()[0].partition("title: ")[2]
    assert not {*"<>[]@*`/:."} & {*title}
    assert "channel" in title
    assert inert("10.1.2.3 a\N{FULLWIDTH FULL STOP}cn").count("\N{ONE DOT LEADER}") == 4
    assert inert("收入 größe, dose 1.5\nBcc") == "收入 größe, dose 1.5\N{REPLACEMENT CHARACTER}Bcc"


def test_a_warning_on_the_table_is_announced_without_cells_and_shown_first(banks, look):
    job = banks.propose(approvers=OTHERS)
    own = banks["bank-b"].job(job.id)
    folder = own.terms().folder
    keep_table_warnings(folder, [Note("clipped", "outside 0 to 100 in row 3", "age"), Note("decimal", "commas")])
    assert look() == []
    (warning,) = merged([Note("unreadable", "'Smith' in 4,711 rows", "@debt")])
    keep_table_warnings(folder, [warning.after("loans.csv")])
    (early,) = look()
    assert look() == []
    banks.run(job)
    for name in OTHERS:
        banks.step(name, job)
    (ended,) = look()
    assert events([early, ended]) == ["table_warning", "job_ended"]
    for notice in (early, ended):
        assert notice.subject.endswith("with a WARNING on your table")
        assert notice.text.startswith(f"WARNING on your table: values are missing or cannot be read ({inert('@debt')})")
        assert "Smith" not in notice.text
        assert "4,711" not in notice.text
    lines = describe_job(own)
    assert [line for line in lines if "Smith" in line] == lines[:1] == [f"WARNING: loans.csv: {warning}"]
    assert "WARNING on your table" in list_jobs(banks["bank-b"], every=False)[1]
    with pytest.warns(UserWarning, match="your table: .*Smith"):
        own.result()
    assert not job.view().warnings
