"""A member restores a backup, moves, or changes the charter while jobs wait."""

import json
import shutil
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
import trio
import trio.testing
from libp2p.crypto.ed25519 import create_new_key_pair

from p2pfl.core.errors import InvalidConfig, WrongCharter
from p2pfl.core.ledger import End, Sign
from p2pfl.crypto.suite import suite
from p2pfl.gossip.consortium.status import job_status
from p2pfl.node import server
from p2pfl.node.charter.change import draft_change
from p2pfl.node.charter.drafts import Drafts
from p2pfl.node.charter.membership import unused_version
from p2pfl.node.charter.moves import new_addresses, unheard_move
from p2pfl.node.consortium import decisions, job_folder
from p2pfl.node.consortium.budgets import epsilon_spent_on, policy_total
from p2pfl.node.consortium.charter_history import MAX_OFFER, PAUSE, CharterHistory
from p2pfl.node.consortium.job_objects import job_in_force, own_job
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.consortium.runner import Runner
from p2pfl.node.consortium.scheduler import JobScheduler
from p2pfl.node.disk.charter_file import save_charter
from p2pfl.node.disk.home import change_settings, open_home
from p2pfl.node.disk.next_charter import remember_charter
from p2pfl.node.disk.state_file import Owner
from p2pfl.node.disk.upload_log import UPLOAD_LOG_FILE, LogContents, UploadLog
from p2pfl.node.libp2p.channel import ChannelTransport, Unlisted
from p2pfl.node.startup import begin_training
from p2pfl.node.switch import switch_to_next_charter
from p2pfl.studies.job.history import _has_lost_record
from tests.living import Living, free_ports
from tests.node.charter.versions import new_home, signed_by
from tests.node.consortium.offline import Offline
from tests.node.consortium.sharing import trial_in
from tests.node.libp2p.channels import meet
from tests.pump import charter_for

A, B, C, D = "bank-a", "bank-b", "bank-c", "bank-d"
MOVED = "/ip4/127.0.0.1/tcp/4002"  # never dialed


def change(banks, invite=(), without=()):
    """Bring a next version into force at all who are in it."""
    banks.carry()
    stay = [open_home(folder) for name, folder in banks.folders.items() if name not in without]
    new = [new_home(banks.folders[A].parent / "new", name) for name in invite]
    charter = signed_by(draft_change(stay[0], invite=invite, without=without), [*stay, *new])
    for home in stay:
        Drafts(home).keep_signed(charter)
        LedgerFile(switch_to_next_charter(home)).create()
    for home in new:
        save_charter(home.charter_path, charter)
    return charter


def backup(banks, name=B, *, left_out=("state", "not-restored")):
    banks.carry()
    folder = banks.folders[name]
    return shutil.copytree(folder, folder.with_name("backup"), ignore=shutil.ignore_patterns(*left_out))


def end_of(folder, *, is_older_release=False):
    file = LedgerFile(open_home(folder))
    identity = file.home.identity()
    refused = []
    history = CharterHistory(file, print, lambda _, reason: refused.append(reason))
    terms = (suite("aes"), create_new_key_pair(identity.seed()), file.charter.hash(), file.charter.roster(), print)
    transport = ChannelTransport(*terms, history=None if is_older_release else history)
    return SimpleNamespace(id=identity.peer_id, transport=transport, history=history, refused=refused, file=file)


def errors_of(dialing, listening):
    failures = trio.run(meet, dialing, listening, clock=trio.testing.MockClock(autojump_threshold=0))
    return [type(each.__cause__) for each in failures]


def ledger_of(folder):
    return LedgerFile(switch_to_next_charter(open_home(folder)))


def offer_of(*charters):
    return "\n".join(json.dumps(each.model_dump(mode="json", exclude_none=True)) for each in charters).encode()


@pytest.mark.parametrize("direction", [1, -1])
def test_a_snapshot_gets_all_versions_whoever_dials_and_counts_as_restored(banks, direction):
    old = backup(banks, left_out=())
    change_settings(open_home(banks.folders[B]), {"announce": [MOVED]})
    change(banks)
    change(banks)
    assert errors_of(*[end_of(old), end_of(banks.folders[A])][::direction]) == [WrongCharter] * 2
    file = ledger_of(old)
    assert (file.charter.version, len(file.ledger.versions), file.is_restored) == (3, 3, True)
    assert (unused_version(file.home, "banks"), file.home.config.announce) == (4, (MOVED,))


def test_a_member_that_has_joined_since_brings_the_charter(banks, tmp_path):
    old = backup(banks)
    change(banks, invite=[D])
    assert errors_of(end_of(tmp_path / "new" / D), end_of(old)) == [WrongCharter] * 2
    assert D in ledger_of(old).charter.names()


def test_only_a_present_member_gets_versions_and_only_those_that_it_has_signed(banks):
    old = backup(banks, C)
    first = banks[A].file.charter.hash()
    change(banks)
    last = change(banks, invite=[D], without=[C])
    ahead, removed = end_of(banks.folders[A]), end_of(old)
    assert errors_of(removed, ahead) == [Unlisted, WrongCharter]
    assert ledger_of(old).charter.version == 1
    for peer in (removed.id, "a stranger", last.member(D).peer_id):
        assert not ahead.history.offer(peer, first)
    assert ahead.history.offer(last.member(B).peer_id, bytes.fromhex(last.continues)).count(b"\n") == 1


@pytest.mark.parametrize("is_ahead", [True, False])
def test_a_peer_that_passes_no_versions_is_refused_as_before(banks, is_ahead):
    old = backup(banks)
    change(banks)
    ends = end_of(old, is_older_release=not is_ahead), end_of(banks.folders[A], is_older_release=is_ahead)
    assert errors_of(*ends) == [WrongCharter] * 2
    assert ledger_of(old).charter.version == 1


def test_an_invalid_offer_changes_nothing(banks, tmp_path):
    old = backup(banks, left_out=())
    a, c = (open_home(banks.folders[name]) for name in (A, C))
    without_it = signed_by(draft_change(a, without=[B]), [a, c])
    other_key = signed_by(draft_change(a, invite=[B]), [a, c, new_home(tmp_path / "other", B)])
    second, third = change(banks), change(banks)
    incomplete = second.model_copy(update={"signatures": {B: second.signatures[B]}})
    offers = [*map(offer_of, (without_it, other_key, incomplete, third)), offer_of(second, second)]
    offers += [b"\xff", b"[]", b"1", b"[" * 100_000, b'{"members": []}']
    end = end_of(old)
    for offer in offers:
        end.history.take("anybody", offer)
    file = ledger_of(old)
    assert (len(end.refused), len(file.ledger.versions), file.is_restored) == (len(offers), 1, False)


def test_strangers_share_one_turn_and_cannot_take_that_of_a_member(banks, monkeypatch):
    history = end_of(banks.folders[B]).history
    monkeypatch.setattr(trio, "current_time", lambda: 0.0)
    asking = [("x", MAX_OFFER + 1), ("x", 1), ("y", 1), (end_of(banks.folders[A]).id, 1)]
    assert [history.admits(*each) for each in asking] == [False, True, False, True]
    monkeypatch.setattr(trio, "current_time", lambda: PAUSE)
    assert history.admits("y", 1)


@pytest.mark.parametrize(("keys", "state"), [({"epsilon": 1.0}, "failed"), ({}, "running")])
def test_confirming_ends_a_job_with_dp_that_would_begin_again(banks, keys, state):
    job = banks.propose(approvers=[B, C], **keys)
    for name in (A, A, B, C):
        banks.step(name, job)
    file = ledger_of(backup(banks))
    file.confirm()
    assert file.states()[job.id] == state


@pytest.mark.parametrize(
    ("outcomes", "state", "fetches"),
    [({A: "done"}, "failed", False), ({A: "done", C: "done"}, "running", True)]
    + [({A: "done", C: outcome}, "running", False) for outcome in ("failed", "lapsed")],
)
def test_a_job_with_dp_that_all_others_have_ended_is_fetched_and_never_run(banks, outcomes, state, fetches):
    job = banks.propose(approvers=[B, C], epsilon=1.0)
    for name in (A, A, B, C):
        banks.step(name, job)
    for name, outcome in outcomes.items():
        end = End(job=job.id, outcome=outcome, result="ab" * 32 if outcome == "done" else None)
        decisions.end(banks[name].file, banks[name].signer, banks[name].file.find(job.id), end)
    banks.carry()
    file = ledger_of(backup(banks))
    file.confirm()
    assert file.states()[job.id] == state
    assert epsilon_spent_on(file, "loans") == epsilon_spent_on(banks[B].file, "loans")
    if state == "running":
        entries = file.find(job.id)
        members = job_status(file.ledger, entries, B).participants
        runner = Runner(job_in_force(file, entries), entries, members, None, SimpleNamespace(linked={A, C}), print)
        runner._attempt = AsyncMock(side_effect=AssertionError("it trains again"))
        runner._fetch = AsyncMock(side_effect=lambda *_: setattr(runner, "stopping", True))
        runner._kind = Mock(shared_result="average", colluders=lambda _: 1)
        trio.run(runner.run, clock=trio.testing.MockClock(autojump_threshold=0))
        assert runner._fetch.called == fetches


def test_confirming_ends_a_job_with_dp_whose_upload_log_is_as_old_as_the_backup(banks):
    job = banks.propose(approvers=[B, C], epsilon=1.0)
    for name in (A, A, B, C):
        banks.step(name, job)
    file = ledger_of(backup(banks))
    state = job_folder.JobFolder.of(file.home, job.id).path / "run/state"
    state.mkdir(parents=True)
    owner = Owner(file.find(job.id).first(Sign, B).charter, file.home.identity().peer_id)
    UploadLog(state / UPLOAD_LOG_FILE, owner, LogContents()).close()
    file.confirm()
    assert file.states()[job.id] == "failed"


def test_the_charters_own_training_waits_for_the_confirmation(banks, monkeypatch):
    file = ledger_of(backup(banks))
    process = AsyncMock(return_value=server.FINAL)
    monkeypatch.setattr(server, "run_process", process)
    monkeypatch.setattr(server, "Starts", Mock())
    charter = charter_for(3, 4)

    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(server._StandingPeer(file, print)._train, file.home, charter, trio.Event())
            await trio.sleep(3)
            assert not process.called
            file.confirm()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert process.called


def test_a_peer_that_only_trains_needs_the_confirmation_too(banks):
    old = backup(banks)
    with pytest.raises(InvalidConfig, match="--confirm"):
        begin_training(old, print, ())
    ledger_of(old).confirm()
    assert begin_training(old, print, ()).path == old


def test_a_job_whose_approval_is_lost_counts_for_the_total_of_policies(banks):
    with (banks.folders[B] / "peer.toml").open("a") as settings:
        settings.write(
            f'\n[[approve]]\nkinds = ["training"]\ndataset = "loans"\nproposers = {[A]}\nmembers = {[A, C]}\n'
        )
    old = backup(banks)
    banks.run(banks.propose(approvers=[B, C], epsilon=1.0))
    file = ledger_of(old)
    file.keep([each.line for each in banks[A].file.ledger.entries if isinstance(each.body.content, Sign | End)])
    file.refresh()
    assert policy_total(file, "loans").account.used > 0
    assert policy_total(ledger_of(banks.folders[B]), "loans").account.used == 0  # A person has approved it.


def test_signatures_without_their_proposals_count_for_budgets_and_guards(banks):
    old = backup(banks)
    change(banks)
    exact = banks.run(banks.propose(approvers=[B, C]))
    noisy = banks.propose(approvers=[B, C], epsilon=1.0)
    for name in (A, A, B, C):
        banks.step(name, noisy)
    change(banks)
    errors_of(end_of(old), end_of(banks.folders[A]))
    file = ledger_of(old)
    file.keep([each.line for each in banks[A].file.ledger.entries if isinstance(each.body.content, Sign | End)])
    file.refresh()
    assert [job.id for job in file.doubtful_jobs()] == [noisy.id]
    file.confirm()
    assert epsilon_spent_on(file, "loans") >= epsilon_spent_on(banks[B].file, "loans") > 0
    new = Offline({B: old})[B].propose({"kind": "toy"})
    file.refresh()
    lost = [each for each in own_job(file, file.find(new.id)).earlier() if _has_lost_record(each)]
    assert [(each.id, each.kind, list(each.datasets)) for each in lost] == [(exact.id, "toy", [A, B, C])]


def test_a_member_that_has_moved_is_told_to_send_its_draft_whose_address_then_counts(banks, p2pfl, tmp_path):
    said = p2pfl("change", banks.folders[A], "--announce", MOVED, "--wait", 0, code=1)
    assert "has not reached bank-b, bank-c" in said
    mail = shutil.copy(banks.folders[A] / "charter-2/charter.toml", tmp_path)
    p2pfl("charter", "join", mail, "--config", banks.folders[B])
    home = open_home(banks.folders[B])
    assert list(new_addresses(home, Drafts(home)).values()) == [[MOVED], [], []]
    assert not unheard_move(home)


def test_a_mailed_charter_comes_into_force_inside_the_folder(banks, tmp_path):
    old = backup(banks)
    save_charter(tmp_path / "charter.toml", change(banks))
    remember_charter(open_home(old), tmp_path / "charter.toml")
    ledger_of(old)
    (tmp_path / "charter.toml").unlink()
    assert ledger_of(old).charter.version == 2


def test_mailed_charters_skip_no_version(banks, p2pfl, tmp_path):
    old = backup(banks, left_out=())
    second, third = change(banks), change(banks)
    for charter, version in ((third, 1), (second, 2), (third, 3)):
        save_charter(tmp_path / "charter.toml", charter)
        said = p2pfl("charter", "join", tmp_path, "--config", old)
        assert ("each version after 1" in said) == (version == 1)
        assert ledger_of(old).charter.version == version
    file = ledger_of(old)
    assert (len(file.ledger.versions), unused_version(file.home, "banks"), file.is_restored) == (3, 4, True)


def test_a_signature_skips_no_version(banks, p2pfl, tmp_path):
    old = backup(banks)
    change(banks)
    save_charter(tmp_path / "charter.toml", change(banks))
    assert "p2pfl charter join" in p2pfl("charter", "sign", tmp_path, "--config", old, code=2)
    assert ledger_of(old).charter.version == 1


@pytest.mark.parametrize("has_trained", [True, False])
def test_a_member_that_had_left_joins_and_signs_with_its_old_folder(banks, p2pfl, tmp_path, monkeypatch, has_trained):
    change(banks, without=[C])
    monkeypatch.setattr("p2pfl.node.disk.next_charter.has_run", lambda _: has_trained)
    save_charter(tmp_path / "charter.toml", draft_change(open_home(banks.folders[A]), invite=[C]))
    for verb in ("join", "sign"):
        for name in (A, B, C):
            said = p2pfl("charter", verb, tmp_path, "--config", banks.folders[name])
    assert "the charter is in force" in said


def test_a_late_mail_does_not_replace_the_charter_in_force(banks, p2pfl, tmp_path):
    first = banks[A].file.charter
    second = change(banks, without=[C])
    for late in (second.model_copy(update={"signatures": {}, "salts": {}}), first):
        save_charter(tmp_path / "charter.toml", late)
        p2pfl("charter", "join", tmp_path, "--config", banks.folders[B])
        assert open_home(banks.folders[B]).config.charter == "charter-2/charter.toml"
        p2pfl("charter", "sign", tmp_path, "--config", banks.folders[B], code=2)


def test_a_series_that_will_lapse_is_named_and_is_proposed_again_as_a_series(banks, p2pfl, tmp_path, monkeypatch):
    jobs = banks[A].propose(like=trial_in(tmp_path), parameters={"lr": [1, 2, 3]}, tell=print).series()
    homes = [open_home(folder) for folder in banks.folders.values()]
    save_charter(tmp_path / "charter.toml", signed_by(draft_change(homes[0]), homes))
    banks.carry()
    said = p2pfl("charter", "sign", tmp_path, "--config", banks.folders[B])
    assert f"jobs {', '.join(job.id[:8] for job in jobs)} will lapse" in said
    change(banks)
    monkeypatch.setattr(job_folder, "KEPT_BYTES", 0)  # Every model counts as large.
    JobScheduler(banks[A].file, banks[A].signer, None, None, print)._take_earlier_jobs()
    again = banks[A].propose(like=jobs[-1], tell=print)
    assert [row.parameters["lr"] for row in again.series_results()] == [1, 2, 3]
    assert len(banks[A].propose(like=again, tell=print).series()) == 1


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("online", [A, D])
def test_a_restored_peer_finds_a_moved_or_new_member_by_a_mailed_charter(banks, p2pfl, tmp_path, online):
    def move(folder):
        address = [f"/ip4/127.0.0.1/tcp/{free_ports(1)[0]}"]
        change_settings(open_home(folder), {"listen": address, "announce": address, "proxy": "none"})

    change_settings(open_home(banks.folders[B]), {"listen": ["/ip4/127.0.0.1/tcp/0"]})  # Nobody can dial it.
    old = backup(banks)
    change(banks, invite=[D])
    banks.folders[D] = tmp_path / "new" / D
    move(banks.folders[A])
    move(banks.folders[D])
    save_charter(tmp_path / "charter.toml", change(banks))
    with Living({online: banks.folders[online], B: old}) as living:
        p2pfl("charter", "join", tmp_path, "--config", old)
        living.start()
        assert len(living[B].file.ledger.versions) == 3
