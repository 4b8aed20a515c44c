"""`federation.epoch`: several rounds in each of a script's epochs. Warnings are errors, so silence is checked, too."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import chain, islice, pairwise
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import p2pfl
from p2pfl.core.errors import InvalidConfig
from tests.script.small_loop import network, own_folder, peer_of, train, with_optimizer  # noqa: F401
from tests.script.stand_in import Crash, StandIn, run_ranks, verify_success

ROWS = torch.linspace(-1, 2, 60).reshape(20, 3)
LOADERS = {
    "shuffled": lambda: DataLoader(range(20), 2, shuffle=True),
    "own generator": lambda: DataLoader(range(20), 2, shuffle=True, generator=torch.Generator().manual_seed(1)),
    "set_epoch": lambda: DataLoader(range(20), 2, sampler=DistributedSampler(range(20), 1, 0)),
    "workers": lambda: DataLoader(range(20), 2, shuffle=True, num_workers=1, persistent_workers=True),
    "stateful": lambda: pytest.importorskip("torchdata.stateful_dataloader").StatefulDataLoader(range(20), 2, True),
    "randperm": lambda: None,
}


def assert_same(one, other, atol=0):
    torch.testing.assert_close(dict(one), dict(other), rtol=0, atol=atol)


def shrinking(numbers=range(9)):
    """Return a peer for three rounds in each of three epochs. It draws a random number, as `evaluate=` would."""
    peer = StandIn(network(), 9, lambda _, trained: trained * 0.9 + 0 * torch.rand(()))
    peer.numbers = list(numbers)
    return peer


def script(order="tfs", loader="shuffled", dies_at=None, accumulate=1, seed=0):
    """Run three epochs of ten batches with dropout. `order` has the training, federation.step and the scheduler."""
    model, optimizer = with_optimizer()
    torch.manual_seed(seed)
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    optimizer.step()  # Otherwise torch warns of a scheduler that comes first.
    batches = LOADERS[loader]()
    kept = {"seen": []}
    saved = {}
    keep = [optimizer, schedule, kept, batches if loader == "stateful" else None]
    federation = p2pfl.join("bank", model, keep=keep, total_steps=3)

    def train_epoch(epoch):
        if loader == "set_epoch":
            batches.sampler.set_epoch(100 + epoch)
        for count, rows in enumerate(federation.epoch(batches or torch.randperm(20).split(2), accumulate), 1):
            if len(kept["seen"]) == dies_at:
                raise Crash
            kept["seen"].append([epoch, optimizer.param_groups[0]["lr"], rows.tolist()])
            model(nn.functional.dropout(ROWS[rows])).square().mean().backward()
            if count % accumulate == 0:
                optimizer.step()
                optimizer.zero_grad()
        assert count

    for epoch in federation:
        for action in order:
            if action == "t":
                train_epoch(epoch)
            elif action == "s":
                schedule.step()
            elif federation.step():
                saved[epoch] = {name: each.clone() for name, each in model.state_dict().items()}
                list(DataLoader(range(2)))  # A validation draws a seed.
    return SimpleNamespace(seen=kept["seen"], saved=saved, scheduled=schedule.last_epoch)


def verify_kills(kills, **options):
    with shrinking().as_peer() as straight:
        expected = script(**options)
    with shrinking().as_peer() as peer:
        for batch in kills:
            with pytest.raises(Crash):
                script(dies_at=batch, **options)
        restarted = script(**options)
    assert (restarted.seen, restarted.scheduled) == (expected.seen, 3)
    assert sorted(row for _, _, rows in restarted.seen for row in rows) == sorted([*range(20)] * 3)
    assert_same(peer.tensors, straight.tensors)


@pytest.mark.long_except("10", "14")
@pytest.mark.parametrize("batch", range(30))
def test_a_kill_at_any_batch_changes_neither_the_batches_nor_the_result(batch):
    for order in ("stf", "tsf", "tfs", "ts"):
        verify_kills([batch], order=order)


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning", "ignore:.*set_vital")
@pytest.mark.long_except("own generator", "set_epoch", "randperm")
@pytest.mark.parametrize("loader", LOADERS)
def test_several_kills_keep_each_kind_of_shuffle(loader):
    verify_kills([4, 11, 14, 15, 18], loader=loader, order="tsf")


def test_a_restart_goes_on_at_a_whole_step():
    verify_kills([5, 17], accumulate=2)


def test_the_rounds_leave_the_training_as_it_is_alone():
    results = []
    for rounds in (3, 9):
        with StandIn(network(), rounds).as_peer():
            results.append(script(loader="set_epoch").saved[2])
    assert_same(*results)


@pytest.mark.parametrize(("length", "accumulate", "parts"), [(10, 1, [3, 3, 4]), (3, 1, [1, 1, 1]), (11, 2, [2, 4, 5])])
def test_rounds_are_evenly_spaced_between_steps(length, accumulate, parts):
    model = {name: tensor.numpy() for name, tensor in network().state_dict().items()}
    rounds = []
    with peer_of(6).as_peer() as peer:
        federation = p2pfl.join("bank", model, total_steps=2)
        loader = federation.epoch(DataLoader(range(length)), accumulate)
        assert (len(loader), loader.dataset) == (length, range(length))
        while not federation.is_finished:
            for _ in islice(loader, length):
                rounds.append(len(peer.answers))
                for array in model.values():
                    array[:] += 0.1
            assert federation.step()
    assert [rounds.count(each) for each in range(6)] == parts * 2
    assert {answer["steps"] for answer in peer.answers} == {None}, "a job would inherit the trial's clip_norm"
    assert len(list(loader)) == length


@pytest.mark.parametrize("total", [None, 3, 7])
def test_without_more_rounds_than_steps_it_is_the_plain_loader(total):
    stream = iter("ab")
    with peer_of(3).as_peer(), suppress(Crash), p2pfl.join("bank", network(), total_steps=total) as federation:
        assert federation.epoch(stream) is stream
        raise Crash


@pytest.mark.parametrize(
    ("numbers", "topology", "batches", "saved"),
    [
        ([0, 2, 3, 4, 5, 6, 7, 8], "groups", [7, 10, 10], [0, 1, 2]),
        ([0, 4, 5, 7, 8], "groups", [3, 7, 7], [0, 1, 2]),
        ([7, 8], "groups", [0, 0, 7], [2]),
        ([0, 1], "groups", [6, 0, 3], [0, 2]),
        ([0, 1, 2], "groups", [10, 0, 3], [0, 2]),
        (range(7), "groups", [10, 10, 3], [0, 1, 2]),
        (range(9), "ring", [10, 10, 10], [2]),
        (range(7), "ring", [10, 10, 10], [2]),
    ],
    ids=["missed", "overtaken", "late", "early end", "end with an epoch", "end in the last", "ring", "not drawn"],
)
def test_the_jobs_round_decides_the_place_and_the_result_is_saved(numbers, topology, batches, saved):
    with shrinking(numbers).as_peer(topology=topology) as peer:
        run = script()
    assert [sum(each[0] == epoch for each in run.seen) for epoch in range(3)] == batches
    assert (list(run.saved), len(peer.answers)) == (saved, len(numbers))
    assert_same(run.saved[2], peer.tensors)


@pytest.mark.parametrize("order", ["stf", "tsf", "tfs"])
@pytest.mark.parametrize(("dies_at", "returns_in", "misses"), [(4, 2, (3, 6)), (7, 4, (6, 13)), (11, 5, (10, 16))])
def test_a_script_that_returns_later_has_the_rates_and_batches_of_the_others(order, dies_at, returns_in, misses):
    with shrinking().as_peer():
        expected = script(order, "set_epoch").seen
    with shrinking().as_peer() as peer:
        with pytest.raises(Crash):
            script(order, "set_epoch", dies_at)
        peer.numbers = list(range(returns_in, 9))
        assert script(order, "set_epoch").seen == expected[: misses[0]] + expected[misses[1] :]


@pytest.mark.parametrize("order", ["stf", "tfs"])
@pytest.mark.parametrize("lost", [3, 4, 5])
def test_a_round_that_a_restarted_peer_has_lost_is_trained_again(order, lost):
    with shrinking().as_peer() as straight:
        expected = script(order)
    with shrinking().as_peer() as peer:
        exchange = peer.exchange

        def lose_once(answer, load):
            if len(peer.answers) != lost:
                return exchange(answer, load)
            peer.exchange = exchange
            return None

        peer.exchange = lose_once
        assert script(order).seen == expected.seen
    assert_same(peer.tensors, straight.tensors)


@pytest.mark.parametrize(("numbers", "told"), [([0, 4, 5], [False, True]), ([0], [True, True])])
def test_a_change_after_a_shortened_pass_is_never_taken_for_the_global_model(numbers, told):
    model, optimizer = with_optimizer()
    with peer_of(6).as_peer() as peer:
        peer.numbers = list(numbers)
        federation = p2pfl.join("bank", model, keep=[optimizer], total_steps=2)
        for epoch in federation:
            for _ in chain(federation.epoch(range(6)), ["after the pass"]):
                train(model, optimizer)
            assert federation.step() == told[epoch] == torch.equal(model.bias, peer.tensors["bias"])


def schedule_free(dies_at=None):
    model = network()
    optimizer = pytest.importorskip("schedulefree").AdamWScheduleFree(model.parameters(), 0.01)
    federation = p2pfl.join("bank", model, keep=[optimizer], total_steps=3)
    for epoch in federation:
        optimizer.train()
        for batch in federation.epoch(range(9)):
            if (epoch, batch) == dies_at:
                raise Crash
            train(model, optimizer)
        optimizer.eval()
        federation.step()


def test_a_schedule_free_optimizer_is_switched_around_each_average():
    with shrinking().as_peer() as straight:
        schedule_free()
    with shrinking().as_peer() as peer:
        with pytest.raises(Crash):
            schedule_free(dies_at=(1, 4))
        schedule_free()
    assert_same(peer.tensors, straight.tensors, atol=1e-5)


class Misjudged(list):
    def __len__(self):
        return 6


def in_thread(batches):
    with ThreadPoolExecutor() as pool:
        return pool.submit(list, batches).result()


def loop_over(batches_of):
    model, optimizer = with_optimizer()
    with p2pfl.join("bank", model, keep=[optimizer], total_steps=2) as federation:
        for _ in federation:
            for _ in batches_of(federation.epoch):
                train(model, optimizer)


@pytest.mark.parametrize(
    ("batches_of", "error", "sent"),
    [
        (lambda _: range(6), r"plans 2 steps, and the job has 6 rounds.*epoch\(loader\).*--rounds 2", 0),
        (lambda epoch: epoch(range(5), 2), "2 steps here, too few for 3 rounds.*--rounds 4", 0),
        (lambda epoch: epoch(enumerate(map(abs, range(6)))), "no len.*--rounds 2", 0),
        (lambda epoch: epoch(range(6), 0), "at least 1", 0),
        (lambda epoch: in_thread(epoch(range(6))), "another thread", 0),
        (lambda epoch: islice(epoch(range(6)), 2), "remove the break", 0),
        (lambda epoch: chain(epoch(range(6)), epoch(range(6))), "second pass", 2),
        (lambda epoch: epoch(Misjudged()), "len of 6, but gave no batch", 0),
    ],
)
def test_misuse_is_refused_and_sends_no_wrong_round(batches_of, error, sent):
    with peer_of(6).as_peer() as peer, pytest.raises(InvalidConfig, match=error):
        loop_over(batches_of)
    assert len(peer.answers) == sent


@pytest.mark.filterwarnings("ignore:.*although it did before")
@pytest.mark.parametrize("prefetch", [pairwise, list])
def test_a_prefetcher_is_named(prefetch):
    with peer_of(6).as_peer(), pytest.warns(UserWarning, match="outside any prefetcher"):
        loop_over(lambda epoch: prefetch(epoch(range(6))))


@pytest.mark.parametrize(
    ("rounds", "training", "error"), [(7, {}, "--rounds 2 or fewer.* 6"), (6, {"window": 5}, "window.*--rounds 2")]
)
def test_join_refuses_terms_that_cannot_work(rounds, training, error):
    with peer_of(rounds).as_peer(**training), pytest.raises(InvalidConfig, match=error):
        p2pfl.join("bank", network(), total_steps=2)


def restarted_rank(rank):
    with shrinking().as_peer():
        expected = script(seed=rank)
    with shrinking().as_peer():
        with suppress(Crash):
            script(seed=rank, dies_at=14)
        torch.distributed.barrier()
        assert script(seed=rank).seen == expected.seen
    with peer_of(6).as_peer(), pytest.raises(InvalidConfig, match="ranks have 6 and 7 batches"):
        loop_over(lambda epoch: epoch(range(6 + rank)))


@pytest.mark.long
def test_ranks_restart_inside_an_epoch_and_need_equal_lengths(tmp_path):
    verify_success(run_ranks(tmp_path, 2, restarted_rank))
