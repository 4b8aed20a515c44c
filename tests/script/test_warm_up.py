"""Rounds without a step are a warm-up, and only a step without effect stops a script. Warnings are errors in tests."""

import copy
import warnings
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler

import p2pfl
from p2pfl.script import stops
from p2pfl.script.stops import ScriptStopped
from tests.script.small_loop import INPUTS, network, own_folder, peer_of, train, with_optimizer  # noqa: F401
from tests.script.stand_in import Crash, StandIn

ROUNDS = 4
WARM_UP = 2


@pytest.fixture(autouse=True)
def failures(monkeypatch):
    monkeypatch.setattr(stops, "_failures", {})
    return stops._failures


def run(model, in_round, keep=(), peer=None):
    """Return for each round whether the script has sent another bias than it has got."""
    peer = peer or peer_of(ROUNDS)
    has_trained = []
    with peer.as_peer(), p2pfl.join("a", model, keep=keep) as federation:
        for round in federation:
            before = model.bias.tolist()
            in_round(round)
            has_trained.append(model.bias.tolist() != before)
    return has_trained


def after_warm_up(work):
    return lambda round: work() if round >= WARM_UP else None


def test_a_replay_buffer_may_fill_first(failures):
    model, optimizer = with_optimizer()
    assert run(model, after_warm_up(lambda: train(model, optimizer)), [optimizer]) == [False, False, True, True]
    assert not failures


@pytest.mark.parametrize("rate", [0.1, torch.tensor(0.1)])
def test_a_schedule_may_begin_at_zero(rate):
    optimizer = torch.optim.SGD((model := network()).parameters(), rate)
    schedule = lr_scheduler.LambdaLR(optimizer, lambda round: float(round >= WARM_UP))
    assert run(model, lambda _: (train(model, optimizer), schedule.step())) == [False, False, True, True]


def test_the_script_may_set_its_rate_to_zero_by_itself():
    model, optimizer = with_optimizer()

    def in_round(round):
        optimizer.param_groups[0]["lr"] = 0.1 * (round >= WARM_UP)
        train(model, optimizer)

    assert run(model, in_round) == [False, False, True, True]


@pytest.mark.parametrize("fused", [False, True])
def test_a_scaler_outside_keep_may_discard_steps(fused):
    optimizer = torch.optim.Adam((model := network()).parameters(), 0.1, fused=fused)
    scaler = torch.amp.GradScaler("cpu")

    def in_round(round):
        optimizer.zero_grad()
        scaler.scale(model(INPUTS).square().mean() * (1 if round >= WARM_UP else 1e38)).backward()
        scaler.step(optimizer)
        scaler.update()

    assert run(model, in_round) == [False, False, True, True]


def test_a_step_that_a_cuda_graph_captures_has_not_happened(monkeypatch):
    model, optimizer = with_optimizer()

    def in_round(round):
        with monkeypatch.context() as patch:
            patch.setattr(torch.cuda, "is_initialized", lambda: round < WARM_UP)
            patch.setattr(torch.cuda, "is_current_stream_capturing", lambda: True)
            patch.setattr(optimizer, "_accelerator_graph_capture_health_check", lambda: None, raising=False)
            optimizer.step()  # Without gradients it changes nothing, as during a capture.
        after_warm_up(lambda: train(model, optimizer))(round)
        optimizer.zero_grad()

    assert run(model, in_round) == [False, False, True, True]


@pytest.mark.long
def test_a_compiled_step_may_follow_a_warm_up():
    model, optimizer = with_optimizer()
    compiled = SimpleNamespace(zero_grad=optimizer.zero_grad, step=torch.compile(optimizer.step, backend="eager"))
    assert run(model, after_warm_up(lambda: train(model, compiled))) == [False, False, True, True]


@pytest.mark.parametrize("crash_before", [None, 1])
def test_an_optimizer_of_a_copy_stops_the_script_at_its_first_step(crash_before):
    model = network()
    optimizer = torch.optim.SGD((other := copy.deepcopy(model)).parameters(), 0.1)
    peer = peer_of(ROUNDS, crash_before=crash_before)
    if crash_before:
        with pytest.raises(Crash):
            run(model, lambda _: None, peer=peer)
    with pytest.raises(ScriptStopped, match=r"not changed in round 3.*work on a copy.*--allow model-unchanged"):
        run(model, after_warm_up(lambda: train(other, optimizer)), peer=peer)
    assert len(peer.answers) == WARM_UP


def test_a_constant_rate_of_zero_stops_it_unless_that_is_allowed(failures):
    optimizer = torch.optim.SGD((model := network()).parameters(), 0)
    with pytest.raises(ScriptStopped, match="in round 1, because the learning rate is 0"):
        run(model, lambda _: train(model, optimizer))
    p2pfl.allow("zero-learning-rate")
    with pytest.warns(p2pfl.ScriptWarning, match="the learning rate is 0"):
        run(model, lambda _: train(model, optimizer))
    assert not failures


def test_a_script_that_never_trains_fails_at_its_end(failures):
    with pytest.warns(p2pfl.ScriptWarning, match=r"not changed in any round.*evaluation job"):
        assert run(network(), lambda _: None) == [False] * ROUNDS
    assert [each.kind for each in failures.values()] == ["model-unchanged"]


def test_a_restart_after_the_last_training_is_no_failure(failures):
    model, optimizer = with_optimizer()
    peer = peer_of(ROUNDS, crash_before=ROUNDS - 1)
    with pytest.raises(Crash):
        run(model, lambda _: train(model, optimizer), [optimizer], peer)
    assert run(model, lambda _: None, [optimizer], peer) == [False]
    assert not failures


def train_arrays(first_round):
    model = {"w": np.zeros(2, np.float32)}
    with StandIn(nn.ParameterDict({"w": torch.zeros(2)}), ROUNDS).as_peer(), p2pfl.join("a", model) as federation:
        for round in federation:
            model["w"] += round >= first_round


def test_plain_arrays_may_warm_up_but_not_forever(failures):
    train_arrays(WARM_UP)
    assert not failures
    with pytest.warns(p2pfl.ScriptWarning, match="not changed in any round"):
        train_arrays(ROUNDS)
    assert failures


@pytest.mark.long
def test_lightning_may_skip_its_first_batches(failures):
    lightning = pytest.importorskip("lightning")

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = network()

        def training_step(self, batch):
            return self.layer(batch).square().mean() if self.current_epoch >= WARM_UP else None

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    with peer_of(ROUNDS, Module()).as_peer() as peer, warnings.catch_warnings(action="ignore"):
        trainer = lightning.Trainer(
            accelerator="cpu", max_epochs=ROUNDS, callbacks=[p2pfl.LightningCallback("a")], **quiet
        )
        trainer.fit(Module(), torch.utils.data.DataLoader(INPUTS, 2))
    assert len(peer.answers) == ROUNDS
    assert not failures
