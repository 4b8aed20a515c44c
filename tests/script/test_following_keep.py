"""The weights go first, and large states of `keep` follow. A script that ends between the two costs no round."""

import sys
import threading
from contextlib import closing
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.upload_log import Checkpoint
from p2pfl.node.disk.checkpoints import Checkpoints
from p2pfl.node.disk.run_files import STATE_FOLDER
from p2pfl.node.disk.warnings_file import read_warnings
from p2pfl.node.jobs.training.run import LocalTraining
from p2pfl.node.jobs.training.script import channel
from p2pfl.node.jobs.training.script.messages import Refusal
from p2pfl.node.jobs.training.script.task import link_of
from p2pfl.script.links import opening, peer_link
from p2pfl.script.links.remote import wire
from p2pfl.script.links.stored_keep import stored_keep
from p2pfl.script.stops import ScriptStopped
from p2pfl.script.torch_weights import TorchWeights
from tests.models.joining import InThread, banks
from tests.script.pipes import Pipes
from tests.script.stand_in import Crash

pytestmark = pytest.mark.filterwarnings("ignore:p2pfl")

ROUNDS = 3
PATIENCE = 60


class Member:
    """A peer without a network, which stores each round, and its script, which keeps the rounds that it has trained.

    Attributes:
        before_last_byte: by round, what happens before the last byte of `keep` is sent.
        stored: for each checkpoint, the rounds in its `keep`; None if it lacks that of its round.
        more_keep: further objects in the script's `keep`.
        crashes_after: the round after whose update the peer restarts from its checkpoint before that round.
        warned: for each checkpoint, how many warnings the run has by then.
    """

    def __init__(self, path, monkeypatch):
        self.folder = banks(path, nn.Linear(2, 1), rounds=ROUNDS + 1, local_steps=1)[0]
        self.has_weights = [threading.Event() for _ in range(ROUNDS)]
        self.before_last_byte, self.trained, self.stored, self.notes = {}, [], [], []
        self.warned = []
        self.checks = self.crashes_after = None
        self.more_keep = []
        encode = TorchWeights.kept_state
        monkeypatch.setattr(TorchWeights, "kept_state", lambda *given: self._with_late_byte(encode(*given)))
        monkeypatch.setattr(peer_link, "PeerProcess", InThread)
        monkeypatch.setattr(InThread, "thread", None)
        monkeypatch.setattr(InThread, "act", self._peer)

    def _with_late_byte(self, parts):
        content = b"".join(parts)
        return [content[:-1], LateByte(content[-1:], self.before_last_byte.pop(self.trained[-1], lambda: None))]

    def _peer(self, peer):
        run = peer.home.run_path
        vector = peer.initial.take()
        link_of(peer.federation.task.task).checks = self.checks
        worker = LocalTraining(peer.trainer, 100, warn=self.notes.append)
        with closing(Checkpoints.open(run / STATE_FOLDER, peer.plan.charter, "one", vector).checkpoints) as checkpoints:
            for round in range(ROUNDS):
                before = peer.trainer.state() if round == self.crashes_after else None
                vector = worker.train(round, vector, 1.0, True)[0].vector
                if before is not None:
                    peer.trainer.steps.kept.file()
                    peer.trainer.restore(before)
                    link_of(peer.federation.task.task)._hang_up()
                    continue
                self.has_weights[round].set()
                worker.persist(checkpoints, Checkpoint(round + 1, vector, None))
                self.warned.append(len(read_warnings(run)))
                state = new_state()
                if kept := stored_keep(run):
                    TorchWeights(nn.Linear(2, 1), [state, *self.more_keep]).restore(kept)
                self.stored.append(state["rounds"] if kept else None)
        worker.train(ROUNDS, vector, 1.0, True)  # The script leaves in this round.

    def script(self):
        model, state = nn.Linear(2, 1), new_state()
        with p2pfl.join(self.folder, model, keep=[state, *self.more_keep]) as federation:
            for round in federation:
                if round == ROUNDS:
                    raise Done
                self.trained.append(round)
                state["rounds"] += str(round)
                model.bias.data += 0.1
                model.weight.data += 0.1


class Done(Exception):
    pass


class LateByte:
    def __init__(self, content, before):
        self._content, self._before = content, before

    def __len__(self):
        return 1

    def __buffer__(self, _):
        self._before()
        return memoryview(self._content)


def new_state():
    return {"rounds": "", "large": torch.zeros(channel.KEPT_IN_MEMORY, dtype=torch.uint8)}


@pytest.fixture(params=["on the peer's machine", "over ssh"])
def member(request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    member = Member(tmp_path, monkeypatch)
    if request.param == "over ssh":
        monkeypatch.setenv("P2PFL_VIA", "pipes")
        monkeypatch.setattr(opening, "run_command", Pipes(lambda job: peer_link.open_link(member.folder, job)).dial)
    return member


def raising(error):
    def raise_it():
        raise error

    return raise_it


def test_the_peer_has_the_weights_before_keep_and_the_checkpoint_has_both(member):
    had_weights = []
    member.before_last_byte[1] = lambda: had_weights.append(member.has_weights[1].wait(PATIENCE))
    with pytest.raises(Done):
        member.script()
    assert had_weights == [True]
    assert (member.stored, member.notes, member.warned) == (["0", "01", "012"], [], [0, 0, 0])


@pytest.mark.parametrize(("round", "stored"), [(0, [None, "1", "12"]), (1, ["0", None, "02"])])
def test_a_script_that_dies_before_keep_does_not_train_that_round_again(member, round, stored):
    member.before_last_byte[round] = raising(Crash)
    with pytest.raises(Crash):
        member.script()
    with pytest.raises(Done):
        member.script()
    assert (member.trained, member.stored) == ([0, 1, 2], stored)
    assert [f"after round {round + 1} had arrived" in note for note in member.notes] == [True]
    assert member.warned == [0] * round + [1] * (ROUNDS - round)


def test_a_script_that_only_loses_its_connection_keeps_its_newer_states(member):
    member.before_last_byte[1] = raising(ConnectionError)
    with pytest.raises(Done):
        member.script()
    assert (member.trained, member.stored) == ([0, 1, 2], ["0", None, "012"])


def test_a_running_script_keeps_its_states_if_its_peer_restarts_with_older_ones(member):
    member.crashes_after = 1
    with pytest.raises(Done):
        member.script()
    assert (member.trained, member.stored) == ([0, 1, 2], ["0", "012"])


class Accountant:
    def state_dict(self):
        return {}

    def load_state_dict(self, _):
        pass


@pytest.mark.parametrize("round", [0, 1])
def test_a_restart_that_lacks_a_summed_round_has_lost_its_accountant(member, monkeypatch, round):
    monkeypatch.setitem(sys.modules, "opacus.accountants", SimpleNamespace(IAccountant=Accountant))
    member.more_keep = [Accountant()]
    member.before_last_byte[round] = raising(Crash)
    with pytest.raises(Crash):
        member.script()
    with pytest.raises(ScriptStopped, match=r"epsilon is too low.*--allow accountant-lost"):
        member.script()
    monkeypatch.setenv("P2PFL_ALLOW", "accountant-lost")
    with pytest.raises(Done):
        member.script()
    assert member.trained == [0, 1, 2]


@pytest.mark.parametrize("member", ["over ssh"], indirect=True)
def test_on_a_thin_link_the_weights_wait_for_keep(member, monkeypatch):
    monkeypatch.setattr(wire, "time", Mock(monotonic=lambda: -1e9))  # Each message has begun long ago.
    member.before_last_byte[1] = Mock(side_effect=[ConnectionError, None])
    with pytest.raises(Done):
        member.script()
    assert (member.trained, member.stored, member.notes) == ([0, 1, 2], ["0", "01", "012"], [])


def test_a_refused_script_learns_why_although_it_is_still_sending(member):
    is_refused = threading.Event()

    class Refusing:
        def before_round(self):
            return None

        def after_round(self, *_):
            is_refused.set()
            return Refusal("not this update")

    member.checks = Refusing()
    member.before_last_byte[0] = lambda: is_refused.wait(PATIENCE)
    with pytest.raises(InvalidConfig, match="not this update"):
        member.script()
    assert (member.trained, member.stored) == ([0], [])
