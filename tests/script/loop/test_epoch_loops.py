"""Loops around `federation.epoch` as public programs write them, with restarts. Warnings are errors."""

import random
from contextlib import suppress
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader

import p2pfl
from p2pfl.core.errors import RoundFailed
from p2pfl.node.jobs.training.script.evaluation_interval import evaluation_interval
from p2pfl.script.callbacks.rounds import TrainerRounds
from p2pfl.script.loaders.sized_zip import with_length
from p2pfl.script.stops import ScriptStopped
from tests.script.small_loop import network, own_folder, peer_of, train, with_optimizer  # noqa: F401
from tests.script.stand_in import Crash


def shuffled(**options):
    return DataLoader(range(19), 2, shuffle=True, drop_last=True, **options)


def seeded():
    return shuffled(generator=torch.Generator().manual_seed(1))


def prepared():
    prepare = pytest.importorskip("accelerate.data_loader").prepare_data_loader
    return prepare(shuffled(), num_processes=1, process_index=0, use_seedable_sampler=True, data_seed=1)


def bar(batches):
    return pytest.importorskip("tqdm").tqdm(batches, disable=True)


def script(make, wrap, by_hand, dies_at=None):
    model, optimizer = with_optimizer()
    torch.manual_seed(0)
    random.seed(0)
    loader, seen = make(), {}
    schedule = None if by_hand else torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=27)
    federation = p2pfl.join("bank", model, keep=[optimizer, schedule], total_steps=3)
    for epoch in federation:
        for count, batch in enumerate(wrap(federation.epoch, loader)):
            if (epoch, count) == dies_at:
                raise Crash
            if by_hand:
                optimizer.param_groups[0]["lr"] = 0.1 / (1 + 9 * epoch + batch[0])
            seen[epoch, count] = (str(batch), optimizer.param_groups[0]["lr"])
            train(model, optimizer)
            if schedule:
                schedule.step()
        federation.step()
    return list(seen.values())


def is_unchanged_by_restart(make, wrap, by_hand=False):
    with peer_of(9).as_peer():
        expected = script(make, wrap, by_hand)
    with peer_of(9).as_peer():
        with pytest.raises(Crash):
            script(make, wrap, by_hand, dies_at=(1, 4))
        return script(make, wrap, by_hand) == expected[12:]


LOOPS = {
    "bar outside": (seeded, lambda epoch, loader: bar(epoch(loader))),
    "bar inside": (seeded, lambda epoch, loader: epoch(bar(loader))),
    "iterator": (shuffled, lambda epoch, loader: epoch(iter(loader))),
    "accelerate": (prepared, lambda epoch, loader: epoch(loader)),
    "zip": (seeded, lambda epoch, loader: epoch(zip(range(12), loader, shuffled(), strict=False))),
    "enumerate outside": (seeded, lambda epoch, loader: enumerate(epoch(bar(loader)), 1), True),
    "shuffled copy": (lambda: range(9), lambda epoch, rows: epoch(random.sample(rows, len(rows)))),
    "rate by number": (shuffled, lambda epoch, loader: epoch(enumerate(loader, 1)), True),
}


@pytest.mark.parametrize("loop", LOOPS)
def test_a_restart_changes_no_batch_and_no_rate(loop):
    assert is_unchanged_by_restart(*LOOPS[loop])


def test_a_zip_that_has_not_skipped_is_named():
    with pytest.raises(ScriptStopped, match="put the zip inside"):
        is_unchanged_by_restart(shuffled, lambda epoch, loader: zip(epoch(loader), range(9), strict=False))


def test_a_rate_from_a_count_that_has_not_skipped_is_named():
    with pytest.warns(p2pfl.ScriptWarning, match=r"numbers of enumerate"):
        assert not is_unchanged_by_restart(shuffled, lambda epoch, loader: enumerate(bar(epoch(loader))), by_hand=True)


def test_an_iterator_is_not_read_twice():
    once = with_length(enumerate("ab"))
    assert len(list(once)) == 2
    with pytest.raises(RoundFailed, match="cannot go back"):
        iter(once)


def test_an_attribute_is_set_on_the_loader_itself():
    loader = shuffled()
    with peer_of(6).as_peer(), suppress(Crash), p2pfl.join("bank", network(), total_steps=2) as federation:
        federation.epoch(loader).collate_fn = sum
        raise Crash
    assert loader.collate_fn is sum


@pytest.mark.parametrize("wrap", [lambda rows: rows, enumerate, DataLoader, np.array])
def test_a_list_that_is_shuffled_in_place_is_named(wrap):
    with pytest.warns(p2pfl.ScriptWarning, match="another order"):
        assert not is_unchanged_by_restart(
            lambda: [*range(9)], lambda epoch, rows: random.shuffle(rows) or epoch(wrap(rows))
        )


def test_so_is_one_that_the_pass_does_not_show():
    def by_index(epoch, rows):
        random.shuffle(rows)
        for index in epoch(range(9)):
            yield rows[index]

    with pytest.warns(p2pfl.ScriptWarning, match="another order"):
        assert not is_unchanged_by_restart(lambda: [*range(9)], by_index)


def accumulating(generator=None, around=iter, dies_at=None):
    """Loop over an own range, with a schedule before the pass and a shorter last step. Return the weights."""
    model, optimizer = with_optimizer()
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=3, pct_start=0.5)
    optimizer.step()  # Otherwise torch warns of a scheduler that comes first.
    loader, rng = seeded(), generator and np.random.Generator(generator(0))
    federation = p2pfl.join("bank", model, keep=[optimizer, schedule, rng], total_steps=3)
    for epoch in range(federation.steps_done, 3):
        schedule.step()
        if rng:
            loader = torch.from_numpy(rng.permutation(18)).split(2)
        for i, rows in enumerate(around(federation.epoch(loader, accumulate=2))):
            if (epoch, i) == dies_at:
                raise Crash
            model(rows[:, None] * torch.ones(3)).square().mean().backward()
            if i % 2 or i + 1 == len(loader):
                optimizer.step()
                optimizer.zero_grad()
        federation.step()
    return model.weight.tolist()


def has_same_result(dies_at, **options):
    with peer_of(9).as_peer():
        expected = accumulating(**options)
    with peer_of(9).as_peer():
        with pytest.raises(Crash):
            accumulating(dies_at=dies_at, **options)
        return accumulating(**options) == expected


@pytest.mark.parametrize("generator", [None, np.random.PCG64, np.random.MT19937])
@pytest.mark.parametrize("dies_at", [(1, 1), (1, 5), (2, 3)])
def test_a_restart_leaves_the_result_of_an_own_range(dies_at, generator):
    assert has_same_result(dies_at, generator=generator)


def test_a_count_that_misses_the_last_step_is_named():
    with pytest.warns(p2pfl.ScriptWarning, match="last, shorter step"):
        assert not has_same_result((1, 5), around=bar)


@pytest.mark.parametrize(("rounds", "in_epoch", "interval"), [(12, 10, 3), (10, 10, 1), (2, 10, 1), (12, None, 1)])
def test_a_trainer_is_evaluated_at_the_ends_of_its_epochs(rounds, in_epoch, interval):
    with peer_of(rounds).as_peer() as peer:
        peer.exchange = Mock(wraps=peer.exchange)
        TrainerRounds("bank", network(), [], 40, {}, steps_in_epoch=in_epoch).close(Crash())
        hello, _ = peer.exchange.call_args.args
        assert evaluation_interval(peer.terms().charter, hello.total_steps) == interval
