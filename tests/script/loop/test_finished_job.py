"""A script that joins a finished job saves its result. `tests/histories` has that with real peers."""

import shlex
import sys
import threading
from contextlib import closing, contextmanager, nullcontext, suppress
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from torch.optim import lr_scheduler

import p2pfl
from p2pfl.core.errors import InvalidConfig, RoundFailed
from p2pfl.core.upload_log import Checkpoint
from p2pfl.learning.tensors.raw_torch import raw_of
from p2pfl.learning.tensors.tensor_codec import encode
from p2pfl.node.disk.answered_rounds import note_answered
from p2pfl.node.disk.checkpoints import Checkpoints
from p2pfl.node.disk.kept_file import KeptFile
from p2pfl.node.disk.run_files import STATE_FOLDER
from p2pfl.node.jobs.training.script.steps import ScriptSteps
from p2pfl.script import frameworks
from p2pfl.script.links import opening
from p2pfl.script.links.peer_link import PeerLink
from p2pfl.script.links.stored_keep import stored_keep
from p2pfl.script.loop import lifetime
from p2pfl.script.mistakes.saves_log import logging_saves
from p2pfl.script.role import SERIES_OUTPUT
from p2pfl.script.stops import ScriptStopped
from tests.script.paying_peer import ROUNDS, Paying, make_members, new_model
from tests.script.pipes import Pipes
from tests.script.small_loop import network, own_folder, train, with_optimizer  # noqa: F401
from tests.script.stand_in import Crash, ResumableStandIn, run_ranks, verify_success


@contextmanager
def missed_end(script, **training):
    """Yield the peer of a job that has gone on to its end after `script` has crashed."""
    with ResumableStandIn(network(), 4, crash_before=2).as_peer(**training) as peer:
        with pytest.raises((Crash, RoundFailed)):
            script()
        peer.finish()
        yield peer


def has_result(peer):
    return all(torch.equal(tensor, peer.tensors[name]) for name, tensor in torch.load("model.pt").items())


def program(total=8, steps=iter, save=torch.save):
    model, optimizer = with_optimizer()
    federation = p2pfl.join("bank", model, keep=[optimizer], total_steps=total)
    seen = []
    for step in steps(federation):
        seen.append(step)
        for _ in federation.batches(range(4)) if total is None else federation.epoch(range(4)):
            train(model, optimizer)
        if federation.step():
            save(model.state_dict(), "model.pt")
    return seen


LOOPS = {
    "for": (8, iter, [7]),
    "batches": (None, iter, [3]),
    "epoch": (2, iter, [1]),
    "inside an epoch": (1, iter, [0]),
    "epoch in a range": (2, lambda each: range(each.steps_done // 2 * 2, 2), [0, 1]),
    "while": (8, lambda each: iter(lambda: None if each.is_finished else each.steps_done, None), [7]),
    "range": (8, lambda each: range(each.steps_done, 8), [7]),
    "whole epochs": (8, lambda each: range(each.steps_done // 2 * 2, 8), [6, 7]),
}


@pytest.mark.parametrize("training", [{}, {"topology": "ring"}, {"window": 60}])
@pytest.mark.parametrize(("total", "steps", "repeated"), LOOPS.values(), ids=LOOPS)
def test_the_last_step_is_repeated_once_and_saves_the_result(total, steps, repeated, training):
    if total in (1, 2) and "window" in training:
        pytest.skip("a window rules out rounds inside epochs")
    with missed_end(lambda: program(total, steps), **training) as peer:
        assert program(total, steps) == repeated
        assert has_result(peer)
        assert program(total, steps) == []
    assert len(peer.answers) == 2


def test_a_loop_without_an_end_is_still_refused():
    with missed_end(program), pytest.raises(InvalidConfig, match="after the last round"):
        program(steps=lambda _: range(9))


@pytest.mark.parametrize("fails", ["never", "in the last pass", "after the loop"])
def test_keep_is_as_it_was_at_the_last_step(fails, monkeypatch):
    def script(crashes_at=None):
        model, optimizer = with_optimizer()
        schedule = lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=4)
        federation = p2pfl.join("bank", model, keep=[optimizer, schedule, log := {"epochs": []}], total_steps=4)
        for epoch in federation:
            train(model, optimizer)
            schedule.step()
            federation.step()
            if epoch == crashes_at:
                raise Crash
            log["epochs"].append(epoch)
        return log["epochs"]

    with ResumableStandIn(network(), 4).as_peer():
        with suppress(Crash):
            script(3 if fails == "in the last pass" else None)
        if fails == "after the loop":
            monkeypatch.setattr(sys, "last_value", Crash(), raising=False)
        assert script() == ([] if fails == "never" else [0, 1, 2, 3])


@pytest.mark.parametrize("has_sent_update", [False, True])
def test_an_accountant_without_stored_states_is_lost_only_if_a_round_was_trained(monkeypatch, has_sent_update):
    monkeypatch.setitem(sys.modules, "opacus.accountants", SimpleNamespace(IAccountant=torch.optim.Optimizer))
    with ResumableStandIn(network(), 4).as_peer() as peer:
        peer.finish()
        if has_sent_update:
            note_answered(peer._run, 0)
        link = Mock(**{"_peer.home.return_value.run_path": peer._run, "terms.return_value.charter.training.rounds": 0})
        peer.outcome = lambda: PeerLink.outcome(link)
        peer.stored_keep = lambda: stored_keep(peer._run)
        with pytest.raises(ScriptStopped, match="accountant-lost") if has_sent_update else nullcontext():
            assert program() == [7]


def test_evaluate_gets_the_result():
    def evaluate(model):
        torch.save(model.state_dict(), "model.pt")
        return {}

    model, optimizer = with_optimizer()
    with missed_end(program) as peer:
        for _ in p2pfl.join("bank", model, evaluate=evaluate):
            train(model, optimizer)
    assert has_result(peer)


def test_a_script_that_only_wants_the_model_gets_it_and_leaves_the_step_to_the_next():
    with missed_end(program) as peer:
        with p2pfl.join("bank", model := network(), total_steps=8):
            assert torch.equal(model.bias, peer.tensors["bias"])
        assert program() == [7]


def test_a_script_that_leaves_its_old_file_has_not_run_to_its_end(tmp_path, monkeypatch):
    monkeypatch.setenv(SERIES_OUTPUT, str(tmp_path))
    with missed_end(program):
        program(save=lambda *_: Path("log.txt").touch())
        with pytest.warns(UserWarning, match="without saving the result"):
            lifetime._abandon_all()
        assert program() == [7]


@pytest.mark.parametrize("written", ["model.pt", "last.pt", "history.npy"])
def test_only_files_beside_the_deployed_one_may_stay_old(tmp_path, monkeypatch, written):
    monkeypatch.setenv(SERIES_OUTPUT, str(tmp_path))
    with missed_end(program) as peer:
        Path("epoch-1").mkdir()
        for name in ("best.pt", "epoch-1/model.pt"):
            Path(name).write_bytes(Path("model.pt").read_bytes())
        program(save=lambda state, _: torch.save(state if written.endswith(".pt") else [], written))
        is_stale = written != "model.pt"
        with pytest.warns(UserWarning, match="result") if is_stale else nullcontext():
            lifetime._abandon_all()
        assert peer.begin_repeat() == is_stale


def test_a_kept_copy_of_an_earlier_round_is_named_after_a_repeated_step(tmp_path):
    def script():
        model, optimizer = with_optimizer()
        federation = p2pfl.join("bank", model, keep=[optimizer, best := {}], total_steps=4)
        for epoch in federation:
            train(model, optimizer)
            if federation.step() and epoch == 0:
                best.update({name: each.clone() for name, each in model.state_dict().items()})
        torch.save(best, "model.pt")

    with logging_saves(tmp_path), missed_end(script):
        script()
        with pytest.warns(UserWarning, match="has not saved the job's result"):
            lifetime._abandon_all()


def test_a_remote_script_repeats_its_last_step_once(monkeypatch):
    with missed_end(program) as peer:
        monkeypatch.setenv("P2PFL_VIA", "pipes")
        monkeypatch.setattr(opening, "run_command", Pipes(lambda _: nullcontext(peer)).dial)
        frameworks.open_link = opening.open_link  # `as_peer` restores it
        assert (program(), has_result(peer), program()) == ([7], True, [])


@pytest.mark.long
def test_a_remote_script_reports_its_end_where_python_starts_no_more_threads(tmp_path, monkeypatch):
    folder = make_members(tmp_path)[0]
    server = (
        "import io, pathlib; from p2pfl.script.links.remote.server import Wire, open_link, serve; "
        f"serve(Wire(io.FileIO(0), io.FileIO(1, 'w')), lambda job: open_link(pathlib.Path({str(folder)!r}), job))"
    )
    monkeypatch.setenv("P2PFL_VIA", shlex.join([sys.executable, "-c", server]))
    with opening.open_link(folder, None) as link, monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError))
        link.note_end()
    with opening.open_link(folder, None) as link:
        assert not link.begin_repeat()


def returning_rank(rank, loop):
    def script():
        return program(*LOOPS[loop][:2], save=lambda *arguments: rank or torch.save(*arguments))

    with missed_end(script) as peer:
        assert script() == LOOPS[loop][2]
        assert rank or has_result(peer)
        assert script() == []


@pytest.mark.long
@pytest.mark.parametrize("loop", ["batches", "whole epochs"])
def test_ranks_repeat_the_last_step_together(tmp_path, loop):
    verify_success(run_ranks(tmp_path, 2, returning_rank, loop))


@pytest.mark.parametrize("total", [None, ROUNDS])
def test_under_dp_the_repeated_step_reads_no_row(tmp_path, monkeypatch, total):
    member = Paying(make_members(tmp_path)[0], monkeypatch)
    result = {name: raw_of(tensor + 1) for name, tensor in new_model().state_dict().items()}
    monkeypatch.setattr(PeerLink, "load_last_average", lambda _, load: load(result) or result)
    member.connect = lambda: None
    ends = []
    federation = member.script(lambda federation, _: ends.append(federation.step()), total_steps=total)
    assert (ends, member.computed) == ([True], [])
    assert torch.equal(federation.model.bias, new_model().bias + 1)


@pytest.mark.parametrize("is_large", [False, True])
def test_keep_is_read_from_the_newest_intact_checkpoint(tmp_path, is_large):
    assert stored_keep(tmp_path) == b""
    folder, vector = tmp_path / STATE_FOLDER, torch.zeros(2).numpy()
    with closing(Checkpoints.open(folder, bytes(32), "peer", vector).checkpoints) as checkpoints:
        for round, state in enumerate([b"older", b"newer"], start=1):
            file = KeptFile.receive(folder, [memoryview(state)]) if is_large else None
            steps = Mock(kept=file or bytearray(state), _held={}, global_averages=0, untrained=(), _kept_round=round)
            checkpoints.persist(Checkpoint(round, vector, None), encode(ScriptSteps.state(steps), "it"), file)
    assert stored_keep(tmp_path) == b"newer"
    (folder / "round-2.checkpoint").write_bytes(b"damaged")
    assert stored_keep(tmp_path) == b"older"
    note_answered(tmp_path, 2)
    assert stored_keep(tmp_path) == b""


def test_a_restarted_script_says_where_it_goes_on(capsys):
    with ResumableStandIn(network(), 4, crash_before=2).as_peer():
        with pytest.raises(Crash):
            program()
        assert "goes on" not in capsys.readouterr().err
        assert program()[0] == 4
    assert "goes on at step 4 (counted from 0), in round 3 of 4" in capsys.readouterr().err
