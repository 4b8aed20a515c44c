"""Drives the functions of `position.py` through kills, absences and each form of loop, by way of the real loops.

Training adds 1 to the weight of its batch, and the peer takes each update as it is. So the result shows how often each
batch has counted.
"""

import itertools
import random
from dataclasses import dataclass
from functools import cache

import pytest
import torch
from hypothesis import Phase, example, given, settings
from hypothesis import strategies as st
from torch import nn

import p2pfl
from p2pfl.learning.tensors.raw_torch import tensor_of
from p2pfl.node.jobs.training.script.messages import TrainAnswer
from p2pfl.script.callbacks.rounds import TrainerRounds
from tests.script.small_loop import own_folder  # noqa: F401
from tests.script.stand_in import Crash, ResumableStandIn

ROUNDS = 6
ROWS = 6


@dataclass(frozen=True)
class History:
    """`missed` rounds pass without this member. A kill has the events before it, and the rounds that it lasts."""

    kills: tuple[tuple[int, int], ...] = ()
    missed: frozenset[int] = frozenset()


HISTORIES = st.builds(
    History,
    st.lists(st.tuples(st.integers(0, 24), st.sampled_from([0, 0, 0, 1, 2, ROUNDS])), max_size=3).map(tuple),
    st.just(frozenset()) | st.frozensets(st.integers(1, ROUNDS - 1), max_size=3),
)


class Shuffled:
    def __init__(self, length=ROWS):
        self._length = length

    def __len__(self):
        return self._length

    def __iter__(self):
        return iter(random.sample(range(ROWS), ROWS))


class Member:
    """A script's process, which dies at an event. Its `log` is kept, and changes only after `step()`."""

    def __init__(self, dies_at=None):
        self.model = nn.ParameterDict({name: nn.Parameter(torch.zeros(2 * ROUNDS, ROWS)) for name in ("row", "number")})
        self.log = {"steps": 0}
        self.saved = None
        self._events = itertools.count()
        self._dies_at = dies_at

    def may_die(self):
        if next(self._events) == self._dies_at:
            raise Crash

    def train(self, step, row=0, number=0):
        self.may_die()
        with torch.no_grad():
            self.model["row"][step, row] += 1
            self.model["number"][step, number] += 1

    def save(self):
        self.saved = self.model["row"].detach().clone()

    def end_step(self, federation, *, saves=True):
        self.may_die()
        is_global = federation.step()
        self.may_die()
        self.log["steps"] += 1
        if is_global and saves:
            self.save()

    def join(self, total):
        return p2pfl.join("bank", self.model, keep=[self.log], total_steps=total, same={}, compare_code=False)


def over_federation(member, total):
    with member.join(total) as federation:
        for step in federation:
            member.train(step)
            member.end_step(federation, saves=total is None or step == total - 1)


def without_step(member, total):
    with member.join(total) as federation:
        for step in federation:
            member.train(step)
            member.log["steps"] += 1
        member.save()


def own_count(member, total):
    with member.join(total) as federation:
        while not federation.is_finished:
            member.train(federation.steps_done)
            member.end_step(federation)


def with_batches(member, total):
    loader = range(ROUNDS * 2)
    with member.join(total) as federation:
        for _ in federation:
            for batch in federation.batches(loader):
                member.train(batch)
            member.end_step(federation)


def with_epoch(member, total, length=ROWS):
    with member.join(total) as federation:
        for epoch in federation:
            for number, row in enumerate(federation.epoch(Shuffled(length))):
                member.train(epoch, row, number)
            member.end_step(federation, saves=epoch == total - 1)


def with_epoch_in_range(member, total):
    with member.join(total) as federation:
        while not federation.is_finished:
            epoch = federation.steps_done
            rows = list(Shuffled())  # drawn before the pass, as with `randperm`
            for number, row in enumerate(federation.epoch(rows)):
                member.train(epoch, row, number)
            member.end_step(federation)


def with_trainer(member, total):
    rounds = TrainerRounds("bank", member.model, [member.log], total, {"same": {}, "compare_code": False})
    try:
        while not rounds.is_finished:
            rounds.begin_batch()
            member.train(rounds.steps.done)
            member.log["steps"] += 1
            rounds.steps.count()
            if rounds.steps.is_round_due():
                rounds.next_round(0.5)
                member.may_die()
        rounds.finish()
    except Crash as error:
        rounds.close(error)
        raise
    member.save()


# The script, its steps, and how many batches it has in all.
FORMS = {
    "rounds": (over_federation, None, ROUNDS),
    "steps": (over_federation, 10, 10),
    "no step()": (without_step, 10, 10),
    "own count": (own_count, 10, 10),
    "batches": (with_batches, None, 2 * ROUNDS),
    "epoch": (with_epoch, 2, 2 * ROWS),
    "epoch, own count": (with_epoch_in_range, 2, 2 * ROWS),
    "epoch, short len": (lambda member, total: with_epoch(member, total, length=4), 2, 2 * ROWS),
    "epoch, long len": (lambda member, total: with_epoch(member, total, length=14), 2, 2 * ROWS),
    "trainer": (with_trainer, 10, 10),
    "endless trainer": (with_trainer, None, 2 * ROUNDS),
}


class Peer(ResumableStandIn):
    """`trained` has, by round, the numbers of the batches in this member's update."""

    def __init__(self):
        super().__init__(Member().model, ROUNDS)
        self.trained = {}

    def exchange(self, answer, load):
        if isinstance(answer, TrainAnswer):
            update = tensor_of(answer.tensors["number"]) - self.tensors["number"]
            self.trained[self.numbers[0]] = update.nonzero().tolist()
        return super().exchange(answer, load)

    def begin_repeat(self):
        return True

    def note_end(self):
        pass

    def stored_keep(self):
        return super().stored_keep() if self.answers else b""

    def go_on_without(self, rounds):
        """Let the others make rounds. They train a weight of their own, so that an old file shows."""
        for _ in self.numbers[:rounds]:
            self.numbers.pop(0)
            self.tensors["row"] = self.tensors["row"].clone()
            self.tensors["row"][-1, -1] -= 1


def play(script, total, history):
    """Return the peer, the script's last process, and the saved file."""
    saved = None
    with Peer().as_peer() as peer:
        peer.numbers = [each for each in peer.numbers if each not in history.missed]
        for seed, (dies_at, absence) in enumerate([*history.kills, (None, 0)]):
            random.seed(seed)
            member = Member(dies_at)
            try:
                script(member, total)
                break
            except Crash:
                peer.go_on_without(absence)
            finally:
                saved = saved if member.saved is None else member.saved
    return peer, member, saved


@cache
def undisturbed(form):
    peer, member, _ = play(*FORMS[form][:2], History())
    return peer.trained, member.log


@pytest.mark.filterwarnings("ignore:.*no batch was left")
@pytest.mark.parametrize("form", FORMS)
@settings(max_examples=8, phases=[Phase.explicit, Phase.generate])
@given(history=HISTORIES)
@example(history=History(kills=((3, ROUNDS),)))
@example(history=History(kills=((3, 0), (8, 0))))
@example(history=History(kills=((3, 1),)))
@example(history=History(kills=((17, 0),)))
@example(history=History(missed=frozenset({1, 2, 3, 4, 5})))
def test_no_batch_is_repeated_or_skipped_and_the_result_is_saved(form, history):
    script, total, batches = FORMS[form]
    peer, member, saved = play(script, total, history)
    rows, numbers = peer.tensors["row"].clamp(min=0), peer.tensors["number"]
    assert saved is not None, "the script has saved nothing"
    assert torch.equal(saved, peer.tensors["row"]), "the file is not the job's result"
    assert rows.max() <= 1, "a batch has counted twice"
    assert numbers.max() <= 1, "enumerate has given a number twice"
    trained, log = undisturbed(form)
    if len(peer.answers) == ROUNDS:
        assert rows.sum() == batches, "a batch was skipped"
        assert peer.trained == trained, "a round has other batches than without a kill"
        assert member.log == log, "keep has lost a step, or has one too many"
    if script is with_trainer or form == "batches":
        assert rows[: int(rows.sum()), 0].all(), "these go on where they were, also after an absence"
    elif "len" not in form:  # After an absence, the count of an earlier epoch may be missing.
        assert peer.trained.items() <= trained.items(), "the job's round decides the place"
