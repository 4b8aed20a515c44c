"""Several ranks as one member. The quick tests have threads as ranks, the long ones processes."""

import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from torch import nn

import p2pfl
from p2pfl.core.config import PeerConfig
from p2pfl.core.errors import InvalidConfig, RoundFailed
from p2pfl.learning.tensors.raw_torch import raw_of, tensor_of
from p2pfl.learning.tensors.tensor_codec import decode, encode
from p2pfl.node.disk.home import create_home
from p2pfl.node.jobs.training.script.messages import (
    Hello,
    TrainAnswer,
)
from p2pfl.script import job_end, session
from p2pfl.script.links.ranks import heartbeat, link, meeting
from p2pfl.script.model.shards import whole
from tests.script.stand_in import Crash, StandIn, in_threads, run_ranks, verify_success


def one_round(peer, kept_of):
    def rank_of(group):
        ranks = link.RanksLink(group, peer if group.rank == 0 else None)
        loaded = {}
        request = ranks.exchange(Hello(None, False, {}), loaded.update)
        answer = TrainAnswer(group.rank, {"bias": raw_of(torch.ones(2))}, [kept_of(group.rank)])
        ranks.exchange(answer, loaded.update)
        return request.round, request.kept, tensor_of(loaded["bias"]).tolist()

    return rank_of


def own_state(rank):
    return encode({"rank": "x" * rank}, "")


def test_all_ranks_get_the_round_the_average_and_their_own_state(monkeypatch):
    monkeypatch.setattr(link, "_BATCH_BYTES", 1)
    peer = StandIn(nn.Linear(3, 2), 5)
    assert in_threads(3, one_round(peer, own_state)) == [(0, b"", [1, 1])] * 3
    assert peer.answers[0]["loss"] == 1
    assert in_threads(3, one_round(peer, own_state)) == [(1, own_state(rank), [1, 1]) for rank in range(3)]
    first, second = in_threads(2, one_round(peer, own_state))
    assert isinstance(first, InvalidConfig)
    assert "each of the 3 ranks before the restart, and now there are 2; start 3 again" in str(second)
    with (
        pytest.raises(InvalidConfig, match="now there are 1"),
        peer.as_peer(),
        p2pfl.join("bank", nn.Linear(3, 2)) as federation,
    ):
        next(iter(federation))


def test_equal_states_are_stored_once_and_serve_another_number_of_ranks():
    peer = StandIn(nn.Linear(3, 2), 5)
    in_threads(2, one_round(peer, lambda _: own_state(7)))
    assert peer.answers[0]["kept"] == own_state(7)
    assert [kept for _, kept, _ in in_threads(3, one_round(peer, own_state))] == [own_state(7)] * 3


@pytest.mark.parametrize("failing", [0, 2])
def test_all_ranks_end_with_the_reason_of_the_one_that_fails(failing, capsys):
    def rank_of(group):
        if group.rank == failing:
            raise ValueError("no such file\nand more")
        group.all_gather(b"x")

    errors = in_threads(3, rank_of)
    assert isinstance(errors.pop(failing), ValueError)
    reason = f"rank {failing} has failed: ValueError: no such file"
    assert [(type(error), str(error)) for error in errors] == [(RoundFailed, reason)] * 2
    assert f"rank 1 stops, because {reason}\n" in capsys.readouterr().err


def test_a_rank_that_leaves_early_is_named():
    first, _ = in_threads(2, lambda group: group.rank == 0 and group.all_gather(b"x"))
    assert str(first).startswith("rank 1 has left p2pfl.join")


def test_a_rank_that_does_not_notice_a_failure_is_ended(monkeypatch):
    has_ended = threading.Event()
    monkeypatch.setattr(heartbeat, "GRACE_SECONDS", 0)
    monkeypatch.setattr(heartbeat.os, "_exit", lambda _: has_ended.set())
    assert in_threads(2, lambda group: has_ended.wait(60) if group.rank == 0 else 1 / 0)[0] is True


def test_no_rank_ends_well_unless_all_have_the_last_average():
    def rank_of(group):
        ranks = link.RanksLink(group, StandIn(nn.Linear(1, 1), 0) if group.rank == 0 else None)
        ranks.load_last_average(lambda _: 1 / (1 - group.rank))

    first, _ = in_threads(2, rank_of)
    assert str(first).startswith("rank 1 has failed: ZeroDivisionError")


@pytest.mark.parametrize(
    ("other", "is_one_member"),
    [("a/peer", True), ("missing/peer", True), ("b/peer", False), ("missing/other", False)],
)
def test_folders_of_one_name_can_be_those_of_different_members(tmp_path, other, is_one_member):
    for name in "ab":
        create_home(tmp_path / name / "peer", PeerConfig(name=name))
    store = dist.HashStore()
    with ThreadPoolExecutor(2) as pool:
        folders = [tmp_path / "a/peer", tmp_path / other]
        answers = pool.map(lambda rank: meeting._are_one_member(store, folders[rank], rank, 2), range(2))
        assert list(answers) == [is_one_member] * 2


@pytest.mark.parametrize("has_launcher", [False, True])
def test_further_ranks_fail_for_the_result_only_if_the_first_raises(monkeypatch, has_launcher):
    rejected = []
    monkeypatch.setattr(job_end, "reject_result", rejected.append)
    monkeypatch.setattr(session.Session, "plan", SimpleNamespace(has_trainer=False))
    monkeypatch.setattr(job_end, "has_launcher", lambda: has_launcher)

    def rank_of(group):
        own = object.__new__(session.Session)
        own._ranks, own.is_first_rank = link.RanksLink(group, None), not group.rank
        own.terms = SimpleNamespace(charter=SimpleNamespace(series=None, privacy=None))
        job_end.JobEnd(own, None, None)._reject(group.rank)

    assert in_threads(2, rank_of) == [None, None]
    assert rejected == ([0] if has_launcher else [0, 1])


def network():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 5), nn.Linear(5, 5), nn.BatchNorm1d(5), nn.Linear(5, 5), nn.Linear(5, 1))
    model[0].requires_grad_(False)
    model[3].weight = model[1].weight
    return model


def parallel(way):
    from torch.distributed.fsdp import fully_shard

    model = network()
    model[0].weight.data.zero_()  # It must come from the peer.
    if way in ("replicas", "zero"):
        return nn.parallel.DistributedDataParallel(model)
    mesh = None
    if way == "replicas of shards":
        mesh = dist.init_device_mesh("cpu", (1, 2), mesh_dim_names=("replicas", "shards"))
    fully_shard(model[0], mesh=mesh)
    fully_shard(model[4], mesh=mesh)  # Its one row leaves a rank with an empty shard.
    return fully_shard(model, mesh=mesh)


def train(rank, way):
    """Return the whole model after the last round, and as each round has left it."""
    model = parallel(way)
    parameters = [each for each in model.parameters() if each.requires_grad]
    optimizer = torch.optim.Adam(parameters, lr=0.01)
    if way == "zero":
        from torch.distributed.optim import ZeroRedundancyOptimizer

        optimizer = ZeroRedundancyOptimizer(parameters, torch.optim.Adam, lr=0.01)
    generator = torch.Generator().manual_seed(rank)
    trained = []
    with p2pfl.join("bank", model, keep=[optimizer, generator]) as federation:
        for _ in federation:
            for _ in range(2):
                optimizer.zero_grad()
                model(torch.randn(4, 3, generator=generator)).square().mean().backward()
                optimizer.step()
            optimizer.param_groups[0]["lr"] /= 2
            trained.append(whole_state(model))
            with torch.no_grad():
                model.eval()(torch.ones(4, 3))  # leaves the outermost module unsharded
                model.train()
    return whole_state(model), trained


def whole_state(model):
    return {name.removeprefix("module."): whole(tensor).clone() for name, tensor in model.state_dict().items()}


def train_with_and_without_a_restart(rank, way):
    def shrunk(name, trained):
        return trained * 0.9 if trained.is_floating_point() else trained

    with StandIn(network(), 4, shrunk).as_peer() as straight:
        expected, trained = train(rank, way)
    with StandIn(network(), 4, shrunk, crash_before=2).as_peer():
        with pytest.raises(Crash if rank == 0 else RoundFailed):
            train(rank, way)
        restarted, _ = train(rank, way)
    last_average = [straight.tensors]
    dist.broadcast_object_list(last_average)
    for model in (expected, restarted):
        torch.testing.assert_close(model, last_average[0], rtol=0, atol=0)
    if rank == 0:
        not_frozen = {name: tensor for name, tensor in trained[0].items() if not name.startswith("0.")}
        torch.testing.assert_close(straight.answers[0]["tensors"], not_frozen, rtol=0, atol=0)


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("way", ["replicas", "shards", "replicas of shards", "zero"])
@pytest.mark.allow("weights-overwritten")
def test_after_a_restart_each_rank_goes_on_bit_for_bit(tmp_path, way):
    verify_success(run_ranks(tmp_path, 2, train_with_and_without_a_restart, way))


def save_shards(rank):
    p2pfl.save_model(parallel("shards"), "shards.safetensors")


@pytest.mark.long
@pytest.mark.timeout(600)
def test_a_sharded_model_is_saved_as_the_whole_one(tmp_path):
    verify_success(run_ranks(tmp_path, 2, save_shards))
    model = network()
    model[0].weight.data.zero_()
    p2pfl.save_model(model, tmp_path / "whole.safetensors")
    assert (tmp_path / "shards.safetensors").read_bytes() == (tmp_path / "whole.safetensors").read_bytes()


def test_states_travel_on_the_processor_whatever_the_default_device():
    state = encode({"values": torch.ones(2)}, "state")

    def rank_of(group):
        with torch.device("meta"):
            return decode(group.all_gather(state)[1])["values"].tolist()

    assert in_threads(2, rank_of) == [[1, 1]] * 2


def test_the_first_fsdp_is_refused():
    model = type("FullyShardedDataParallel", (nn.Linear,), {})(1, 1)
    with pytest.raises(InvalidConfig, match="use fully_shard"), p2pfl.join("bank", nn.Sequential(model)):
        pass


def fail_while_the_others_wait_for_gradients(rank, how):
    model = parallel("replicas")
    with StandIn(network(), 2).as_peer(), p2pfl.join("bank", model) as federation:
        for _ in federation:
            loss = model(torch.randn(4, 3)).sum()
            if rank == 1 and how == "killed":
                os.kill(os.getpid(), signal.SIGKILL)
            if rank == 1:
                raise MemoryError("no room")
            loss.backward()


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("how", "reason"), [("raises", "rank 1 has failed: MemoryError: no room"), ("killed", "a rank was killed")]
)
@pytest.mark.allow("weights-overwritten")
def test_no_process_hangs_when_one_fails(tmp_path, how, reason):
    first, _, last = run_ranks(tmp_path, 3, fail_while_the_others_wait_for_gradients, how)
    for code, printed in (first, last):
        assert code == 1
        assert reason in printed


def join_apart(rank):
    model = nn.Linear(1, 1)
    with StandIn(model, 1).as_peer() as peer, p2pfl.join(f"bank-{rank}", model) as federation:
        for _ in federation:
            model.bias.data.fill_(rank)
    assert peer.tensors["bias"].item() == rank, "ranks with different folders are different members"
    sharded = parallel("shards")
    with pytest.raises(InvalidConfig, match="only a shard of the model"), p2pfl.join(f"bank-{rank}", sharded):
        pass
    meeting.ALONE_SECONDS = 0
    if rank == 1:
        with pytest.raises(InvalidConfig, match="no other rank has joined"), peer.as_peer(), p2pfl.join("bank", model):
            pass
    dist.barrier()
    if rank == 0:
        with pytest.raises(InvalidConfig, match="which has joined alone"), p2pfl.join("bank", model):
            pass


@pytest.mark.long
@pytest.mark.timeout(600)
def test_a_rank_can_still_join_by_itself(tmp_path):
    verify_success(run_ranks(tmp_path, 2, join_apart))
