"""What a script is told of its own mistakes. Warnings are errors in tests, so silence is checked, too."""

import copy
import pickle
import sys
import warnings
from contextlib import contextmanager, suppress
from types import ModuleType

import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.script.code_digests import code_digests
from p2pfl.script.mistakes.end_check import check_last_join
from p2pfl.script.mistakes.shared_folder import WorkingFolder
from p2pfl.script.stops import ScriptStopped
from tests.script.stand_in import StandIn

pytestmark = pytest.mark.filterwarnings("error")


@pytest.fixture(autouse=True)
def own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def network(seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(4, 8), nn.LayerNorm(8), nn.Linear(8, 2))


def arrays():
    return {key: value.numpy() for key, value in network().state_dict().items()}


def step(model):
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.data += 0.1 * torch.randn_like(parameter)


@contextmanager
def joined(model, rounds=2):
    peer = StandIn(network(), rounds, lambda _, trained: trained + 0.1 * torch.randn_like(trained))
    with peer.as_peer(), p2pfl.join("bank", model) as federation:
        yield federation


def checkpoints_of(model):
    """Train, and return the weights at the start, in the middle and at the end of the last round."""
    with joined(model) as federation:
        for _ in federation:
            saved = [copy.deepcopy(model.state_dict())]
            for _ in range(2):
                step(model)
                saved.append(copy.deepcopy(model.state_dict()))
    return saved


def test_global_unrelated_and_fine_tuned_weights_load_in_silence():
    model = network()
    saved = checkpoints_of(model)
    for state in (saved[0], model.state_dict(), network(1).state_dict()):
        network().load_state_dict(state)
    step(model)
    model.load_state_dict(copy.deepcopy(model.state_dict()))
    check_last_join()
    assert b"p2pfl" not in pickle.dumps(model)


def test_saving_local_arrays_after_the_loop_warns():
    model = arrays()
    with joined(model) as federation:
        for _ in federation:
            model.update({key: value + 1 for key, value in model.items()})
            best = copy.deepcopy(model)
    p2pfl.save_model(model, "global.safetensors")
    p2pfl.save_model(best, "best.safetensors")
    with pytest.warns(UserWarning, match="local weights"):
        check_last_join()


@pytest.mark.parametrize(("changes_from", "hands_back", "count"), [(9, False, 1), (1, False, 0), (9, True, 0)])
def test_an_array_that_never_changes_beside_others_is_named(changes_from, hands_back, count):
    model = arrays()
    with warnings.catch_warnings(record=True, action="always") as caught, joined(model, 3) as federation:
        for number in federation:
            for key in model:
                model[key] += key != "2.bias" or number >= changes_from
            if hands_back:
                federation.model = model
    assert ["but not 2.bias;" in str(each.message) for each in caught] == [True] * count


@pytest.mark.parametrize(("changes", "most_steps"), [(7, 7), (1, None)])
def test_the_steps_of_a_loop_without_batches_are_counted(changes, most_steps):
    model = network()
    with StandIn(model, 1).as_peer() as peer, p2pfl.join("bank", model) as federation, torch.no_grad():
        for _ in federation:
            for _ in range(changes):
                model[2].bias += 1
    assert peer.answers[0]["most_steps"] == most_steps


@pytest.mark.parametrize(("error", "count"), [(None, 1), (SystemExit(0), 1), (SystemExit(1), 0), (KeyError(), 0)])
def test_leaving_the_loop_without_an_error_warns(error, count):
    with (
        warnings.catch_warnings(record=True, action="always") as caught,
        suppress(SystemExit, KeyError),
        joined(network()) as federation,
    ):
        next(iter(federation))
        if error:
            raise error
    assert ["left the loop in round 1 of 2" in str(each.message) for each in caught] == [True] * count


def test_training_without_the_loop_warns():
    model = network()
    with pytest.warns(UserWarning, match="outside any round"), joined(model):
        step(model)


def test_frozen_weights_that_are_overwritten_are_named():
    model = network(1)
    model[0].requires_grad_(False)
    with pytest.warns(UserWarning, match=r"frozen or constant 0\.weight, 0\.bias by"):  # The job trains them.
        checkpoints_of(model)
    model, of_job = network(1), network()
    for each in (model, of_job):
        each[0].requires_grad_(False)
    with StandIn(of_job, 2).as_peer(), pytest.raises(ScriptStopped, match=r"frozen or constant 0\.weight"):
        list(p2pfl.join("bank", model))


def test_a_pretrained_model_that_an_untrained_one_overwrites_is_told_from_another_seed():
    checkpoints_of(network(1))
    model = network(1)
    step(model)
    with pytest.warns(UserWarning, match=r"pretrained 0\.weight"):
        checkpoints_of(model)


def test_an_output_that_another_script_has_shared_warns_when_it_is_used(tmp_path):
    def train():
        model = network()
        with joined(model) as federation:
            for _ in federation:
                step(model)
        return federation

    other = WorkingFolder()
    other.look()
    federation = train()
    other.release()
    with pytest.warns(UserWarning, match="overwrite each other's files"):
        assert federation.output == tmp_path
    assert train().output == tmp_path
    assert not list(tmp_path.iterdir())


def test_digests_cover_local_modules_but_neither_line_ends_nor_the_scripts_name(tmp_path, monkeypatch):
    def digests(script, text, helper):
        for name, file, content in (("__main__", script, text), ("own.helper", "helper.py", helper)):
            (tmp_path / file).write_bytes(content)
            monkeypatch.setitem(sys.modules, name, ModuleType(name))
            sys.modules[name].__file__ = str(tmp_path / file)
        return code_digests()

    first = digests("train.py", b"a = 1\nb = 2\n", b"c = 3")
    assert digests("copy.py", b"\xef\xbb\xbfa = 1\r\nb = 2", b"c = 3") == first
    changed = digests("train.py", b"a = 1\n", b"c = 4")
    assert {key for key in first if first[key] != changed[key]} == {"__main__", "own/helper.py"}
    assert not any(key.startswith(("numpy/", "json/", "p2pfl/")) for key in first)


def train_by(actions, rounds):
    """In each round: b is a backward pass, s a step, n and z clear the gradients, g assigns new ones, p pickles."""
    model = network()
    with joined(model, rounds) as federation:
        for action in (action for _ in federation for action in actions):
            loss = model(torch.randn(8, 4)).square().mean()
            if action == "b":
                loss.backward()
            elif action in "nz":
                model.zero_grad(set_to_none=action == "n")
            elif action == "p":
                pickle.dumps(model)
            elif action == "g":
                for parameter in model.parameters():
                    (parameter.grad,) = torch.autograd.grad(loss, parameter, retain_graph=True)
            else:
                for parameter in model.parameters():
                    parameter.data -= 0.01 * parameter.grad


@pytest.mark.parametrize(("actions", "rounds"), [("bsbs", 2), ("bs", 6), ("nbsbsbsbs", 1), ("bbsbbs", 2)])
def test_gradients_that_are_not_cleared_stop_the_script(actions, rounds):
    with pytest.raises(ScriptStopped, match="zero_grad"):
        train_by(actions, rounds)


@pytest.mark.parametrize("actions", ["nbsp", "bsz", "bbbbbsn", "nbbsb", "nbsbs", "gsgs"])
def test_accumulation_gans_and_assigned_gradients_cause_no_warning(actions):
    with warnings.catch_warnings(record=True, action="always") as caught:
        train_by(actions, rounds=5)
    assert not caught


def with_saved_head(base_seed, head_seed):
    """Return a frozen base below a head with the keys that PEFT gives one in `modules_to_save`."""
    head = network(head_seed)[2]
    saved = nn.ModuleDict({"default": copy.deepcopy(head)})
    wrapper = nn.ModuleDict({"original_module": head.requires_grad_(False), "modules_to_save": saved})
    return nn.ModuleDict({"base": network(base_seed)[0].requires_grad_(False), "classifier": wrapper})


def rounds_from(initial, model):
    with StandIn(initial, 2).as_peer():
        for _ in p2pfl.join("bank", model):
            step(model)


def test_the_unused_copy_of_a_new_head_may_differ_but_not_the_base():
    rounds_from(with_saved_head(0, 0), with_saved_head(0, 1))
    with pytest.raises(ScriptStopped, match=r"frozen or constant base\.weight, base\.bias by"):
        rounds_from(with_saved_head(0, 0), with_saved_head(1, 1))


def test_an_original_module_without_a_trained_copy_is_part_of_the_base():
    models = [with_saved_head(0, seed) for seed in (0, 1)]
    for model in models:
        model["adapter"] = model["classifier"].pop("modules_to_save")
    with pytest.raises(ScriptStopped, match=r"frozen or constant classifier\.original_module\.weight"):
        rounds_from(*models)
