"""`federation.batches` and `training.window` in scripts."""

import itertools
import random
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset

import p2pfl
from p2pfl.core.errors import InvalidConfig
from p2pfl.script import window
from p2pfl.script.callbacks.rounds import TrainerRounds
from p2pfl.script.links.ranks.link import RanksLink
from p2pfl.script.links.ranks.meeting import connected_ranks
from p2pfl.script.loaders import loader_place
from p2pfl.script.stops import ScriptStopped
from tests.script.stand_in import Crash, StandIn, joined_by

pytestmark = [
    pytest.mark.filterwarnings("error", "ignore:p2pfl.join. the model has not changed"),
    pytest.mark.allow("model-unchanged"),
]


class Clock(threading.local):
    now = 0.0


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    monkeypatch.setattr(window, "monotonic", lambda: clock.now)
    return clock


@contextmanager
def joined(numbers=(0, 1, 2), **training):
    arrays = {"weight": np.zeros((1, 1), np.float32), "bias": np.zeros(1, np.float32)}
    with StandIn(nn.Linear(1, 1), 3).as_peer(**training) as peer, p2pfl.join("bank", arrays) as federation:
        peer.numbers = list(numbers)
        yield federation, peer


def drawn(loader, accumulate=1, **terms):
    with joined(**terms) as (federation, _):
        return [[int(batch) for batch in federation.batches(loader, accumulate)] for _ in federation]


def timed(batches, clock, seconds):
    for batch in batches:
        clock.now += seconds
        yield batch


class Stream(IterableDataset):
    def set_epoch(self, epoch):
        self.first = 10 * epoch

    def __iter__(self):
        return iter(range(self.first, self.first + 3))


@pytest.mark.parametrize(
    ("loader", "accumulate", "batches", "printed"),
    [
        (range(6), 1, [[0, 1], [2, 3], [4, 5]], ": 0.3333 epochs per round, 1 in 3 rounds"),
        (range(5), 2, [[0, 1, 2, 3], [4, 0, 1, 2], [3, 4, 0, 1]], ": 0.8 epochs per round, 2.4 in 3 rounds"),
        ([7], 1, [[7, 7]] * 3, ": 2 epochs per round, 6 in 3 rounds"),
        (itertools.count(), 1, [[0, 1], [2, 3], [4, 5]], ""),
        (DataLoader(Stream()), 1, [[0, 1], [2, 10], [11, 12]], ""),
    ],
)
def test_rounds_have_equal_steps_and_go_on_in_the_loader(capsys, loader, accumulate, batches, printed):
    assert drawn(loader, accumulate) == batches
    assert capsys.readouterr().err == f"p2pfl.join: round 1 had 2 steps, by training.local_steps{printed}\n"


@pytest.mark.parametrize(("length", "accumulate", "used", "steps"), [(49, 1, "12.2%", 49), (101, 4, "23.8%", 26)])
def test_default_steps_that_end_the_job_within_an_epoch_are_warned_of_once(length, accumulate, used, steps):
    with pytest.warns(UserWarning, match=f"only {used} .* training.local_steps={steps}$") as caught:
        drawn(range(length), accumulate)
    assert sum("local_steps" in str(each.message) for each in caught) == 1


def test_chosen_steps_may_end_the_job_within_an_epoch():
    assert drawn(range(100), local_steps=1) == [[0], [1], [2]]


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_a_sampler_shuffles_each_pass_anew(is_wrapped):
    sampler = DistributedSampler(range(9), num_replicas=1, rank=0)
    options = {"batch_sampler": BatchSampler(sampler, 1, False)} if is_wrapped else {"sampler": sampler}
    passes = drawn(DataLoader(range(9), **options), local_steps=9)
    assert [sorted(each) for each in passes] == [list(range(9))] * 3
    assert len(set(map(tuple, passes))) == 3


class Shuffled:
    def __init__(self, shuffle):
        self.shuffle = shuffle

    def __iter__(self):
        self.shuffle(rows := list(range(12)))
        yield from rows


class Stateful:
    next_row = 0

    def __iter__(self):
        while True:
            self.next_row += 1
            yield (self.next_row - 1) % 12

    def state_dict(self):
        return vars(self)

    def load_state_dict(self, state):
        vars(self).update(state)


def with_restarts(make, crashes, *, seed=None, changes_late=False):
    """Return the rows of 8 rounds with 3 steps each."""
    rows = {}
    with StandIn(nn.Linear(1, 1), 8).as_peer(local_steps=3) as peer:
        for peer.crash_before in (*crashes, None):
            if seed is not None:
                torch.manual_seed(seed)
            loader = make()
            keep = [{"best": 0} if changes_late else None, loader if isinstance(loader, Stateful) else None]
            with suppress(Crash), p2pfl.join("bank", nn.Linear(1, 1), keep=keep) as federation:
                for round in federation:
                    rows.setdefault(round, [int(each) for each in federation.batches(loader)])
                    federation.step()
    return [row for each in rows.values() for row in each]


SHUFFLING = {
    "torch": lambda: DataLoader(range(12), shuffle=True),
    "own generator": lambda: DataLoader(range(12), shuffle=True, generator=torch.Generator()),
    "by epoch": lambda: DataLoader(range(12), sampler=DistributedSampler(range(12), 1, 0)),
    "python": lambda: Shuffled(random.shuffle),
    "numpy": lambda: Shuffled(np.random.shuffle),
    "endless": lambda: (row for _ in itertools.count() for row in torch.randperm(12)),
}


@pytest.mark.parametrize("changes_late", [False, True])
@pytest.mark.parametrize("kind", SHUFFLING)
def test_each_epoch_has_each_row_once_despite_restarts(kind, changes_late):
    crashes = (2, 3) if kind == "endless" else (1, 2, 4, 7)
    rows = with_restarts(SHUFFLING[kind], crashes, changes_late=changes_late)
    assert sorted(rows[:12]) == sorted(rows[12:]) == list(range(12))
    assert rows[:12] != rows[12:]


@pytest.mark.filterwarnings("ignore:.*fork:", "ignore:This DataLoader will create")
def test_batches_that_workers_have_prefetched_are_skipped_too():
    assert with_restarts(lambda: DataLoader(range(24), num_workers=1), [3]) == list(range(24))


def test_each_rank_returns_to_its_own_place():
    def batches_of(store, rank):
        loader = range(3 + 4 * rank)
        with connected_ranks(store, rank, 2) as group:
            link = RanksLink(group, peer if rank == 0 else None)
            federation = joined_by(link, nn.Linear(1, 1))
            return [batch for _ in federation for batch in federation.batches(loader)]

    with StandIn(nn.Linear(1, 1), 2).as_peer(local_steps=4) as peer, ThreadPoolExecutor(2) as pool:
        for peer.numbers in ([0], [1]):
            batches = list(pool.map(batches_of, [dist.HashStore()] * 2, range(2)))
    assert batches == [[1, 2, 0, 1], [4, 5, 6, 0]]


def test_a_loader_in_keep_skips_nothing_more():
    assert with_restarts(Stateful, [1, 5]) == [*range(12)] * 2


def test_skipped_rows_are_not_loaded_and_random_numbers_do_not_repeat():
    noise = []

    def collate(rows):
        noise.append(torch.rand(1).item())
        return rows[0]

    with_restarts(lambda: DataLoader(range(12), collate_fn=collate), [1, 2, 5], seed=0)
    assert len(noise) == len(set(noise)) == 24


def test_a_loader_of_another_length_begins_a_new_pass():
    lengths = iter([12, 30])
    assert with_restarts(lambda: range(next(lengths)), [1]) == [*range(3), *range(21)]


def test_skipping_has_a_time_limit(monkeypatch):
    monkeypatch.setattr(loader_place, "MAX_SKIP_SECONDS", -1)
    with pytest.warns(p2pfl.ScriptWarning) as caught:
        assert with_restarts(lambda: range(20), [1]) == [*range(3), *range(1, 20), 0, 1]
    assert any("2 batches come again" in str(each.message) for each in caught)


def test_a_lost_place_stops_a_job_that_makes_a_single_pass(monkeypatch):
    monkeypatch.setattr(loader_place, "MAX_SKIP_SECONDS", -1)
    with pytest.raises(ScriptStopped, match="2 batches come again"):
        with_restarts(lambda: range(30), [1])


def test_a_late_start_begins_with_its_rounds_epoch():
    assert drawn(DataLoader(Stream()), numbers=[2]) == [[20, 21]]


@pytest.mark.parametrize(
    ("loader", "accumulate", "told"),
    [
        (DataLoader(range(3), batch_size=4, drop_last=True), 1, "has no batch; .* drop_last"),
        ((each for each in range(3)), 1, "the generator is used up"),
        (lambda: [1], 1, "got a function"),
        ([1], 0, "accumulate is 0"),
        ([1], 2.0, "accumulate is 2.0"),
    ],
)
def test_what_gives_no_batches_is_refused(loader, accumulate, told):
    with pytest.raises(InvalidConfig, match=told):
        drawn(loader, accumulate)


def test_batches_belong_to_one_round():
    with joined() as (federation, _):
        with pytest.raises(InvalidConfig, match="call it inside"):
            federation.batches([1])
        left_over = [federation.batches([1]) for _ in federation]
        with pytest.raises(InvalidConfig, match="call it inside"):
            next(left_over[0])


def test_each_of_two_loaders_keeps_its_place():
    with joined() as (federation, peer):
        loaders = ("abc", "vwxyz")
        pairs = [a + b for _ in federation for a, b in zip(*map(federation.batches, loaders), strict=True)]
    assert pairs == ["av", "bw", "cx", "ay", "bz", "cv"]
    assert [answer["steps"] for answer in peer.answers] == [2, 2, 2]


def test_a_new_range_in_each_round_only_counts_steps():
    with joined() as (federation, _):
        assert [list(federation.batches(range(5))) for _ in federation] == [[0, 1]] * 3


def test_a_new_loader_in_each_round_is_released_and_warned_of_if_examples_are_left():
    def loaders_alive(size):
        alive = weakref.WeakSet()
        with joined() as (federation, _):
            for _ in federation:
                alive.add(loader := DataLoader(range(size)))
                list(federation.batches(loader))
            return len(alive)

    assert loaders_alive(2) == 1
    with pytest.warns(UserWarning, match="make the loader once"):
        loaders_alive(3)


@pytest.mark.parametrize(("seconds", "steps"), [(0.1, 5), (2, 3), (2.5, 2), (100, 1)])
def test_the_window_ends_a_round_between_steps_and_loses_no_batch(clock, seconds, steps):
    loader = range(100)
    with joined(local_steps=5, window=10) as (federation, peer):
        batches = [each for _ in federation for each in timed(federation.batches(loader, 2), clock, seconds)]
    assert batches == list(range(3 * 2 * steps))
    assert [answer["steps"] for answer in peer.answers] == [steps] * 3


@pytest.mark.parametrize("draws_ahead", [False, True])
def test_a_script_that_overruns_the_window_is_warned_once(clock, draws_ahead):
    def train(federation):
        for round in federation:
            if draws_ahead:
                list(federation.batches("ab"))
            clock.now += 9 + 2 * round

    with joined(window=10) as (federation, _), pytest.warns(UserWarning, match="round 2 .* training.window") as caught:
        train(federation)
    assert sum("window" in str(each.message) for each in caught) == 1


def test_the_clock_of_rank_0_decides(clock, capsys):
    store = dist.HashStore()

    def steps_of(rank):
        with connected_ranks(store, rank, 3) as group:
            link = RanksLink(group, peer if rank == 0 else None)
            federation = joined_by(link, nn.Linear(1, 1))
            return [len(list(timed(federation.batches("abc"), clock, (3, 0, 50)[rank]))) for _ in federation]

    with StandIn(nn.Linear(1, 1), 2).as_peer(local_steps=9, window=10) as peer, ThreadPoolExecutor(3) as pool:
        assert list(pool.map(steps_of, range(3))) == [[4, 4]] * 3
    assert capsys.readouterr().err.count("had 4 steps, by training.window") == 1


@pytest.mark.parametrize(("seconds", "ends"), [(0, [20, 40]), (2, [6, 12]), (99, [2, 4])])
def test_the_window_ends_a_trainers_round_only_after_a_whole_step(tmp_path, clock, seconds, ends):
    model = nn.Linear(1, 1)
    last_batches = []
    with StandIn(model, 2).as_peer(window=10):
        rounds = TrainerRounds(tmp_path, model, [], 20, {})
        for batch in timed(range(1, 41), clock, seconds):
            rounds.steps.count(batch // 2 - rounds.steps.done)
            if rounds.steps.is_round_due():
                last_batches.append(batch)
                rounds.next_round(None)
        rounds.finish()
    assert last_batches == ends


def test_patience_without_evaluate_is_refused_before_any_wait():
    with pytest.raises(InvalidConfig, match="add evaluate="), joined(patience=2):
        pass
