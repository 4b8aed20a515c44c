"""A script's printed metrics say when they are not those of an average."""

from unittest.mock import Mock

import pytest
from torch import nn

import p2pfl
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.trace import RoundEnded
from p2pfl.node.jobs.training.recorder import Recorder
from p2pfl.node.jobs.training.script.steps import metrics_after
from p2pfl.node.jobs.training.script.task import link_of
from p2pfl.script.links import peer_link
from tests.models.joining import InThread, banks


def test_metrics_after_a_failed_sum_say_so(tmp_path, monkeypatch, capsys):
    def rounds(peer):
        recorder = Recorder(peer, *[Mock()] * 6)
        link = link_of(peer.federation.task.task)
        link.wait()
        vector = peer.initial.take()
        for round, (outcome, heard) in enumerate([("skip", ()), ("full", ("b", "c")), ("void", ("b", "c"))]):
            recorder.record(RoundEnded(round, 1.0, heard, {}, loss=None, spread=0.0, settling=False, outcome=outcome))
            metrics_after(round + 1, peer.trainer, peer.trainer.model_after(vector, False))
        link.refuse("over")

    model = nn.Linear(2, 2)
    folder = banks(tmp_path, model)[0]
    monkeypatch.setenv("P2PFL_FOLDER", str(folder))
    monkeypatch.setattr(peer_link, "PeerProcess", InThread)
    monkeypatch.setattr(InThread, "thread", None)
    monkeypatch.setattr(InThread, "act", rounds)
    with (
        pytest.raises(InvalidConfig, match="over"),
        p2pfl.join(folder, model, evaluate=lambda _: {"loss": 1}) as federation,
    ):
        list(federation)
    lines = [line for line in capsys.readouterr().err.splitlines() if "loss 1.000" in line]
    assert ["no average" in line for line in lines] == [True, False, True]
