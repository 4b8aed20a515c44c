"""How a mistake stops a script, and the ways around that."""

import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from sklearn.preprocessing import StandardScaler
from torch.optim import lr_scheduler

import p2pfl
from p2pfl.core.errors import InvalidConfig
from p2pfl.node.disk.mistakes_file import Mistake, add_mistake, forget_stops, last_stop, read_mistakes
from p2pfl.script import stop_kinds, stops, warning
from p2pfl.script.links import peer_link
from p2pfl.script.links.outcome import Outcome
from p2pfl.script.mistakes.end_check import check_last_join
from p2pfl.script.role import SERIES_OUTPUT
from p2pfl.script.stops import ScriptStopped, stop
from tests.script import stand_in
from tests.script.small_loop import INPUTS, network, own_folder, peer_of, train, with_optimizer  # noqa: F401

BY_ROWS = Mistake("gradients-not-cleared", "it is odd", "mend it")
BY_CODE = Mistake("schedule-length", "it is short", "mend it")
OF_PRIVACY = Mistake("schedule-follows-metric", "it leaks", "mend it")


def run_with(peer, in_round):
    model, optimizer = with_optimizer()
    with peer.as_peer(), p2pfl.join("a", model, keep=[optimizer]) as federation:
        for _ in federation:
            train(model, optimizer)
            in_round()


@pytest.fixture
def records(monkeypatch):
    stored = []
    monkeypatch.setattr(warning, "_destination", SimpleNamespace(store=stored.append, early=[]))
    return stored


def test_a_caught_stop_sends_nothing_and_the_corrected_script_takes_over(records):
    def catch():
        with suppress(Exception):
            stop(BY_ROWS)

    peer = peer_of(2)
    with pytest.raises(ScriptStopped, match=r"it is odd; mend it; .* --allow gradients-not-cleared$"):
        run_with(peer, catch)
    assert (peer.answers, records) == ([], [replace(BY_ROWS, outcome="stopped")])
    run_with(peer, lambda: None)
    assert len(peer.answers) == 2


def test_an_allowed_kind_warns_and_is_recorded(records):
    p2pfl.allow(BY_ROWS.kind)
    peer = peer_of(1)
    with pytest.warns(p2pfl.ScriptWarning, match="it is odd"):
        run_with(peer, lambda: stop(BY_ROWS))
    assert records == [replace(BY_ROWS, outcome="allowed")]
    with pytest.raises(ScriptStopped):
        stop(BY_CODE)


def test_a_misspelled_kind_is_refused():
    with pytest.raises(InvalidConfig, match=r"did you mean gradients-not-cleared\?"):
        p2pfl.allow("gradients-not-clear")


def test_nothing_allows_what_voids_epsilon(monkeypatch):
    with pytest.raises(InvalidConfig, match="cannot be allowed"):
        p2pfl.allow(OF_PRIVACY.kind)
    monkeypatch.setenv("P2PFL_ALLOW", OF_PRIVACY.kind)
    with pytest.raises(ScriptStopped, match=r"mend it$"):
        stop(OF_PRIVACY)


def give_dp(monkeypatch, **values):
    charter = stand_in._charter
    values["privacy"] = object()
    monkeypatch.setattr(stand_in, "_charter", lambda **training: SimpleNamespace(**vars(charter(**training)) | values))


def test_under_dp_only_what_no_row_causes_stops_a_script_that_has_joined(monkeypatch):
    give_dp(monkeypatch)
    peer = peer_of(2)
    run_with(peer, lambda: stop(BY_ROWS))  # Not even as a warning that is an error, as all are here.
    assert len(peer.answers) == 2
    with pytest.raises(ScriptStopped):
        run_with(peer_of(2), lambda: stop(BY_CODE))


def test_under_member_level_dp_no_filter_raises_a_warning_about_the_update(monkeypatch, capsys):
    give_dp(monkeypatch, budget=object())
    peer = peer_of(2)
    peer.of_train = {"warnings": ["bias reached 70"]}
    run_with(peer, lambda: None)
    assert "bias reached 70" in capsys.readouterr().err


def test_under_dp_replaced_frozen_weights_stop_a_script_before_its_hello(monkeypatch):
    give_dp(monkeypatch)
    model = torch.nn.Sequential(torch.nn.Linear(70, 70).requires_grad_(False), torch.nn.Linear(70, 1))
    peer = stand_in.StandIn(model, 2)
    with peer.as_peer(), pytest.warns(p2pfl.ScriptWarning, match="left the loop"), p2pfl.join("a", model) as federation:
        next(iter(federation))
    model[0].weight.data += 1
    monkeypatch.setattr(peer, "exchange", lambda *_: pytest.fail("it has said hello"))
    with peer.as_peer(), pytest.raises(ScriptStopped, match="--allow weights-overwritten"):
        next(iter(p2pfl.join("a", model)))


@pytest.mark.parametrize("batches", [1, 2])
def test_under_member_level_dp_one_more_batch_does_not_stop_a_schedule(monkeypatch, records, batches):
    give_dp(monkeypatch)
    model, optimizer = with_optimizer()
    schedule = lr_scheduler.CosineAnnealingLR(optimizer, 6)
    with peer_of(7).as_peer() as peer, p2pfl.join("a", model, keep=[optimizer, schedule]) as federation:
        for _ in federation:
            for _ in range(batches):
                train(model, optimizer)
                schedule.step()
    assert len(peer.answers) == 7
    assert ("schedule-length" in [each.kind for each in records]) == (batches == 2)


def test_nothing_allows_a_scaler_from_own_rows_under_dp_sgd(monkeypatch):
    give_dp(monkeypatch, is_private_script=True)
    p2pfl.allow("local-inputs")
    scaler = StandardScaler().fit(INPUTS.numpy())  # noqa: F841 - `join` looks at the variables
    with peer_of(1).as_peer(), pytest.raises(ScriptStopped, match=r"voids epsilon.*public rows, pass same=\{\}$"):
        p2pfl.join("a", network())


def test_only_a_new_script_clears_the_record_of_a_stop(tmp_path, records):
    peer = SimpleNamespace(home=lambda: SimpleNamespace(run_path=tmp_path), connect=lambda: None)
    link = peer_link.PeerLink(peer)
    link.connect()
    add_mistake(tmp_path, stopped := replace(BY_ROWS, outcome="stopped"))
    link.connect()
    assert last_stop(tmp_path) == stopped
    peer_link.PeerLink(peer).connect()
    assert last_stop(tmp_path) is None


def test_the_record_forgets_a_stop_and_keeps_what_was_allowed(tmp_path):
    stopped, allowed = (replace(BY_ROWS, outcome=outcome) for outcome in ("stopped", "allowed"))
    add_mistake(tmp_path, allowed)
    add_mistake(tmp_path, stopped)
    assert last_stop(tmp_path) == stopped
    forget_stops(tmp_path)
    assert read_mistakes(tmp_path) == [allowed]


@pytest.mark.parametrize("is_listed", [True, False])
def test_a_short_schedule_stops_and_a_longer_one_is_not_undone_by_its_stored_state(is_listed):
    def script(length):
        model, optimizer = with_optimizer()
        schedule = lr_scheduler.CosineAnnealingLR(optimizer, length)
        with peer.as_peer(), p2pfl.join("a", model, keep=[optimizer, schedule] if is_listed else []) as federation:
            for _ in federation:
                train(model, optimizer)
                federation.step()
                schedule.step()

    peer = peer_of(8)
    with pytest.raises(ScriptStopped, match="ends after 2 rounds, but the job has 8"):
        script(2)
    script(8)
    assert len(peer.answers) == 8


def test_without_a_launcher_the_end_of_the_loop_raises_what_is_wrong_with_the_result(monkeypatch):
    peer = peer_of(2)
    fault = Mistake("untrained-result", "it is untrained", "train again")
    monkeypatch.setattr(peer, "outcome", lambda: Outcome(fault))
    with pytest.warns(p2pfl.ScriptWarning), pytest.raises(ScriptStopped, match="--allow untrained-result"):
        run_with(peer, lambda: None)
    assert len(peer.answers) == 2


@pytest.mark.allow("worse-result")
def test_a_fault_of_the_result_follows_one_that_is_allowed(monkeypatch):
    peer = peer_of(2)
    faults = [Mistake(kind, "it is bad", "") for kind in ("worse-result", "few-averages", "few-averages")]
    monkeypatch.setattr(peer, "outcome", lambda: Outcome(faults.pop(0)))
    with pytest.warns(p2pfl.ScriptWarning), pytest.raises(ScriptStopped, match="--allow few-averages"):
        run_with(peer, lambda: None)


LATE = """
import atexit, p2pfl
from p2pfl.script.stops import Mistake, fail_at_exit
atexit.register(fail_at_exit, Mistake("saves-local", "it is local", ""))
file = open("unclosed.txt", "w")
file.write("whole")
"""


@pytest.mark.parametrize(("allowed", "code"), [("", 1), ("saves-local", 0)])
def test_a_finding_in_an_exit_handler_sets_the_exit_code_and_the_files_stay(tmp_path, monkeypatch, allowed, code):
    monkeypatch.setenv("P2PFL_ALLOW", allowed)
    ended = subprocess.run([sys.executable, "-c", LATE], capture_output=True, text=True, check=False)
    assert (ended.returncode, "--allow saves-local" in ended.stderr) == (code, bool(code))
    assert (tmp_path / "unclosed.txt").read_text() == "whole"


@pytest.mark.parametrize(("saves_result", "outcome"), [(False, "stopped"), (True, "warned")])
def test_local_weights_fail_the_script_unless_a_file_has_a_global_model(records, monkeypatch, saves_result, outcome):
    for member in "ab":
        Path("runs", member).mkdir(parents=True)
    monkeypatch.setenv(SERIES_OUTPUT, str(Path("runs/a").absolute()))
    model, optimizer = with_optimizer()
    with peer_of(2).as_peer():
        for _ in p2pfl.join("a", model, keep=[optimizer]):
            train(model, optimizer)
            torch.save(model.state_dict(), "last.pt")
    with ThreadPoolExecutor() as other_member:
        other_member.submit(torch.save, model.state_dict(), "runs/b/model.pt").result()
    if saves_result:
        torch.save(model.state_dict(), "model.pt")
    with pytest.warns(p2pfl.ScriptWarning, match="last.pt"):
        check_last_join()
    assert [each.outcome for each in records] == [outcome]


def test_local_weights_in_the_file_that_hooks_deploy_fail_the_script_beside_a_global_model(records, monkeypatch):
    monkeypatch.setenv(SERIES_OUTPUT, str(Path.cwd()))
    model, optimizer = with_optimizer()
    with peer_of(2).as_peer():
        for _ in p2pfl.join("a", model, keep=[optimizer]):
            train(model, optimizer)
            torch.save(model.state_dict(), "model.pt")
    torch.save(model.state_dict(), "last.pt")
    with pytest.warns(p2pfl.ScriptWarning, match="model.pt"):
        check_last_join()
    assert [each.outcome for each in records] == ["stopped"]


@pytest.mark.parametrize(("result", "outcome"), [("model.pt", "warned"), ("model.pth", "warned"), ("a.pt", "stopped")])
def test_a_checkpoint_for_restarts_may_lie_beside_the_deployed_model(records, monkeypatch, result, outcome):
    monkeypatch.setenv(SERIES_OUTPUT, str(Path.cwd()))
    model, optimizer = with_optimizer()
    with peer_of(2).as_peer():
        for _ in p2pfl.join("a", model, keep=[optimizer]):
            train(model, optimizer)
            torch.save(model.state_dict(), "model.ckpt")
    torch.save(model.state_dict(), result)
    with pytest.warns(p2pfl.ScriptWarning, match="model.ckpt"):
        check_last_join()
    assert [each.outcome for each in records] == [outcome]


@pytest.mark.filterwarnings("ignore::p2pfl.ScriptWarning")
@pytest.mark.parametrize("pause", [0, 1])
def test_a_guess_about_one_schedule_does_not_excuse_a_short_one(pause):
    model, optimizer = with_optimizer()
    long, short = (lr_scheduler.CosineAnnealingLR(optimizer, length) for length in (40, 1))
    with peer_of(8).as_peer(), pytest.raises(ScriptStopped, match="--allow schedule-length"):
        for round in p2pfl.join("a", model, keep=[optimizer, long, short]):
            train(model, optimizer)
            long.step()
            if round >= pause:
                short.step()


@pytest.mark.filterwarnings("ignore::p2pfl.ScriptWarning")
def test_a_near_jump_back_does_not_excuse_an_exact_one(records):
    model, optimizer = with_optimizer()
    peer = stand_in.StandIn(model, 4, lambda _, trained: trained + 1)
    own = None
    with peer.as_peer(), pytest.raises(ScriptStopped, match="--allow trains-alone"):
        for round in p2pfl.join("a", model, keep=[optimizer]):
            if own is not None:
                model.load_state_dict({key: each + 0.01 * (round == 1) for key, each in own.items()})
            train(model, optimizer)
            own = {key: each.clone() for key, each in model.state_dict().items()}
    assert [each.outcome for each in records if each.kind == "trains-alone"] == ["warned", "stopped"]


@pytest.mark.filterwarnings("ignore::p2pfl.ScriptWarning")
def test_an_idle_copy_does_not_excuse_a_stale_teacher():
    model, optimizer = with_optimizer()
    idle, teacher = deepcopy(model), deepcopy(model).eval()  # noqa: F841 - `join` looks at the variables
    peer = peer_of(2)
    peer.tensors = peer.initial = {key: each + 1 for key, each in peer.tensors.items()}
    with peer.as_peer(), pytest.raises(ScriptStopped, match="teacher has"):
        for _ in p2pfl.join("a", model, keep=[optimizer]):
            train(model, optimizer)


@pytest.mark.parametrize("is_other_job", [False, True])
def test_a_second_join_clears_only_the_failure_of_its_own_job(monkeypatch, is_other_job):
    monkeypatch.setattr(stops, "_failures", {})
    model, optimizer = with_optimizer()
    with peer_of(2).as_peer(), pytest.warns(p2pfl.ScriptWarning), p2pfl.join("a", model, keep=optimizer) as federation:
        next(iter(federation))
    with pytest.raises(ScriptStopped):  # as in `fit`, which the script then corrects
        stop(BY_ROWS)
    peer = peer_of(1)
    if is_other_job:
        terms = replace(peer.terms(), initial="other/start.safetensors")
        monkeypatch.setattr(peer, "terms", lambda: terms)
    run_with(peer, lambda: None)
    assert [each.kind for each in stops._failures.values()] == ["left-early"] * is_other_job


def test_each_kind_that_stops_has_a_row_in_the_reference():
    page = (Path(__file__).parents[2] / "docs/reference/training.md").read_text()
    rows = [
        line for line in page.partition("### Stops")[2].partition("### Warnings")[0].splitlines() if line[:3] == "| `"
    ]
    listed = {kind for row in rows for kind in re.findall("`(.*?)`", row.split("|")[1])}
    assert listed == stop_kinds.ALLOWABLE | stop_kinds.OF_PRIVACY
