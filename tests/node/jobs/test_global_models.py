"""Only models that all members are meant to have count as global, and can become a member's best."""

from unittest.mock import Mock

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

from p2pfl.core.algorithm_traits import TRAITS
from p2pfl.gossip.last_average import LastAverage
from p2pfl.node.disk.own_figures import FIGURES_FILE
from p2pfl.node.disk.run_files import BEST_FILE
from p2pfl.node.disk.start_file import metadata_in
from p2pfl.node.jobs.training.best_average import OwnBest
from p2pfl.node.jobs.training.global_models import holds_global, is_global_after
from p2pfl.node.jobs.training.run import LocalTraining
from p2pfl.node.jobs.training.script.steps import ScriptSteps, note_start
from p2pfl.node.jobs.training.setup import Peer
from tests.node.jobs.peers import found


def peer_with(folder, members=4, **averaging):
    terms = {"training": {"rounds": 3, "local_steps": 40}, "averaging": averaging}
    return Peer.prepare(found(folder, members, "digits", terms)[0])


@pytest.mark.parametrize(
    ("averaging", "expected"),
    [
        ({}, [0, 1, 2, 3]),
        ({"topology": "complete"}, [0, 1, 2, 3]),
        ({"members": 3, "topology": "path"}, [0, 1, 2, 3]),  # The star of its middle has all members.
        ({"topology": "ring"}, [0, 3]),
        ({"topology": "ring", "masks": "off"}, [0, 3]),
        ({"members": 6, "group_size": 3}, [0, 3]),
        ({"parts": 2}, [0, 3]),
    ],
)
def test_after_which_rounds_all_have_one_model(tmp_path, averaging, expected):
    plan = peer_with(tmp_path, **averaging).plan
    assert [rounds for rounds in range(4) if is_global_after(plan, rounds)] == expected


def test_a_missed_average_or_a_kept_update_is_not_global(tmp_path):
    plan, average = peer_with(tmp_path).plan, np.ones(2, np.float32)
    last = LastAverage(1, average, ())
    assert holds_global(plan, 1, average, last, mixed=False)
    assert not holds_global(plan, 1, average + 1, last, mixed=False)
    assert not holds_global(plan, 2, average, last, mixed=False)
    assert not holds_global(plan, 1, average, None, mixed=False)


def test_a_local_model_is_never_the_best_one(tmp_path):
    peer = peer_with(tmp_path, topology="ring")
    initial, path = peer.initial.take(), peer.home.run_path / BEST_FILE
    worker = LocalTraining(peer.trainer, 1, best=OwnBest(peer), global_after={0})
    vector = initial
    for round in range(3):
        vector = worker.train(round, vector, np.inf, False)[0].vector
    assert metadata_in(path)["rounds"] == "0"

    OwnBest(peer).see(2, vector, peer.trainer.evaluate(vector))
    assert OwnBest(peer).check(initial, peer.trainer.evaluate(initial), is_done=False)
    save_file(load_file(path), path, {"charter": peer.started.charter, "rounds": "2"})  # as 0.6.0 has kept it
    (peer.home.run_path / FIGURES_FILE).unlink()
    assert not OwnBest(peer).check(initial, peer.trainer.evaluate(initial), is_done=False)


@pytest.mark.parametrize("has_join", [True, False])
def test_a_join_gives_all_members_one_outer_momentum_again(has_join):
    trainer = Mock(steps=Mock(ScriptSteps, global_averages=0))
    for round, is_global, mixed in ((9, has_join, False), (10, True, True)):
        note_start(trainer, round, is_global=is_global, mixed=mixed, traits=TRAITS["diloco"], join_round=8)
        assert trainer.steps.starts_global == has_join
