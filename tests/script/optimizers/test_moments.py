"""A script shares the second moments of its Adam when the peer asks, wherever it has the optimizer."""

import warnings

import numpy as np
import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.learning.adam_moments import SharedMoments
from p2pfl.learning.tensors.raw_tensor import RawTensor
from tests.script.stand_in import Crash, StandIn, run_ranks, verify_success

AVERAGE = np.array([1.2, 0.5, 1, 0.6, 1.1], np.float32)
ROUNDS = 8


def model_and_adam():
    torch.manual_seed(0)
    model = nn.Linear(3, 2)
    return model, torch.optim.Adam(model.parameters(), 0.01)


def four_steps(model, step):
    for _ in range(4):
        model.zero_grad()
        (model(torch.tensor([1.0, 2, 3])) - 5).square().sum().backward()
        step()


def asking_peer(**options):
    peer = StandIn(model_and_adam()[0], ROUNDS, **options)
    peer.of_train = {"moment_names": ["weight"], "moments": RawTensor.of(AVERAGE), "members": 3}
    return peer.as_peer()


def script(keeps=True, wrapped=lambda step: step):
    model, optimizer = model_and_adam()
    step = wrapped(lambda: optimizer.step())  # noqa: PLW0108 - as in torch's recipe for compiled optimizers
    with p2pfl.join("bank", model, keep=[optimizer] if keeps else []) as federation:
        for _ in federation:
            four_steps(model, step)
    return SharedMoments().send({"weight": model.weight}, [optimizer])


def by_hand():
    model, optimizer = model_and_adam()
    shared = SharedMoments()
    for _ in range(ROUNDS):
        shared.receive({"weight": model.weight}, [optimizer], AVERAGE, 3)
        four_steps(model, optimizer.step)
    return pytest.approx(shared.send({"weight": model.weight}, [optimizer]), rel=1e-4)


@pytest.mark.parametrize("keeps", [True, False])
def test_a_script_applies_the_average_and_answers_with_its_own(keeps):
    with asking_peer() as peer:
        script(keeps)
    assert peer.answers[-1]["moments"].numbers() == by_hand()


def test_a_script_sends_none_unless_its_peer_asks():
    with StandIn(model_and_adam()[0], ROUNDS).as_peer() as peer:
        assert script() != by_hand()
    assert {answer["moments"] for answer in peer.answers} == {None}


@pytest.mark.parametrize("round", [3, 4], ids=["when an average is due", "in the pause"])
@pytest.mark.parametrize("max_rise", [8, 1], ids=["low level", "level at its limit"])
def test_a_restart_changes_nothing(round, max_rise, monkeypatch):
    monkeypatch.setattr("p2pfl.learning.adam_moments.MAX_RISE", max_rise)
    with asking_peer(crash_before=round):
        with pytest.raises(Crash):
            script()
        assert script() == by_hand()


@pytest.mark.long
@pytest.mark.filterwarnings("ignore")
def test_a_compiled_optimizer_shares_too():
    torch.compiler.reset()
    with asking_peer(), torch._dynamo.config.patch(recompile_limit=4, fail_on_recompile_limit_hit=True):
        assert script(wrapped=torch.compile(backend="eager")) == by_hand()


def as_rank(_):
    with asking_peer():
        assert script() == by_hand()


@pytest.mark.long
def test_all_ranks_apply_the_average(tmp_path):
    verify_success(run_ranks(tmp_path, 2, as_rank))


def as_sharded_rank(rank):
    from torch.distributed.fsdp import fully_shard
    from torch.distributed.optim import ZeroRedundancyOptimizer

    sharded, whole = fully_shard(model_and_adam()[0]), model_and_adam()[0]
    zero = ZeroRedundancyOptimizer(whole.parameters(), torch.optim.Adam)
    for model, optimizer in [(sharded, torch.optim.Adam(sharded.parameters())), (whole, zero)]:
        with asking_peer(), warnings.catch_warnings(record=True, action="always") as caught:
            for _ in p2pfl.join("bank", model, keep=[optimizer]):
                four_steps(model, optimizer.step)
        told = [str(each.message) for each in caught if each.category is p2pfl.ScriptWarning]
        assert ["sharding (FSDP or ZeRO) ends" in each for each in told] == ([] if rank else [True]), told


@pytest.mark.long
def test_a_sharded_member_is_told_once_that_it_ends_the_sharing(tmp_path):
    verify_success(run_ranks(tmp_path, 2, as_sharded_rank))
