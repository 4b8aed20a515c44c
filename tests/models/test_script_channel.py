"""What passes between a script and its peer."""

import socket
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest
import torch

import p2pfl
from p2pfl.core.algorithm_traits import TRAITS
from p2pfl.learning.starting_point import start_from
from p2pfl.learning.tasks.script import Script
from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.learning.trainers.script_stopping import OWN_LOSS
from p2pfl.node.jobs.training.script.channel import Channel
from p2pfl.node.jobs.training.script.messages import (
    Evaluated,
    packed,
    unpacked,
)
from p2pfl.node.jobs.training.script.steps import ScriptSteps, note_start
from p2pfl.script.frameworks import weights_of


def test_models_that_grow_and_shrink_pass_both_ways():
    sender, receiver = map(Channel, socket.socketpair())
    for size in (0, 3, 5000, 0, 4000, 10, 10):
        sent = {"flags": np.arange(size) % 2 == 0, "values": np.arange(size, dtype=np.float64)}
        sender.send({"tensors": {name: RawTensor.of(array) for name, array in sent.items()}, "kept": [b"x"], "n": size})
        message = receiver.receive()
        assert (message["n"], message["kept"]) == (size, b"x")
        assert all(np.array_equal(message["tensors"][name].numbers(), array) for name, array in sent.items())
        sender, receiver = receiver, sender


def test_what_a_script_kept_under_version_0_2_is_restored(tmp_path):
    p2pfl.save_model(torch.nn.Linear(1, 1), tmp_path / "start")
    task = Script()
    start_from(task, tmp_path / "start")
    steps = ScriptSteps(task, None, 1)
    kept = {"kinds": ["Generator"], "states": [torch.Generator().manual_seed(7).get_state()]}
    steps.restore({"loop": kept, "held": {}}, lambda: None)
    generator = torch.Generator()
    weights_of(torch.nn.Linear(1, 1), [generator]).restore(steps.state()["loop"]["kept"].numpy().tobytes())
    assert generator.initial_seed() == 7


@pytest.mark.parametrize(
    ("algorithm", "after"), [("d-psgd", [1, 1]), ("diloco", [0, 0]), ("fedavgm", [0, 1]), ("spectral", [1, 1])]
)
def test_after_a_missed_average_an_outer_step_gives_no_global_model(tmp_path, algorithm, after):
    p2pfl.save_model(torch.nn.Linear(1, 1), tmp_path / "start")
    task = Script()
    start_from(task, tmp_path / "start")
    steps, told = ScriptSteps(task, None, 1), []
    for round, mixed in ((0, False), (1, True), (2, True), (4, False), (5, True)):
        state, steps = steps.state(), ScriptSteps(task, None, 1)  # The peer restarts in each round.
        steps.restore(state, lambda: None)
        note_start(SimpleNamespace(steps=steps), round, is_global=True, mixed=mixed, traits=TRAITS[algorithm])
        told.append(steps.starts_global)
    assert told == [True] * 3 + after


def test_the_loss_with_own_statistics_reaches_the_trainer(tmp_path):
    p2pfl.save_model(torch.nn.Linear(1, 1), tmp_path / "start")
    task = Script()
    start_from(task, tmp_path / "start")
    sender, receiver = map(Channel, socket.socketpair())
    sender.send(packed(Evaluated({"loss": 2.0}, own_loss=0.5)))
    link = Mock(needs_constants=False, ask=lambda _, kind: unpacked(kind, receiver.receive()))
    assert ScriptSteps(task, link, 1).evaluate(np.zeros(2, np.float32)) == {"loss": 2, OWN_LOSS: 0.5}


def test_closing_ends_the_connection_although_a_worker_holds_the_socket():
    near, far = socket.socketpair()
    peer = Channel(far)
    with near.dup():
        Channel(near).close()
        assert not peer.is_silent_for(0)
    with pytest.raises(ConnectionError):
        peer.receive()


def test_a_large_kept_state_is_sent_in_pieces_that_macos_takes(monkeypatch):
    class Limited(socket.socket):
        def sendall(self, data, flags):
            assert len(data) <= 100
            super().sendall(data, flags)

    monkeypatch.setattr("p2pfl.node.jobs.training.script.channel._MAX_SEND", 100)
    ours, theirs = socket.socketpair()
    Channel(Limited(fileno=ours.detach())).send({"kept": [bytes(range(250)), b"", b"end"]})
    assert Channel(theirs).receive()["kept"] == bytes(range(250)) + b"end"
