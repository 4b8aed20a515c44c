"""What the habits of a plain training loop do under `federation.private`."""

import math
import shutil
import warnings

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import p2pfl
from p2pfl.core.errors import InvalidConfig, RoundFailed
from p2pfl.script.privacy.model_guard import ModelGuard
from p2pfl.script.stops import ScriptStopped
from tests.script.paying_peer import ROUNDS, STEPS, Paying, make_members, new_model, rows
from tests.script.stand_in import Crash


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return make_members(tmp_path_factory.mktemp("habits"))[0]


@pytest.fixture
def peer(folder, tmp_path, monkeypatch):
    return Paying(shutil.copytree(folder, tmp_path / "member"), monkeypatch)


def train(peer, step=lambda optimizer, _: optimizer.step(), others=(), wrap=lambda optimizer: optimizer):
    model = new_model()
    optimizer = wrap(torch.optim.SGD([*model.parameters(), *others], lr=1.0, momentum=0.5))
    with p2pfl.join(peer.folder, model, keep=[optimizer]) as federation:
        private = federation.private(rows(), cross_entropy)
        for _round in federation:
            for number in private:
                step(optimizer, number)


@pytest.mark.parametrize("to_none", [True, False])
def test_zero_grad_before_the_step_costs_one_round_and_not_the_budget(peer, to_none):
    def after_the_step(optimizer, _):
        nn.utils.clip_grad_norm_(optimizer.param_groups[0]["params"], 0.1)
        optimizer.step()
        optimizer.zero_grad(to_none)

    peer.rounds = 2
    with pytest.raises(InvalidConfig, match="remove zero_grad"):
        train(peer, lambda optimizer, _: optimizer.zero_grad(to_none) or optimizer.step())
    assert (peer.paid, peer.sent) == (STEPS, [])
    with warnings.catch_warnings(action="error"):
        train(peer, after_the_step)


def test_accumulation_stops_the_script(peer):
    with pytest.raises(ScriptStopped, match="instead of accumulating"):
        train(peer, lambda optimizer, number: number % 2 and optimizer.step())


def test_a_parameter_outside_the_model_stops_the_script(peer):
    with pytest.raises(ScriptStopped, match="outside the model"):
        train(peer, others=[nn.Parameter(torch.ones(1))])


@pytest.mark.parametrize("loss", [math.nan, math.inf])
def test_a_validation_loss_that_is_not_finite_ends_no_training(peer, loss):
    peer.script(evaluate=lambda _: {"loss": loss})
    assert [each.steps for each in peer.sent] == [STEPS] * ROUNDS


@pytest.mark.parametrize("fused", [False, True])
def test_a_grad_scaler_made_in_the_loop_stops_the_script(peer, fused):
    def step(optimizer, _):
        scaler = torch.amp.GradScaler("cpu")
        scaler.scale(torch.ones(()))
        scaler.step(optimizer)
        scaler.update()

    peer.rounds = 1
    with pytest.raises(ScriptStopped, match="remove any GradScaler"):
        train(peer, step, wrap=lambda plain: torch.optim.SGD(plain.param_groups[0]["params"], lr=1.0, fused=fused))


def test_a_grad_scaler_that_scales_nothing_costs_no_round(peer):
    scaler = torch.amp.GradScaler("cpu")
    with pytest.warns(UserWarning, match="GradScaler is switched off"):
        train(peer, lambda optimizer, _: scaler.step(optimizer) or scaler.update())
    assert [each.steps for each in peer.sent] == [STEPS] * ROUNDS
    assert scaler.is_enabled()


def test_a_loss_with_state_is_refused_at_no_cost(peer):
    def loss(outputs, targets):
        seen.append(targets)
        return cross_entropy(outputs, targets) / len(seen)

    seen = []
    with pytest.raises(RoundFailed, match="keeps state between calls, in seen"):
        peer.script(loss=loss)
    peer.script()
    assert peer.paid == STEPS * ROUNDS


def test_evaluate_leaves_nothing_of_its_rows_in_the_loss(peer):
    def loss(outputs, targets):
        return cross_entropy(outputs, targets) / levels[-1]

    levels = [1]
    with pytest.warns(UserWarning, match="evaluate= changes levels"):
        peer.script(loss=loss, evaluate=lambda _: levels.append(9) or {"loss": 1.0})
    assert levels == [1]


@pytest.mark.parametrize("normalize", [nn.utils.spectral_norm, nn.utils.parametrizations.spectral_norm])
def test_only_a_private_step_may_advance_a_spectral_norm(normalize):
    model = normalize(nn.Linear(8, 8))
    for parameter in model.parameters():
        nn.init.normal_(parameter)
    before = next(model.buffers()).clone()
    guard = ModelGuard(model, [])
    guard.arm()
    guard.release()
    with guard.private_step():
        assert not torch.equal(next(model.buffers()), before)
    guard.verify_buffers()
    model(torch.ones(8))
    with pytest.raises(InvalidConfig, match="changed the buffer"), guard.private_step():
        pass


def test_a_script_that_rejects_blank_rows_trains_and_a_broken_one_does_not(peer):
    def loss(outputs, tokens):
        return cross_entropy(outputs, tokens[:, tokens[0].tolist().index(2) - 1])

    dataset = [(inputs, [int(label), 2]) for inputs, label in rows()]
    for broken in (lambda outputs, _: outputs.logits, lambda *batch: loss(*batch).detach()):
        with pytest.raises(RoundFailed, match="batch of one row"):
            peer.script(dataset=dataset, loss=broken)
    with warnings.catch_warnings(action="error"):
        peer.script(dataset=dataset, loss=loss)
    assert [each.steps for each in peer.sent] == [STEPS] * ROUNDS


def test_evaluate_leaves_nothing_of_its_rows_in_the_model(peer):
    def evaluate(model):
        found.append((float(model.largest), model.length))
        model.largest += 1
        model.length = 9
        return {}

    found = []
    model = new_model()
    model.register_buffer("largest", torch.zeros(()), persistent=False)
    model.length = 4
    with p2pfl.join(peer.folder, model, evaluate=evaluate) as federation:
        private = federation.private(rows(), cross_entropy)
        for _round in federation:
            for _ in private:
                torch.optim.SGD(model.parameters(), lr=1.0).step()
    assert len(found) > 1
    assert set(found) == {(0, 4)}


class Wrapped:
    """Passes all on to an optimizer, as the wrapper of Accelerate does."""

    def __init__(self, optimizer):
        self.optimizer = optimizer

    def __getattr__(self, name):
        return getattr(self.optimizer, name)


def test_a_wrapped_optimizer_goes_on_after_a_restart(peer):
    def crash_in_second_round(optimizer, _):
        if peer.sent:
            raise Crash
        optimizer.step()

    peer.rounds = 2
    with pytest.raises(Crash):
        train(peer, crash_in_second_round, wrap=Wrapped)
    train(peer, wrap=Wrapped)
    assert [each.steps for each in peer.sent] == [STEPS, STEPS]
