"""A standing peer asks the linked members for their release, and people are told who must upgrade."""

import json
from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock

from p2pfl.core.errors import InvalidConfig, Unreachable
from p2pfl.node.consortium import releases
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.peer_state import SERVE_LOCK, PeerState, write_peer_state
from p2pfl.node.disk.store import exclusive
from p2pfl.node.jobs.kind import kind_named
from p2pfl.node.monitoring.doctor_messages import RELEASE
from tests.node.consortium.proposing import propose
from tests.web.browser import Browser

CHARTER = SimpleNamespace(members=[SimpleNamespace(name=name, peer_id=name) for name in "abcd"])


def test_a_member_is_asked_on_each_new_link_and_again_after_no_answer(monkeypatch):
    running, linked, asking = {"b": "0.10.0", "d": "0.10.0"}, {"b", "c"}, releases.Releases()

    async def release_of(_, peer):
        if peer not in running:
            raise Unreachable("no answer")
        return running[peer]

    async def known_after(seconds):
        await trio.sleep(seconds)  # virtual time
        return asking.received

    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(asking.keep, None, CHARTER, lambda: linked)
            assert await known_after(1) == {"b": "0.10.0"}
            linked.remove("b")
            assert await known_after(1) == {}
            running.update(b="0.11.0", c="0.11.0")
            linked.add("b")
            assert await known_after(releases.TIMEOUT_SECONDS) == {"b": "0.11.0", "c": "0.11.0"}
            nursery.cancel_scope.cancel()

    monkeypatch.setattr(releases, "_release_of", release_of)
    trio.run(main, clock=MockClock(autojump_threshold=0))


def test_propose_jobs_and_the_page_name_an_older_member_until_it_has_answered(banks, p2pfl):
    bank, folder = banks["bank-a"], banks.folders["bank-a"]
    bank.file.create()
    note = f"bank-c runs p2pfl 0.10.0, and bank-a runs {RELEASE}; if bank-c cannot read"
    with exclusive(bank.file.folder, "held", SERVE_LOCK):
        write_peer_state(bank.file, PeerState(releases={"bank-b": RELEASE, "bank-c": "0.10.0"}))
        job, _, told = propose(banks, kind="describe", columns=["income"])
        page = Browser(folder).enter()
        for text in (told, p2pfl("jobs", folder, job.id), page.ask(f"en/jobs/{job.id}").text):
            assert note in text
            assert text.count("must upgrade") == 1
        assert "须先升级 p2pfl" in page.ask(f"zh/jobs/{job.id}").text
        banks.carry()
        banks["bank-c"].job(job.id).refuse()
        banks.carry()
        assert not job.view().upgrade_notes


@pytest.mark.parametrize(
    ("claims", "is_named"),
    [
        ({"b": "0.9.0"}, True),
        ({"b": "0.10.0", "a": "0.10.0"}, False),
        ({"b": RELEASE, "a": "99"}, True),
        ({"b": "99"}, False),
        ({"b": "0.1 <b>"}, False),
        ({}, False),
    ],
)
def test_only_a_release_before_the_proposers_is_named(claims, is_named):
    assert bool(PeerState(releases=claims).upgrade_notes("a", ["a", "b"])) == is_named


@pytest.mark.parametrize(
    ("values", "section"), [({"target": "default"}, "training"), ({"kind": "describe", "columns": ["income"]}, "study")]
)
def test_a_key_of_a_newer_release_asks_for_an_upgrade(banks, values, section):
    job, _, _ = propose(banks, **values)
    path = JobFolder.of(banks["bank-a"].file.home, job.id).files / "terms.json"
    content = json.loads(path.read_text())
    content["terms"][section]["newer"] = 1
    path.write_text(json.dumps(content))
    with pytest.raises(InvalidConfig, match=r"newer: unknown key.*upgrade p2pfl"):
        job.terms()


def test_a_kind_of_a_newer_release_asks_for_an_upgrade():
    with pytest.raises(InvalidConfig, match="upgrade p2pfl"):
        kind_named("newer")
