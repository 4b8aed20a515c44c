"""With `training.patience`, no masked sum has a new update beside models that everybody knows."""

from dataclasses import replace

import numpy as np
import pytest

from p2pfl.core.statements import SecondVote
from p2pfl.core.wire import StatementMessage
from p2pfl.gossip.group.feasibility import topology_faults
from p2pfl.gossip.group.suspension import Suspensions
from p2pfl.gossip.norm_bound import NormBound
from p2pfl.gossip.round.session import AggregationRound
from p2pfl.gossip.round.stages.upload import Upload
from p2pfl.gossip.round.suspended import Suspended
from p2pfl.learning.trainers.shared_losses import CAN_LEAVE, VETO
from tests.gossip.round.liars import LIAR, is_upload, send_wrong_header
from tests.gossip.tampering import observe, says
from tests.learning.overfitting import PATIENCE, trainers
from tests.pump import GroupPump

ROUNDS, BEST, END = 18, 7, 12
"""If held-out examples want 0.5, round `BEST` begins with the best model, and round `END` returns to it."""


class Stopping(GroupPump):
    """Real trainers under masks. Member 0 may claim in one round that training has ended."""

    masked = True

    def __init__(self, held, lies_in=None, rounds=ROUNDS, patience=PATIENCE):
        self.trainers, self.lies_in, self.patience = trainers(held, rounds, patience), lies_in, patience
        self.steps, self.sent = {}, {}
        super().__init__(len(held), 2 * rounds + 2, rounds=rounds)

    def plan(self, place):
        training = self.charter.training.model_copy(update={"patience": self.patience})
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


@pytest.mark.long
@pytest.mark.parametrize("lies_in", [None, 1, 6])
def test_all_members_end_and_restart_in_the_same_round(lies_in):
    pump = Stopping(np.linspace(0.2, 0.8, 8).tolist(), lies_in).finish()
    made = [{pump.steps[round, place] for place in range(8)} for round in range(ROUNDS)]
    assert {0} in made
    assert {0, 1} not in made


@pytest.mark.long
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


@pytest.mark.long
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


@pytest.mark.long
def test_a_member_that_has_restarted_does_not_clip_the_way_back_to_the_best_average():
    class Measuring(Stopping):
        def plan(self, place):
            return replace(super().plan(place), norm_bound=NormBound(0.0, 1, local_steps=1))

        def report(self, place):
            return 0.5, self.steps[self.nodes[place].asked[-1].round, place]

    pump = Measuring([0.5] * 4, rounds=44, patience=30)
    pump.start()
    pump.run(until=lambda: pump.round_of(0) == 30)
    pump.kill(0)
    pump.restart(0, pump.nodes[0].resume())
    pump.run()
    assert pump.nodes[1].model[0] == pytest.approx(1 - 0.9**BEST, abs=0.005)


@pytest.mark.long
@pytest.mark.parametrize(("lost", "steps"), [(3, 1), (END - 2, 1), (END - 1, 0), (END, 0)])
def test_without_the_average_that_may_have_ended_training_a_member_makes_no_steps(lost, steps):
    (member,) = trainers([0.5], ROUNDS)
    vector = member.begin(np.zeros(1, np.float32))
    for round in range(ROUNDS):
        trained = member.train(vector, round, mixed=round != lost + 1)
        assert round != lost + 1 or trained.steps == steps
        vector = vector if round == lost else trained.vector
    assert vector[0] == pytest.approx(1 - 0.9**BEST)


@pytest.mark.long_except("stopped0")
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
                machine._bounds.step = lambda _average, _round, before, *_: (before.base, 0.0)
            return super().feed(place, input)

    pump = Split([0.5] * 4)
    pump.bases = []
    pump.start()
    pump.run(until=lambda: pump.round_of(0) == 4)
    assert len(set(pump.bases)) == 2
    assert len(pump.nodes[0].rounds[3].heard) == 3
    assert pump.nodes[0].adopted[3][0] == pytest.approx(np.mean(pump.bases), abs=1e-5)


class Canceling(Stopping):
    """Some members miss the average of round `END - 1`. In the next, member 0 cancels all values behind the model.

    It can, because it knows what the others upload in that round. If it has vetoed the end before, it claims one now.
    """

    def __init__(self, missing, *, vetoes):
        self.missing, self.vetoes, self.bases = missing, vetoes, {}
        super().__init__([0.5] * 4)

    def feed(self, place, input):
        machine = self.nodes[place].machine
        vars(machine._bounds).pop("step", None)
        if place in self.missing and machine.round == END - 1:
            machine._bounds.step = lambda _average, _round, before, *_: (before.base, 0.0)
        return super().feed(place, input)

    def step(self, place, round, vector):
        self.bases[round, place], sent = vector.copy(), super().step(place, round, vector)
        if (place, round) == (0, END - 1):
            sent[VETO] += self.vetoes
        if (place, round) == (0, END):
            others = [self.bases[END - 1, 0] if who in self.missing else vector for who in (1, 2, 3)]
            sent[1:] = -sum(others)[1:]
            sent[-1] += 1 if self.vetoes else -2
            sent[CAN_LEAVE] += 0 if self.vetoes else 2
        return sent


@pytest.mark.long
@pytest.mark.parametrize(("missing", "vetoes"), [((3,), False), ((1, 2), True)], ids=["an end", "a veto"])
def test_nobody_trains_alone_after_a_liar_has_canceled_what_only_some_have_read(monkeypatch, missing, vetoes):
    begin = Upload.begin

    def never_the_base(upload, *given):
        if upload.context.terms.me == 0 and upload.context.terms.round == END and upload.vector is not None:
            upload.context.last_average = upload._base = upload.vector
        return begin(upload, *given)

    monkeypatch.setattr(Upload, "begin", never_the_base)
    pump = Canceling(missing, vetoes=vetoes).finish()
    assert len({pump.bases[END + 1, place].tobytes() for place in (1, 2, 3)}) == 1
    assert pump.bases[END + 1, 1][1:-1] == pytest.approx(0, abs=1e-5)
    made = [[pump.steps[round, place] for place in (1, 2, 3)] for round in range(END + 1, ROUNDS)]
    assert made == [[not vetoes] * 3, [1] * 3, [1] * 3, [1] * 3, [0] * 3]


class TwoBases(GroupPump):
    """The first three members have one base, and the others another. These may have stopped, for all the three know."""

    masked = True

    def __init__(self, members):
        super().__init__(members, group_size=members)
        for place in range(3, members):
            self.start_from(place, np.ones(10, np.float32))

    def plan(self, place):
        return replace(super().plan(place), stops_together=True)

    def first_round(self):
        """Return how the first round ends for the last member, and how many of the three are in its sum."""
        node = self.nodes[len(self.nodes) - 1]
        self.start()
        self.run(until=lambda: bool(node.rounds))
        return node.rounds[0].outcome, len(set(self.plan(0).names[:3]).intersection(node.rounds[0].heard))


@pytest.mark.long
@pytest.mark.parametrize(("members", "expected"), [(4, ("void", 0)), (12, ("full", 0))])
def test_a_death_uncovers_no_update(members, expected):
    """Member 0 or 2 could compute the other's update from a sum with both. A large group can spare them."""
    pump = TwoBases(members)

    def dies(sender, receiver, message):
        if sender == 1 and is_upload(message):
            pump.kill(1)
        return not pump.nodes[sender].alive

    pump.drop = dies
    assert pump.first_round() == expected


@pytest.mark.long_except("4-1-3")
@pytest.mark.parametrize(("members", "paused", "left"), [(4, 1, 3), (4, 3, 3), (12, 1, 0)])
def test_a_suspension_uncovers_no_update_and_costs_no_round(monkeypatch, members, paused, left):
    monkeypatch.setattr(Suspensions, "suspended", lambda *_: Suspended(for_losses=(paused,)))
    assert TwoBases(members).first_round() == ("late" if paused == members - 1 else "full", left)


@pytest.mark.long
def test_a_second_vote_uncovers_no_update(monkeypatch):
    send_wrong_header(monkeypatch, 0, lambda index: True)
    pump, votes = TwoBases(4), []
    observe(pump, lambda sender, _, message: sender != LIAR and says(message, SecondVote) and votes.append(message))
    assert pump.first_round()[0] == "void"
    assert not votes


class OwnLimits(GroupPump):
    """Members that never stop, with updates of these lengths and measured limits. One may add far values to its own."""

    masked, rounds, size = True, 32, 64

    def __init__(self, lengths, liar=None):
        self.lengths, self.bases, self.updates, self.sums = lengths, {}, {}, {}
        super().__init__(len(lengths), self.size, rounds=self.rounds)
        pump = self

        class Far(AggregationRound):
            def trained(self, vector, *given):
                self.own = vector + np.float32(30)
                super().trained(self.own.copy(), *given)

            @property
            def output(self):
                output = super().output
                output.average = lambda average=output.average: self.noted(average())
                return output

            def noted(self, found):
                if found is not None and self.terms.round < pump.rounds:
                    total = len(self.survivors) * found - (self.own if liar in self.survivors else 0)
                    pump.sums[self.terms.round] = self.survivors, total
                return found

        if liar is not None:
            self.nodes[liar].machine.session_type = Far
        self.start()
        self.run(until=lambda: all(self.round_of(place) >= self.rounds for place in self.nodes))

    def plan(self, place):
        return replace(super().plan(place), stops_together=True, norm_bound=NormBound(0.0, self.size, local_steps=2))

    def masks(self, place):
        return replace(super().masks(place), clip=64.0)

    def step(self, place, round, vector):
        update = np.random.default_rng([place, round]).normal(size=self.size).astype(np.float32)
        update *= self.lengths[place] / np.linalg.norm(update)
        self.bases[round, place], self.updates[round, place] = vector.copy(), update
        return vector + update


@pytest.mark.long
@pytest.mark.parametrize("lengths", [(0.9, 0.9, 0.45, 0.9), (0.9, 0.9, 0.45, 0.9, 0.2)])
def test_a_liar_that_must_stay_in_the_sums_and_keeps_the_bases_apart_is_suspended_in_its_turn(lengths):
    """Member 3 has the base of members 0 and 1. The others clip its far averages with other limits."""
    pump, useful = OwnLimits(lengths, liar=3), []
    for round, (survivors, total) in pump.sums.items():
        honest = [who for who in survivors if who != 3]
        rest = total - sum(pump.bases[round, who] for who in honest)
        assert not any(np.allclose(rest, pump.updates[round, who], atol=1e-3) for who in honest)
        if 3 not in survivors and np.allclose(rest, sum(pump.updates[round, who] for who in honest), atol=1e-3):
            useful.append(round)
    assert len(useful) >= 12, useful


@pytest.mark.long
def test_averages_that_are_far_for_one_honest_member_only_are_no_standstill():
    pump = OwnLimits((0.9, 0.9, 0.009, 0.9))
    assert {len(each.heard) for node in pump.nodes.values() for each in node.rounds} == {3}


def test_more_members_than_fit_into_one_sum_are_refused():
    (fault,) = topology_faults(Stopping([0.5] * 65).charter)
    assert "remove patience" in fault
