"""With `training.patience`: when training ends, whose data is in the best model, and when the run ends."""

import numpy as np

from p2pfl.core.machine import Started
from p2pfl.core.trace import PeerFinished
from p2pfl.learning.trainers.shared_losses import CAN_LEAVE
from p2pfl.node.jobs.training.participation import participation_in
from p2pfl.node.jobs.training.round_log import RoundLog
from tests.node.jobs.peers import Peers, found

STILL = """
import torch
from torch import nn
from p2pfl.learning.tasks.digits import Digits

class Still(Digits):
    '''Each round makes the model a little worse, so the first one is the best.'''

    def model(self):
        return nn.Linear(64, 10)

    def optimizer(self, parameters):
        return torch.optim.SGD(parameters, lr=1e-3, maximize=True)
"""


def still(folder, members, rounds, patience=2):
    (folder / "still.py").write_text(STILL)
    training = {"rounds": rounds, "local_steps": 1, "patience": patience}
    return found(folder, members, "still.py:Still", {"training": training})


def best_of(pump):
    (note,) = (note for note in pump.notes(0) if "was the best" in note)
    return int(note.split("after ")[1].split()[0])


def test_the_run_ends_a_few_rounds_after_training_has_ended(tmp_path):
    pump = Peers(still(tmp_path, 3, 2000)).finish()
    for node in pump.nodes.values():
        assert [each.round for each in node.rounds] == [*range(9), 2000]
        assert node.events[-1] == PeerFinished("done", 2001, agreed=True)
    best = pump.prepared[0].trainer.model_after(pump.nodes[0].adopted[best_of(pump) - 1], False)
    assert np.allclose(pump.model(0), best, atol=1e-6)

    log = RoundLog(tmp_path, pump.charter, "m0", pump.prepared[0].plan, None)
    for event in pump.nodes[0].events:
        log.note(event)
    counts = participation_in(tmp_path)
    assert (counts.lines(), counts.warnings) == (["took part: m0, m1, m2 in 4 of 4 rounds"], ())


def test_all_rounds_run_beside_a_member_that_cannot_pass_over_them(tmp_path):
    def as_released(place, round, vector):
        if place == 2:
            vector[CAN_LEAVE] = pump.nodes[2].asked[-1].vector[CAN_LEAVE]

    pump = Peers(still(tmp_path, 3, 11), as_released)
    assert [each.round for each in pump.finish().nodes[0].rounds] == [*range(12)]


def test_patience_begins_anew_when_a_member_first_contributes(tmp_path):
    pump = Peers(still(tmp_path, 4, 100, patience=4))
    for place in range(3):
        pump.feed(place, Started())
    for place in range(3):
        pump.join(place, (place + 1) % 3)
    pump.run(until=lambda: pump.round_of(0) == 2)
    pump.feed(3, Started())
    for other in range(3):
        pump.join(3, other)
    pump.run()
    first = next(each.round for each in pump.nodes[0].rounds if "m3" in each.heard)
    assert best_of(pump) > first >= 2
