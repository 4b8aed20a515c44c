"""The norm bound covers all kinds of charters, and leaves room for what honest members do under them."""

import numpy as np
import pytest
from torch import nn

from p2pfl.core.terms import TrainingTerms
from p2pfl.demo.run import prepare_demo
from p2pfl.demo.settings import DemoSettings
from p2pfl.learning.trainers.make_trainer import make_trainer
from p2pfl.learning.trainers.step_size import honest_step
from p2pfl.node.jobs.training.setup import Peer
from tests.learning.stateful import Mine
from tests.pump import charter_for


@pytest.mark.parametrize(
    ("settings", "step"),
    [
        ({}, 1.0),
        ({"bits": 8}, 1.0),
        ({"parts": 4}, 1.0),
        ({"task": "tabular", "patience": 5}, 6.0),
        ({"topology": "ring", "masks": False}, 1.0),
    ],
    ids=str,
)
def test_a_peer_limits_its_model_and_nothing_behind_it(tmp_path, monkeypatch, settings, step):
    monkeypatch.setattr("p2pfl.demo.run.with_exact_words", lambda averaging, *_: averaging)  # as in a stored charter
    federation = prepare_demo(tmp_path / "run", DemoSettings(peers=4, liar="none", **settings))
    peer = Peer.prepare(federation.homes[0])
    limit = peer.plan.norm_bound
    assert limit.step == pytest.approx(step, rel=0.02)
    assert limit.values == peer.federation.charter.model.parameters
    assert limit.has_table_statistics == ("task" in settings)


class Slope(Mine):
    """All steps have one direction, so momentum grows as far as it can."""

    def model(self):
        return nn.Linear(6, 3)

    def loss(self, outputs, targets):
        return outputs.sum()


@pytest.mark.parametrize("options", [{}, {"lr": 2.0, "beta": 0.5}, {"lr": 1.0, "beta": 0.0}], ids=str)
@pytest.mark.parametrize("is_inner", [False, True])
def test_the_outer_momentum_of_diloco_stays_within_an_honest_step(options, is_inner):
    named = {"algorithm": "diloco", "options": options}
    if is_inner:
        named = {
            "algorithm": "partial-sharing",
            "options": {"personal": ["weight"], "inner": "diloco", **options},
        }
    task, terms = Slope(), TrainingTerms(local_steps=1, batch_size=40, clip_norm=0.5, **named)
    charter = charter_for(4, 21).model_copy(update={"training": terms})
    trainer = make_trainer(task, task.data({}), terms, charter.averaging, 0)
    averages = [trainer.begin(np.zeros(21, np.float32))]
    for round in range(60):
        averages.append(trainer.train(averages[-1], round).vector)
    longest = np.linalg.norm(np.diff(averages, axis=0), axis=1).max()
    assert 0.49 < longest / honest_step(task, charter) <= 1
