"""What a script holds beside its model: a copy from before `join`, and a best value from before a restart."""

import copy
import math
import runpy
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.script.callbacks.reference import renew_references
from p2pfl.script.callbacks.rounds import TrainerRounds
from p2pfl.script.mistakes import forgotten_best
from p2pfl.script.mistakes.saves_log import logging_saves
from p2pfl.script.stops import ScriptStopped
from tests.script.stand_in import Crash, StandIn, run_ranks, verify_success


def network(seed):
    torch.manual_seed(seed)
    return nn.Linear(4, 4)


def halved(_, trained):
    return trained / 2


def train_beside_copy(seed, refreshes):
    model = network(seed)
    teacher = copy.deepcopy(model)
    with StandIn(network(0), 3).as_peer():
        for _ in p2pfl.join("bank", model):
            model.bias.data += 0.01
            if refreshes:
                teacher.load_state_dict(model.state_dict())


def test_a_copy_with_weights_that_the_job_has_replaced_is_named():
    with pytest.warns(UserWarning, match="variable teacher has the script's own weights"):
        train_beside_copy(1, refreshes=False)


@pytest.mark.parametrize(("seed", "refreshes"), [(0, False), (1, True)])
def test_a_copy_of_the_jobs_weights_is_not_named(recwarn, seed, refreshes):
    train_beside_copy(seed, refreshes)
    assert not recwarn.list


def test_a_copy_that_can_be_trained_may_wait_for_an_epoch_of_several_rounds(recwarn):
    model = network(1)
    chosen = copy.deepcopy(model)
    with StandIn(network(0), 9).as_peer(), p2pfl.join("bank", model, total_steps=3) as federation:
        for _ in federation:
            for _ in federation.epoch(range(3)):
                model.bias.data += 0.01
            if federation.step():
                chosen.load_state_dict(model.state_dict())
    assert not recwarn.list


def test_a_copy_for_the_best_model_is_not_named(recwarn):
    model = network(1).eval()  # as from_pretrained returns it
    best_model = copy.deepcopy(model)
    with StandIn(network(0), 4).as_peer():
        for _ in p2pfl.join("bank", model):
            model.bias.data += 0.01
    best_model.load_state_dict(model.state_dict())
    assert not recwarn.list


def test_a_frozen_copy_stops_the_second_round():
    model = network(1)
    teacher = copy.deepcopy(model).requires_grad_(False)
    with StandIn(network(0), 4).as_peer() as peer, pytest.raises(ScriptStopped, match="--allow stale-copy"):
        for _ in p2pfl.join("bank", model):
            model.bias.data += 0.01 * teacher.bias
    assert len(peer.answers) == 1


def start_trainer(model, reference, **settings):
    trainer = SimpleNamespace(model=model, ref_model=reference, args=SimpleNamespace(**settings))
    return TrainerRounds("bank", model, [], 4, {}, before_start=lambda session: renew_references(session, trainer))


def verify_reference(own_seed, expected_seed):
    with StandIn(network(0), 4, halved).as_peer():
        for _ in ("start", "restart"):
            rounds = start_trainer(network(1), reference := network(own_seed).bfloat16())
            assert reference.weight.equal(network(expected_seed).weight.bfloat16())
            rounds.begin_batch()
            rounds._session.weights.model.bias.data += 1
            rounds.steps.count()
            rounds.next_round(None)
            rounds.close(None)


@pytest.mark.parametrize(("own_seed", "expected_seed"), [(1, 0), (2, 2)], ids=["equal", "another"])
def test_a_reference_gets_the_initial_weights_if_it_was_equal_to_the_model(own_seed, expected_seed):
    verify_reference(own_seed, expected_seed)


def on_ranks(_):
    verify_reference(1, 0)


@pytest.mark.long
def test_the_reference_of_each_rank_gets_the_initial_weights(tmp_path):
    verify_success(run_ranks(tmp_path, 2, on_ranks))


def adapters(seed, second_half):
    return nn.ParameterDict({"lora_A": network(seed).weight, "lora_B": torch.full((4, 4), second_half)})


@pytest.mark.parametrize(
    ("second_half", "is_precomputed", "told"),
    [(0.0, False, ""), (0.0, True, ""), (1.0, False, "without its adapters"), (1.0, True, "precomputed")],
)
@pytest.mark.allow("stale-reference")
def test_a_reference_without_weights_is_named_if_the_job_starts_elsewhere(recwarn, second_half, is_precomputed, told):
    with StandIn(adapters(0, second_half), 4).as_peer():
        start_trainer(adapters(1, 0.0), None, precompute_ref_log_probs=is_precomputed).close(None)
    assert [told in str(each.message) for each in recwarn] == [True] * bool(told)


@pytest.mark.parametrize(("second_half", "warnings"), [(0.0, 0), (1.0, 1)])
@pytest.mark.allow("stale-copy")
def test_a_teacher_is_not_named_for_new_adapters(recwarn, second_half, warnings):
    model = adapters(1, 0.0)
    teacher = copy.deepcopy(model).eval()
    with StandIn(adapters(0, second_half), 3).as_peer():
        for _ in p2pfl.join("bank", model):
            for each in model.values():
                each.data += 0.01 + teacher["lora_B"].data
    assert sum("variable teacher" in str(each.message) for each in recwarn) == warnings


SCRIPT = """
import math, os, torch, p2pfl
model = torch.nn.ParameterDict({{"w": torch.zeros(8)}})
state = {{"best": math.inf}}
{first}
federation = p2pfl.join("bank", model, keep=[state] if {keeps} else [])
for epoch in federation:
    model["w"].data += 1
    federation.step()
    loss = abs(model["w"][0].item() - 1)
    {update}
        torch.save(model.state_dict(), "{name}.pt")
torch.save(model.state_dict(), "model.pt")
"""
IN_STATE = 'if loss < state["best"]:\n        state["best"] = loss'


def restarted(first, update, name="chosen", keeps=False):
    """The first round is the best. Return each saved file's weight."""
    Path("train.py").write_text(SCRIPT.format(first=first, update=update, name=name, keeps=keeps))
    start = nn.ParameterDict({"w": torch.zeros(8)})
    with StandIn(start, 4, crash_before=2).as_peer(), logging_saves(Path.cwd()):
        with pytest.raises(Crash):
            runpy.run_path(str(Path("train.py").absolute()))
        runpy.run_path(str(Path("train.py").absolute()))
    return {each.stem: torch.load(each)["w"][0].item() for each in Path().glob("*.pt")}


@pytest.mark.parametrize(
    ("first", "update", "name"),
    [
        ("best = math.inf", "if loss < best:\n        best = loss", "chosen"),
        ("lowest = 1e9", "if loss <= lowest - 0.001:\n        lowest = float(loss)", "chosen"),
        ("best_loss = None", "if best_loss is None or best_loss > loss:\n        best_loss = loss", "chosen"),
        ("best, n = 100, 0", "is_new = loss < best; best = min(loss, best)\n    if is_new:", "model_best"),
        ("", IN_STATE, "chosen"),
    ],
)
def test_a_best_value_that_a_restart_resets_is_named_and_its_file_is_copied(tmp_path, monkeypatch, first, update, name):
    monkeypatch.chdir(tmp_path)
    with pytest.warns(UserWarning, match=f"this restart has reset (best|lowest).*{name}.before-restart-1.pt"):
        assert restarted(first, update, name) == {name: 3, f"{name}.before-restart-1": 1, "model": 4}


@pytest.mark.parametrize(
    ("first", "update", "keeps"),
    [
        ("", IN_STATE, True),
        ("best = 0.5 if os.path.exists('chosen.pt') else math.inf", "if loss < best:\n        best = loss", False),
        ("shown = 0", "if epoch > shown: shown = epoch\n    if not epoch:", False),
    ],
    ids=["kept", "restored by the script", "no best value"],
)
def test_other_values_are_not_named(tmp_path, monkeypatch, first, update, keeps):
    monkeypatch.chdir(tmp_path)
    assert restarted(first, update, keeps=keeps) == {"chosen": 1, "model": 4}


def test_repeated_restarts_copy_each_best_file_once(tmp_path):
    path = tmp_path / "best.pt"
    for content in ("first", "first", "other", "other"):
        path.write_text(content)
        assert forgotten_best._copied(path).read_text() == content
    assert len(list(tmp_path.iterdir())) == 3


def test_a_best_value_in_a_trainers_callback_without_a_state_is_named():
    class Saver:
        def __init__(self):
            self.best_loss = math.inf

        def on_evaluate(self, loss):
            self.best_loss = min(self.best_loss, loss)

    with StandIn(network(0), 4).as_peer():
        rounds = TrainerRounds("bank", model := network(0), [], 4, {})
        rounds.restore({}, [], [Saver()])
        model.bias.data += 1
        rounds.steps.count()
        rounds.next_round(None)
        rounds.close(None)
        rounds = TrainerRounds("bank", network(0), [], 4, {})
        with pytest.warns(UserWarning, match="this restart has reset best_loss"):
            rounds.restore({}, [], [Saver()])
        rounds.close(None)
