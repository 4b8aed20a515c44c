"""One false update does not stay in the corrections of `k-gt` and `gradient-tracking`."""

import numpy as np
import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.terms import AveragingTerms, TrainingTerms
from p2pfl.demo import terms as demo_terms
from p2pfl.learning.trainers.algorithm_trainer import ALARM, FADES
from p2pfl.learning.trainers.make_trainer import make_trainer
from tests.gossip.group.demo_peers import Demo
from tests.learning.overfitting import Overfitting

BOTH = pytest.mark.parametrize("algorithm", ["k-gt", "gradient-tracking"])


class OneLie(Demo):
    def step(self, place, round, vector):
        trainer = self.real[place].trainer
        sent = trainer.train(vector, round, np.inf, self.nodes[place].asked[-1].mixed).vector
        if (place, round) == (1, 10):
            sent[trainer.size : 2 * trainer.size] = np.random.default_rng(0).choice([-60, 60], trainer.size)
        return sent


@pytest.mark.long
@pytest.mark.parametrize(
    ("algorithm", "settings"),
    [
        ("k-gt", {"peers": 4, "rounds": 35}),
        ("gradient-tracking", {"peers": 6, "rounds": 60, "local_steps": 1, "masks": False, "topology": "ring"}),
    ],
)
def test_real_peers_recover_from_a_false_tracker(tmp_path, monkeypatch, algorithm, settings):
    usual = demo_terms._training
    monkeypatch.setattr(demo_terms, "_training", lambda given: usual(given) | {"algorithm": algorithm})
    assert OneLie(tmp_path / "run", **settings).metrics()["loss"] < 0.7


def member(algorithm, protection=4, **options):
    task, training = Overfitting(), TrainingTerms(algorithm=algorithm, options=options, local_steps=1, batch_size=8)
    return make_trainer(task, task.data({"held": 1}), training, AveragingTerms(masks="off", protection=protection), 0)


def train(trainer, error=0.0):
    """Return the last vector of a member that averages with itself, after one error in the tracker."""
    vector = trainer.begin(np.zeros(1, np.float32))
    for round in range(100):
        vector = trainer.train(vector, round).vector
        vector[1] += error * (round == 3)
    return vector


@BOTH
def test_honest_runs_are_those_of_the_first_release_whose_vectors_have_no_alarm(algorithm):
    assert train(member(algorithm)).tolist() == [*train(member(algorithm, None)), 0]


@BOTH
def test_an_alarm_is_passed_on_also_after_a_restart(algorithm):
    before, after = member(algorithm), member(algorithm)
    assert before.train(np.float32([0, 1, ALARM / 64]), 5).note == FADES
    after.restore(before.state())
    assert after.train(np.float32([0, 1, 0]), 6).vector[-1] == ALARM


@BOTH
def test_decay_removes_errors_that_nobody_notices(algorithm):
    assert train(member(algorithm), 1)[0] == pytest.approx(0.5, abs=0.01)
    assert train(member(algorithm, decay=0.1), 1)[0] == pytest.approx(1, abs=0.01)
    with pytest.raises(InvalidConfig, match="decay"):
        member(algorithm, decay=1.0)
