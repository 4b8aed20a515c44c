"""`p2pfl.join`: a script as a member."""

import difflib
import itertools
import json
import os
import re
import runpy
import signal
import socket
import subprocess
import sys
import threading
from contextlib import ExitStack
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn

import p2pfl
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.trace import Bounded, Bounding, Evaluated, PeerStarted
from p2pfl.learning.starting_point import KINDS
from p2pfl.node.disk.charter_file import load_charter
from p2pfl.node.disk.federation import open_federation
from p2pfl.node.disk.home import open_home
from p2pfl.node.disk.run_files import FINISHED_FILE, MODEL_FILE
from p2pfl.node.jobs.training.recorder import Recorder
from p2pfl.node.jobs.training.script.channel import Channel, listen
from p2pfl.node.jobs.training.setup import Peer
from p2pfl.node.monitoring.status import status_of
from p2pfl.report.run_folder import open_run
from p2pfl.report.write import report
from p2pfl.script.arrays.weights import ArrayWeights
from p2pfl.script.links.tensor_keys import match
from p2pfl.script.links.waiting import LOOK_SECONDS, SILENT_SECONDS
from tests.living import living, make_consortium  # noqa: F401 - a fixture
from tests.models.joining import LOOPS, banks


def network(outputs=2):
    model = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3), nn.Linear(3, 3), nn.Linear(3, 3), nn.Linear(3, outputs))
    model[0].requires_grad_(False)
    model[3].weight = model[2].weight
    return model


def test_the_script_has_four_new_lines_and_none_indented():
    plain, after = ((LOOPS / name).read_text().splitlines()[1:] for name in ("plain.py", "joined.py"))
    assert len([line for line in difflib.ndiff(plain, after) if line.startswith("+ ") and line[2:]]) == 4


def test_the_charter_knows_what_is_frozen_tied_or_a_buffer(tmp_path):
    charter = open_federation(banks(tmp_path, nn.DataParallel(network()))[0] / "charter.toml").charter
    assert (charter.model.parameters, charter.model.averaged) == (4 * 3 + 12 + 3 + 8, "trained")


@pytest.mark.parametrize(
    ("model", "told"),
    [
        (lambda: network(5), r"has 4.weight of shape \[5, 3\], the charter's \[2, 3\]"),
        (lambda: network()[:4], r"lacks 4.bias \[2\]"),
        (lambda: network().append(nn.Linear(2, 1)), r"has 5.weight \[1, 2\], which the charter's lacks"),
        (lambda: nn.Sequential(network(5)), r"has 0.4.weight of shape \[5, 3\], the charter's \[2, 3\]"),
        (lambda: network().insert(0, nn.ReLU()), r"has 1.weight of shape \[3, 3\], the charter's \[3\]"),
    ],
)
def test_another_model_is_refused_with_the_first_difference(tmp_path, model, told):
    with (
        pytest.raises(InvalidConfig, match=f"^the script's model {told}; "),
        p2pfl.join(banks(tmp_path, network())[0], model()),
    ):
        pass


def test_a_member_with_other_classes_gets_a_step_for_this_job(tmp_path):
    with (
        pytest.raises(InvalidConfig, match=r"p2pfl\.relabel.*, or run a new trial with .*p2pfl\.union"),
        p2pfl.join(banks(tmp_path, network())[0], network(5)),
    ):
        pass


@pytest.mark.parametrize(
    ("as_arrays", "buffers", "tied"),
    [(False, ["weight"], {}), (False, [], {"weight": "running_var"}), (True, [], {"weight": "running_var"})],
)
def test_a_parameter_that_the_start_file_calls_a_buffer_is_refused(tmp_path, as_arrays, buffers, tied):
    model = nn.BatchNorm1d(2)
    state = model.state_dict()
    kinds = {"buffers": [*dict(model.named_buffers()), *buffers], "tied": tied}
    folder = banks(tmp_path, model, clip_norm=1.0)[0]
    save_file(state, folder / "initial.safetensors", {KINDS: json.dumps(kinds)})
    own = {key: tensor.numpy() for key, tensor in state.items()} if as_arrays else model
    with pytest.raises(InvalidConfig, match="lists weight as a buffer"), p2pfl.join(folder, own):
        pass


@pytest.mark.parametrize(
    ("bounds", "clip_norm", "prefix", "is_refused"),
    [
        ("agreed", 1.0, "", False),
        ("agreed", 1.0, "batch_stats.", True),
        ("agreed", 0.0, "batch_stats.", False),
        ("measured", 0.0, "", True),
    ],
)
def test_arrays_are_refused_only_if_they_would_escape_a_bound(tmp_path, bounds, clip_norm, prefix, is_refused):
    charter = load_charter(banks(tmp_path, nn.BatchNorm1d(2), clip_norm=clip_norm)[0] / "charter.toml")
    charter = charter.model_copy(update={"averaging": charter.averaging.model_copy(update={"bounds": bounds})})
    arrays = {key: torch.ones(2).numpy() for key in ("pe", "bn.mean", "bn.var")}
    shapes = {prefix + key: [2] for key in arrays}
    terms = SimpleNamespace(charter=charter, initial="start", shapes=shapes, buffers=list(shapes), tied={})
    if is_refused:
        with pytest.raises(InvalidConfig, match="pe as a buffer"):
            match(ArrayWeights(arrays, ()), terms)
    else:
        assert match(ArrayWeights(arrays, ()), terms) == ({prefix + key: key for key in arrays}, [])


def test_what_cannot_be_kept_is_refused(tmp_path):
    model = network()
    for keep, told in (([model], "keep has the model"), ([3], "keep has a int")):
        with pytest.raises(InvalidConfig, match=told), p2pfl.join(tmp_path, model, keep=keep):
            pass


def test_only_the_peers_user_can_reach_its_socket(tmp_path):
    with listen(tmp_path):
        assert (tmp_path / "script.sock").stat().st_mode & 0o777 == 0o600
        with pytest.raises(InvalidConfig, match="another peer of this member waits"):
            listen(tmp_path)


@pytest.mark.filterwarnings("ignore:.*has replaced this script's frozen")
@pytest.mark.allow("weights-overwritten")
def test_a_script_that_dies_is_followed_by_one_with_its_round_its_model_and_its_optimizer(tmp_path, act):
    first, results, seen = network(), [], []
    deep = tmp_path / ("long" * 30)  # longer than the address of a socket
    deep.mkdir()
    folder = banks(deep, first, algorithm="partial-sharing", options={"personal": ["4"]})[0]

    def three_rounds(peer):
        vector = peer.initial.take()
        for number in range(3):
            results.append(peer.trainer.evaluate(peer.trainer.model_after(vector, True)))
            trained = peer.trainer.train(vector, number)
            vector = trained.vector
            results.append(trained.loss)

    act(three_rounds)
    for last in (1, 2):
        model = network(outputs=7)  # a personal head of another size
        optimizer = torch.optim.Adam(model[4].parameters())
        options = {"evaluate": lambda m: {"mode": m.training}, "better": {"mode": "min"}}
        with p2pfl.join(folder, model, keep=[optimizer], **options) as federation:
            for number in federation:
                steps = [int(state["step"]) for state in optimizer.state.values()]
                seen.append((number, steps, model[4].bias.tolist()))
                assert model.training
                assert torch.equal(model[0].weight, first[0].weight)
                if number == last:
                    break
                model(torch.randn(4, 3)).sum().backward()
                optimizer.step()
                federation.report(0.25)
    assert [each[:2] for each in seen] == [(0, []), (1, [1, 1]), (1, [1, 1]), (2, [2, 2])]
    assert seen[0][2] != seen[1][2] == seen[2][2]
    assert Peer.prepare(open_home(folder), trains=False).trainer.model.state_dict()["4.bias"].shape == (7,)
    assert results[:4] == [{"mode": 0.0}, 0.25, {"mode": 0.0}, 0.25]


def finish(home):
    home.run_path.mkdir()
    (home.run_path / FINISHED_FILE).write_text(load_charter(home.charter_path).hash().hex() + "\n")


def test_a_script_that_waits_long_says_so_once(tmp_path, act, monkeypatch, capsys):
    model = network()
    folder = banks(tmp_path, model)[0]
    silences = itertools.cycle([True] * (2 * SILENT_SECONDS // LOOK_SECONDS) + [False])
    monkeypatch.setattr(Channel, "is_silent_for", lambda *_: next(silences))

    def two_rounds(peer):
        trained = peer.trainer.train(peer.initial.take(), 0)
        peer.trainer.train(trained.vector, 1)

    act(two_rounds)
    with p2pfl.join(folder, model) as federation:
        for number in federation:
            if number == 1:
                break
            nn.init.normal_(model[4].bias)
    assert capsys.readouterr().err.count("for the next round, and waits on; p2pfl status says more") == 1


def test_a_script_is_warned_of_an_average_that_was_moved_back(tmp_path, act):
    model = network()

    def one_round(peer):
        Recorder.record(Mock(peer=peer), Bounded(0, Bounding.AVERAGE))
        peer.trainer.train(peer.initial.take(), 1)

    act(one_round)
    with p2pfl.join(banks(tmp_path, model)[0], model) as federation, pytest.warns(UserWarning, match="norm bound"):
        next(iter(federation))


def test_a_script_shows_the_warning_about_the_model_that_it_ends_with(tmp_path):
    model = network()
    home = open_home(banks(tmp_path, model)[0])
    finish(home)
    save_file({"4.bias": torch.ones(2)}, home.run_path / MODEL_FILE, {"warning": "its model is an earlier average"})
    with p2pfl.join(home.path, model) as federation, pytest.warns(UserWarning, match="is an earlier average"):
        assert list(federation) == [2]
    assert model[4].bias.tolist() == [1, 1]


def test_a_channel_is_silent_until_a_message_comes():
    one, other = map(Channel, socket.socketpair())
    assert one.is_silent_for(0)
    other.send({})
    assert not one.is_silent_for(60)


def test_the_next_step_for_a_script_is_neither_peer_nor_evaluate(tmp_path):
    home = open_home(banks(tmp_path, network())[0])
    assert status_of(home).next.endswith(f"then the script that calls p2pfl.join for {home.path}")
    finish(home)
    assert status_of(home).next == f"p2pfl export {home.path} model.safetensors"


def started(stack, path, script, index):
    process = subprocess.Popen([sys.executable, script, str(index)], cwd=path, stdout=subprocess.PIPE, text=True)
    stack.enter_context(process)
    stack.callback(process.kill)
    return process


def accuracies(processes):
    printed = [process.communicate()[0] for process in processes]
    assert [process.returncode for process in processes] == [0] * len(processes)
    return [float(re.search(r"accuracy (\S+)", text)[1]) for text in printed]


@pytest.mark.long
@pytest.mark.timeout(900)
def test_three_scripts_train_while_one_is_killed_and_started_again(tmp_path):
    folders = banks(tmp_path, runpy.run_path(str(LOOPS / "plain.py"))["network"](), rounds=10)
    with ExitStack() as stack:
        scripts = [started(stack, tmp_path, LOOPS / "joined.py", index) for index in range(3)]
        assert any(line.startswith("epoch 3") for line in scripts[2].stdout)
        scripts[2].kill()
        scripts[2] = started(stack, tmp_path, LOOPS / "joined.py", 2)
        together = accuracies(scripts)
        (alone,) = accuracies([started(stack, tmp_path, LOOPS / "plain.py", 0)])
    assert min(together) == max(together) > 0.85
    assert alone > 0.7
    events = [entry.event for entry in open_run(folders[2]).peers[0].entries]
    assert [event.resumed_at > 0 for event in events if isinstance(event, PeerStarted)] == [False, True]
    assert "scripts" in report(folders[0]).summary.missing
    model = runpy.run_path(str(LOOPS / "plain.py"))["network"]()
    with p2pfl.join(folders[0], model) as federation:
        assert list(federation) == [], "a script that is started after the end only gets the model"
    assert torch.equal(model[3].weight, load_file(folders[0] / "run" / "model.safetensors")["3.weight"])


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.filterwarnings("ignore:.*beyond this member's norm bound")  # The script here hardly trains.
def test_lightning_trains_beside_a_script_whose_signals_and_threads_stay(tmp_path):
    pytest.importorskip("lightning")
    model = runpy.run_path(str(LOOPS / "with_lightning.py"))["Digits"]()
    folders = banks(tmp_path, model, rounds=8)

    def process_state():
        handlers = [signal.getsignal(each) for each in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGCHLD)]
        mask = os.umask(0o22)
        os.umask(mask)
        return handlers, threading.active_count(), torch.get_num_threads(), mask, torch.get_rng_state().tolist()

    with ExitStack() as stack:
        scripts, before = (
            [started(stack, tmp_path, LOOPS / "with_lightning.py", index) for index in (1, 2)],
            process_state(),
        )
        with p2pfl.join(folders[0], model, evaluate=lambda _: {"loss": 42}, compare_code=False) as federation:
            for _ in federation:
                assert process_state() == before
                model.layers[0].bias.data += 1e-3  # Beside an idle member, the other two would get no average.
        assert min(accuracies(scripts)) > 0.7
    events = [entry.event for entry in open_run(folders[0]).peers[0].entries]
    assert [event.metrics for event in events if isinstance(event, Evaluated)][-1] == {"answer": 42}


@pytest.mark.long
@pytest.mark.timeout(900)
def test_scripts_join_an_approved_job_beside_serve(tmp_path, living):  # noqa: F811
    start, names = nn.Linear(2, 1), ("bank-a", "bank-b", "bank-c")
    p2pfl.save_model(start, tmp_path / "start.safetensors")
    terms = {"task": "script", "start": str(tmp_path / "start.safetensors"), "training": {"rounds": 2}}
    job = living["bank-a"].propose(terms, dataset="loans", members=names[1:])
    living.until((living.folders["bank-b"] / "jobs" / job.id / "files" / "initial.safetensors").exists)
    with (
        pytest.raises(InvalidConfig, match="has not approved"),
        p2pfl.join(living.folders["bank-b"], start, job=job.id),
    ):
        pass
    living.approve(job)
    models = {name: nn.Linear(2, 1) for name in names}

    def script(name, step):
        with p2pfl.join(living.folders[name], models[name], job=job.id[:8], same={"classes": [0]}) as federation:
            for _ in federation:
                models[name].bias.data += step

    threads = [
        threading.Thread(target=script, args=each, daemon=True) for each in zip(names, (0.1, 0.2, 0.3), strict=True)
    ]
    for thread in threads:
        thread.start()
    living.until(lambda: not any(thread.is_alive() for thread in threads))
    living.finish(job)
    for model in models.values():
        assert model.bias.item() == pytest.approx(start.bias.item() + 2 * 0.2, abs=1e-4)


COUNTING = """
import os, sys, numpy as np, p2pfl
index, fatal_step = map(int, sys.argv[1].split(","))
model = {"weight": np.zeros((1, 2), np.float32)}
state = {"step": 0}
federation = p2pfl.join(f"bank-{index}", model, keep=[state], total_steps=8 if index else None)
for step in federation:
    assert step == state["step"]
    if step == fatal_step:
        os._exit(9)
    model["weight"] += 0.01 * state["step"]
    if index and federation.step():
        np.save(f"{index}.npy", model["weight"])
    state["step"] += 1
"""


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.allow("model-unchanged")
def test_members_with_and_without_step_lose_no_step_to_a_restart(tmp_path):
    start = nn.Linear(2, 1, bias=False)
    nn.init.zeros_(start.weight)
    banks(tmp_path, start, rounds=4)
    (tmp_path / "counting.py").write_text(COUNTING)
    with ExitStack() as stack:
        scripts = [started(stack, tmp_path, "counting.py", each) for each in ("0,-1", "1,-1", "2,5")]
        assert scripts[2].wait() == 9
        scripts[2] = started(stack, tmp_path, "counting.py", "2,-1")
        assert [script.wait() for script in scripts] == [0, 0, 0]
    one, other = (np.load(tmp_path / f"{index}.npy") for index in (1, 2))
    assert np.array_equal(one, other)
    assert one == pytest.approx(0.01 * (sum(range(4)) + 2 * sum(range(8))) / 3, abs=1e-4)
