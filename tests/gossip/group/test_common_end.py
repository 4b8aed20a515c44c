"""With `training.patience`, no masked sum has a new update beside models that everybody knows."""

import numpy as np
import pytest

from p2pfl.core.wire import StatementMessage
from p2pfl.node.disk.charter_check import topology_faults
from tests.learning.test_stopping_trainer import PATIENCE, trainers
from tests.pump import GroupPump

ROUNDS, BEST, END = 18, 7, 12
"""If held-out examples want 0.5, round `BEST` begins with the best model, and round `END` returns to it."""


class Stopping(GroupPump):
    """Real trainers under masks. Member 0 may claim in one round that training has ended."""

    masked, protection = True, 4

    def __init__(self, held, lies_in=None):
        self.trainers, self.lies_in = trainers(held, ROUNDS), lies_in
        self.steps, self.sent = {}, {}
        super().__init__(len(held), 2 * ROUNDS + 2, rounds=ROUNDS)

    def plan(self, place):
        training = self.charter.training.model_copy(update={"patience": PATIENCE})
        self.charter = self.charter.model_copy(update={"training": training})
        return super().plan(place)

    def step(self, place, round, vector):
        trained = self.trainers[place].train(vector, round, mixed=self.nodes[place].asked[-1].mixed)
        trained.vector[-1] += (place, round) == (0, self.lies_in)
        self.steps[round, place] = trained.steps
        return trained.vector

    def feed(self, place, input):
        effects, machine = super().feed(place, input), self.nodes[place].machine
        if machine.contribution is not None:
            self.sent.setdefault((machine.round, place), float(machine.contribution[0]))
        return effects

    def finish(self):
        self.start()
        self.run()
        return self


@pytest.mark.parametrize("lies_in", [None, 1, 6])
def test_all_members_end_and_restart_in_the_same_round(lies_in):
    pump = Stopping(np.linspace(0.2, 0.8, 8).tolist(), lies_in).finish()
    made = [{pump.steps[round, place] for place in range(8)} for round in range(ROUNDS)]
    assert {0} in made
    assert {0, 1} not in made


@pytest.mark.parametrize("round", [BEST - 1, END - 1, END])
def test_an_update_that_missed_its_sum_is_not_in_the_end(round):
    pump = Stopping([0.5] * 4)
    pump.drop = lambda sender, _, message: (
        sender == 0 and isinstance(message, StatementMessage) and message.round == round
    )
    pump.finish()
    assert pump.nodes[0].rounds[round].outcome == "late"
    assert len({pump.sent[END, place] for place in range(4)}) == 1
    assert pump.nodes[0].model[0] == pytest.approx(1 - 0.9**BEST, abs=0.005)


def test_steps_that_outlast_the_last_round_with_steps_are_not_in_the_end():
    class Slow(Stopping):
        def train(self, place, node, trained):
            if (place, trained.round) == (0, END - 1):
                self.unfinished = trained
            else:
                super().train(place, node, trained)

    pump = Slow([0.5] * 4)
    pump.start()
    pump.run(until=lambda: pump.round_of(0) == END)
    pump.feed(0, pump.unfinished)
    pump.run()
    assert len({pump.sent[END, place] for place in range(4)}) == 1


@pytest.mark.parametrize(("lost", "steps"), [(3, 1), (END - 2, 1), (END - 1, 0), (END, 0)])
def test_without_the_average_that_may_have_ended_training_a_member_makes_no_steps(lost, steps):
    (member,) = trainers([0.5], ROUNDS)
    vector = member.begin(np.zeros(1, np.float32))
    for round in range(ROUNDS):
        trained = member.train(vector, round, mixed=round != lost + 1)
        assert round != lost + 1 or trained.steps == steps
        vector = vector if round == lost else trained.vector
    assert vector[0] == pytest.approx(1 - 0.9**BEST)


@pytest.mark.parametrize("stopped", [(0, 2, 3), (0, 1, 2)])
def test_who_alone_has_missed_an_end_shows_no_update(stopped):
    class Split(Stopping):
        def step(self, place, round, vector):
            if round == 3:
                self.bases.append(float(vector[0]))
            return vector + np.float32(round < 3 or place not in stopped) / 8

        def feed(self, place, input):
            machine = self.nodes[place].machine
            if place not in stopped and machine.round == 2:  # It keeps its base, as after a void round.
                machine._bounds.step = lambda _average, _round, before: (before.base, 0.0)
            return super().feed(place, input)

    pump = Split([0.5] * 4)
    pump.bases = []
    pump.start()
    pump.run(until=lambda: pump.round_of(0) == 4)
    assert len(set(pump.bases)) == 2
    assert len(pump.nodes[0].rounds[3].heard) == 3
    assert pump.nodes[0].adopted[3][0] == pytest.approx(np.mean(pump.bases), abs=1e-5)


def test_more_members_than_fit_into_one_sum_are_refused():
    (fault,) = topology_faults(Stopping([0.5] * 65).charter)
    assert "remove patience" in fault
