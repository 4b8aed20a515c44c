"""What a member's run stores, restores and warns of at the end of a job on a graph."""

from contextlib import ExitStack
from unittest.mock import Mock

import pytest

from p2pfl.core.errors import RemoteError
from p2pfl.core.trace import PeerFinished
from p2pfl.core.upload_log import Checkpoint
from p2pfl.gossip.group.events import JOINS_AGAIN
from p2pfl.gossip.last_average import LastAverage
from p2pfl.node.disk.warnings_file import read_warnings
from p2pfl.node.jobs.training import last_average
from p2pfl.node.jobs.training.run import SETTLED, _Run
from p2pfl.node.jobs.training.setup import Peer
from tests.node.jobs.checkpoints import keep_checkpoint
from tests.node.jobs.peers import found

ROUNDS = 10
JOIN = 8


def member(folder, *, join=True, **training):
    averaging = {"topology": "ring", "masks": "on", "last_sum": True, "join": join}
    training |= {"rounds": ROUNDS, "local_steps": 1}
    return found(folder, 4, "digits", {"averaging": averaging, "training": training})[0]


@pytest.fixture
def begin():
    with ExitStack() as files:
        yield lambda home: _Run.begin(Peer.prepare(home), files, lambda _: None)


@pytest.mark.parametrize(("released", "is_in_group"), [(JOIN, True), (JOIN - 1, False)])
def test_a_trainer_that_restarts_with_the_join_starts_anew_only_once(tmp_path, begin, released, is_in_group):
    home = member(tmp_path, algorithm="diloco")
    peer = Peer.prepare(home)
    base = peer.initial.take()
    keep_checkpoint(peer, Checkpoint(JOIN + 1, base, None, released=released, mixed=False))
    trainer = begin(home).peer.trainer
    trainer.train(base, JOIN + 1, mixed=False)
    assert ("in_group" in trainer._rounds.state()) == is_in_group


@pytest.mark.parametrize(("join", "more_rounds", "warns"), [(False, 3, True), (False, 0, False), (True, 1, False)])
def test_only_a_settled_result_has_the_warning(tmp_path, begin, join, more_rounds, warns):
    home = member(tmp_path, join=join)
    run = begin(home)
    run.machine = Mock(last_average=LastAverage(ROUNDS + more_rounds, run.untrained + 1))
    run.finished = PeerFinished("done", ROUNDS + more_rounds, agreed=True, reason="")
    run._end(is_training=True)
    assert (SETTLED in read_warnings(home.run_path)) == warns


def test_a_result_warns_of_the_steps_that_a_failed_join_has_lost(tmp_path, begin):
    home = member(tmp_path)
    begin(home).recorder.record(JOINS_AGAIN)
    assert JOINS_AGAIN.text in read_warnings(home.run_path)


def test_a_member_without_the_join_takes_a_later_proven_average_only_within_its_bound(tmp_path, monkeypatch):
    home = member(tmp_path, clip_norm=1.0)
    initial = Peer.prepare(home).initial.take()
    proven = [(JOIN + 1, initial + 0.01), (JOIN + 1, initial + 9)]
    monkeypatch.setattr(last_average, "verify_average", Mock(side_effect=proven))
    assert last_average.write_proven(Peer.prepare(home), b"", tmp_path / "taken") == ROUNDS
    with pytest.raises(RemoteError, match="norm bound"):
        last_average.write_proven(Peer.prepare(home), b"", tmp_path / "taken")
