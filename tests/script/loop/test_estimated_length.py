"""`federation.epoch` over loaders whose `len` is an estimate. Warnings are errors."""

from collections import Counter
from contextlib import nullcontext
from functools import partialmethod
from itertools import islice

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, TensorDataset, get_worker_info

import p2pfl
from p2pfl.core.errors import InvalidConfig
from tests.script.small_loop import network, own_folder, peer_of, train, with_optimizer  # noqa: F401
from tests.script.stand_in import Crash, run_ranks, verify_success

pytestmark = pytest.mark.filterwarnings(
    "ignore:.*fork:DeprecationWarning",
    "ignore:Length of IterableDataset",
    "ignore:.*set_vital",
    "ignore:This DataLoader",
    "ignore:Secure RNG",
    "ignore:Full backward hook",
)


class Stream(IterableDataset):
    """Each worker has a share of the rows, and so a short last batch of its own."""

    def __init__(self, rows, length):
        self._rows = rows
        self._length = length

    def __len__(self):
        return self._length

    def __iter__(self):
        worker = get_worker_info()
        return iter(range(self._rows) if worker is None else range(worker.id, self._rows, worker.num_workers))


def script(loader, peer):
    """Run two epochs. Return each batch that has counted, with its epoch and round."""
    model, optimizer = with_optimizer()
    kept = {"seen": []}
    keep = [optimizer, kept, loader if hasattr(loader, "state_dict") else None]
    federation = p2pfl.join("bank", model, keep=keep, total_steps=2)
    for epoch in federation:
        count = 0
        for rows in federation.epoch(loader):
            kept["seen"].append([epoch, peer.numbers[0], rows.tolist()])
            train(model, optimizer)
            count += 1
        assert count, "a script divides its loss by this"
        assert federation.step()
    return kept["seen"]


def rows_of(seen, epoch):
    return sorted(row for each, _, rows in seen if each == epoch for row in rows)


def batches_by_round(seen):
    counts = Counter(round for _, round, _ in seen)
    return [counts[round] for round in range(6)]


def told_if(has_empty_round):
    return pytest.warns(p2pfl.ScriptWarning, match="no batch was left") if has_empty_round else nullcontext()


@pytest.mark.parametrize(
    ("rows", "by_round"),
    [(21, [4, 4, 13, 7, 7, 7]), (9, [4, 4, 1, 3, 3, 3]), (8, [4, 4, 0, 2, 3, 3]), (3, [3, 0, 0, 1, 1, 1])],
)
def test_each_batch_comes_once_and_the_next_epoch_is_divided_by_the_count(rows, by_round):
    with peer_of(6).as_peer() as peer, told_if(0 in by_round):
        seen = script(DataLoader(Stream(rows, length=12)), peer)
    assert rows_of(seen, 0) == rows_of(seen, 1) == [*range(rows)]
    assert batches_by_round(seen) == by_round


def stateful(*arguments, **options):
    return pytest.importorskip("torchdata.stateful_dataloader").StatefulDataLoader(*arguments, **options)


LOADERS = {
    "too many": lambda: DataLoader(Stream(15, length=9)),
    "too few": lambda: DataLoader(Stream(5, length=12)),
    "ends with a round": lambda: DataLoader(Stream(4, length=12)),
    "kept, too few": lambda: stateful(Stream(5, length=12)),
    "workers, too many": lambda: DataLoader(Stream(26, length=26), 4, num_workers=2),
    "workers, too few": lambda: DataLoader(Stream(28, length=28), 4, num_workers=2, drop_last=True),
}


@pytest.mark.filterwarnings("ignore:.*no batch was left", "ignore:.*naively fast-forwarding")
@pytest.mark.long_except("too few")
@pytest.mark.parametrize("kind", LOADERS)
def test_a_restart_changes_no_batch(kind):
    make = LOADERS[kind]
    assert len(list(make())) != len(make())
    with peer_of(6).as_peer() as peer:
        expected = script(make(), peer)
    for round in range(1, 6):
        with peer_of(6, crash_before=round).as_peer() as peer:
            with pytest.raises(Crash):
                script(make(), peer)
            assert script(make(), peer) == expected


def test_a_member_that_arrives_behind_the_loaders_end_still_has_a_pass():
    with peer_of(6).as_peer() as peer:
        peer.numbers = [2, 3, 4, 5]
        seen = script(DataLoader(Stream(6, length=12)), peer)
    assert (rows_of(seen, 0), rows_of(seen, 1)) == ([0, 1, 2, 3], [*range(6)])


@pytest.mark.long
def test_an_evaluation_that_resets_persistent_workers_is_still_refused():
    loader = DataLoader(range(12), num_workers=1, persistent_workers=True)
    with peer_of(6).as_peer() as peer:
        peer.average = lambda _, trained: trained + len(list(loader))
        with pytest.raises(InvalidConfig, match="give evaluate= a loader of its own"):
            script(loader, peer)
    assert len(peer.answers) == 1


def with_opacus(peer, *, is_poisson, seed=0, **options):
    """Run two epochs of six steps with 10 rows, in batches of up to 4. Return the rows of each step."""
    opacus = pytest.importorskip("opacus")
    from opacus.utils.batch_memory_manager import BatchMemoryManager

    model = network()
    torch.manual_seed(seed)
    engine = opacus.PrivacyEngine()
    model, optimizer, loader = engine.make_private(
        module=model,
        optimizer=torch.optim.SGD(model.parameters(), 0.1),
        data_loader=DataLoader(TensorDataset(torch.arange(60.0)), 10, **options),
        noise_multiplier=1,
        max_grad_norm=1,
        poisson_sampling=is_poisson,
    )
    kept = {"steps": []}
    federation = p2pfl.join("bank", model, keep=[optimizer, engine.accountant, kept], total_steps=2)
    with BatchMemoryManager(data_loader=loader, max_physical_batch_size=4, optimizer=optimizer) as split:
        for _ in federation:
            for (rows,) in federation.epoch(split):
                if optimizer.params[0].summed_grad is None:
                    kept["steps"].append({"round": peer.numbers[0], "rows": []})
                assert kept["steps"][-1]["round"] == peer.numbers[0], "a round has ended amid a step"
                kept["steps"][-1]["rows"] += rows.tolist()
                model(rows[:, None] * torch.ones(3)).square().mean().backward()
                optimizer.step()
                optimizer.zero_grad()
            federation.step()
    return [step["rows"] for step in kept["steps"]]


SAMPLES = [[*range(first, first + 10)] for first in range(0, 60, 10)]


@pytest.mark.long
@pytest.mark.parametrize("options", [{}, {"num_workers": 1}, {"num_workers": 1, "persistent_workers": True}])
@pytest.mark.parametrize("crash_before", [None, 1, 3, 5])
def test_opacus_makes_each_step_from_one_whole_sample(crash_before, options):
    with peer_of(6, crash_before=crash_before).as_peer() as peer:
        if crash_before:
            with pytest.raises(Crash):
                with_opacus(peer, is_poisson=False, **options)
        assert with_opacus(peer, is_poisson=False, **options) == SAMPLES * 2


class Prefetching:
    """Stands in for a loader's workers. Like these, it asks the sampler two batches ahead."""

    def __init__(self, loader):
        self._reset(loader)

    def _reset(self, loader):
        self._loader = loader
        self._indices = iter(loader.batch_sampler)
        self._ahead = list(islice(self._indices, 2))

    def __next__(self):
        self._ahead += islice(self._indices, 1)
        if not self._ahead:
            raise StopIteration
        return self._loader.dataset[self._ahead.pop(0)]


@pytest.mark.parametrize("has_processes", [False, pytest.param(True, marks=pytest.mark.long)])
def test_an_epoch_that_the_job_has_left_leaves_no_signals_of_prefetched_batches(monkeypatch, has_processes):
    if not has_processes:
        monkeypatch.setattr(DataLoader, "_get_iterator", partialmethod(Prefetching))
    with peer_of(6).as_peer() as peer:
        peer.numbers = [0, 3, 4, 5]
        assert with_opacus(peer, is_poisson=False, num_workers=1) == SAMPLES[:2] + SAMPLES


def test_persistent_workers_that_start_after_a_restart_leave_no_signals(monkeypatch):
    monkeypatch.setattr(DataLoader, "_get_iterator", partialmethod(Prefetching))
    with peer_of(6, crash_before=4).as_peer() as peer:
        with pytest.raises(Crash):
            with_opacus(peer, is_poisson=False, num_workers=1, persistent_workers=True)
        assert with_opacus(peer, is_poisson=False, num_workers=1, persistent_workers=True) == SAMPLES * 2


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
def test_a_restart_changes_no_poisson_sample_and_adds_no_step(seed):
    def steps():
        return with_opacus(peer, is_poisson=True, seed=seed)

    with peer_of(6).as_peer() as peer:
        expected = steps()
    assert len(expected) == 12
    for round in range(1, 6):
        with peer_of(6, crash_before=round).as_peer() as peer:
            with pytest.raises(Crash):
                steps()
            assert steps() == expected


def rank_with_own_stream(rank):
    with peer_of(6).as_peer():
        model, optimizer = with_optimizer()
        federation, rounds = p2pfl.join("bank", model, total_steps=2), []
        for _ in federation:
            for _ in federation.epoch(DataLoader(Stream(9 + 6 * rank, length=12))):
                rounds.append(federation._session.position.round)
                train(model, optimizer)
            federation.step()
    # Under DDP's `join()`, only the last part may differ. Elsewhere one rank would wait for the other's gradients.
    assert [rounds.count(round) for round in range(6)] == [4, 4, 1 + 6 * rank, 3, 3, 3 + 6 * rank]
    with peer_of(6).as_peer() as peer, pytest.raises(InvalidConfig, match="only 5 batches at this rank"):
        script(DataLoader(Stream(5, length=12)), peer)
    with peer_of(6).as_peer() as peer, pytest.raises(InvalidConfig, match=r"BatchMemoryManager.*--rounds 2"):
        with_opacus(peer, is_poisson=True)


@pytest.mark.long
def test_ranks_end_their_rounds_at_the_same_batch_or_are_refused(tmp_path):
    pytest.importorskip("opacus")
    verify_success(run_ranks(tmp_path, 2, rank_with_own_stream))
