"""Programs that keep their own loop, with `federation.step()`. Warnings are errors, so silence is checked, too."""

import copy
import json
import sys
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from itertools import islice
from types import SimpleNamespace

import pytest
import torch
from safetensors import safe_open
from torch import nn
from torch.optim import lr_scheduler

import p2pfl
from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.starting_point import KINDS
from p2pfl.learning.tensors.tensor_codec import encode
from p2pfl.node.disk.script_notes import Length
from p2pfl.script import frameworks, window
from p2pfl.script.callbacks.rounds import TrainerRounds
from p2pfl.script.loop import lifetime
from p2pfl.trial.settings import TrialSettings
from tests.script.small_loop import INPUTS, network, own_folder, peer_of, train, with_optimizer  # noqa: F401
from tests.script.stand_in import Crash, run_ranks, verify_success


def is_global(state, peer):
    return all(torch.equal(state[name], tensor) for name, tensor in peer.tensors.items())


@pytest.mark.parametrize(("total", "ends"), [(None, [0, 1, 2]), (3, [0, 1, 2]), (7, [2, 4, 6])])
def test_a_loop_over_epochs_saves_the_global_model(total, ends):
    model, optimizer = with_optimizer()
    saved = []
    with peer_of(3).as_peer() as peer:
        federation = p2pfl.join("bank", model, keep=[optimizer, None], total_steps=total)
        for epoch in federation:
            train(model, optimizer)
            if federation.step():
                torch.save(model.state_dict(), "last.pt")
                assert is_global(torch.load("last.pt"), peer)
                saved.append(epoch)
    assert saved == ends
    assert federation.is_finished
    assert not lifetime._open


@pytest.mark.parametrize(("topology", "told"), [("groups", {1: False}), ("ring", {2: True})])
def test_step_is_true_only_for_a_global_model(topology, told):
    model, optimizer = with_optimizer()
    with peer_of(3).as_peer(topology=topology) as peer:
        peer.is_global = told
        federation = p2pfl.join("bank", model, keep=[optimizer])
        assert [train(model, optimizer) or federation.step() for _ in federation] == [False, True, True]


@pytest.mark.parametrize(
    ("total", "rounds", "expected"),
    [(4, [0, 3], [0, 3]), (10, [0, 3], [0, 1, 2, 8, 9]), (10, [2, 3], [6, 7, 8, 9]), (10, [0], [0, 1, 2, 9])],
    ids=["missed", "missed long rounds", "late start", "early end"],
)
def test_the_last_pass_has_the_last_number_and_the_result(total, rounds, expected):
    model, optimizer = with_optimizer()
    seen = []
    with peer_of(4).as_peer() as peer:
        peer.numbers = list(rounds)
        federation = p2pfl.join("bank", model, keep=[optimizer], total_steps=total)
        for epoch in federation:
            seen.append(epoch)
            train(model, optimizer)
            if federation.step() and epoch == total - 1:
                torch.save(model.state_dict(), "last.pt")
    assert (seen, len(peer.answers)) == (expected, len(rounds))
    assert is_global(torch.load("last.pt"), peer)


def one_cycle(rank=0):
    """OneCycleLR raises after more steps than planned."""
    for rounds in ([0, 1, 2], [0, 3], [1]):
        model, optimizer = with_optimizer()
        schedule = lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=4)
        with peer_of(4).as_peer() as peer:
            peer.numbers = list(rounds)
            federation = p2pfl.join("bank", model, keep=[optimizer, schedule], total_steps=4)
            seen = [train(model, optimizer) or schedule.step() or (epoch, federation.step()) for epoch in federation]
        assert seen == [(epoch, True) for epoch in sorted({*rounds, 3})]
        assert rank or is_global(model.state_dict(), peer)


def test_the_last_pass_fits_into_a_schedule():
    one_cycle()


@pytest.mark.long
def test_ranks_make_the_last_pass_together(tmp_path):
    verify_success(run_ranks(tmp_path, 2, one_cycle))


def test_a_pass_without_step_counts_and_a_new_loop_goes_on():
    model, optimizer = with_optimizer()
    with peer_of(2).as_peer() as peer:
        federation = p2pfl.join("bank", model, keep=[optimizer], total_steps=6)
        for _ in islice(federation, 2):
            train(model, optimizer)
            federation.step()
        assert [step for step in federation if not train(model, optimizer)] == [2, 3, 4, 5]
    assert len(peer.answers) == 2


def test_a_while_loop_has_the_model_at_once_and_makes_up_no_missed_step():
    model, optimizer = with_optimizer()
    with peer_of(4, nn.Linear(3, 2)).as_peer() as peer:
        peer.numbers = [0, 3]
        federation = p2pfl.join("bank", model, keep=[optimizer], total_steps=12)
        assert is_global(model.state_dict(), peer)
        while not federation.is_finished:
            train(model, optimizer)
            federation.step()
    assert (federation.steps_done, optimizer.state[model.bias]["step"]) == (12, 6)
    assert is_global(model.state_dict(), peer)
    with pytest.raises(InvalidConfig, match="after the last round"):
        federation.step()


@pytest.mark.parametrize(("topology", "drawn_for"), [("groups", [0, 1]), ("ring", [0])])
def test_a_foreign_trainer_joins_with_its_own_copy_in_a_callback(topology, drawn_for):
    def fit(model, on_start, on_epoch_end):
        trainer = SimpleNamespace(model=copy.deepcopy(model), epochs=4)
        optimizer = torch.optim.SGD(trainer.model.parameters(), 0.1)
        on_start(trainer)
        for _ in range(trainer.epochs):
            train(trainer.model, optimizer)
            on_epoch_end(trainer)
            torch.save(trainer.model.state_dict(), "last.pt")

    def join(trainer):
        trainer.federation = p2pfl.join("bank", trainer.model, total_steps=trainer.epochs)

    with peer_of(2).as_peer(topology=topology) as peer:
        peer.numbers = list(drawn_for)
        fit(network(), join, lambda trainer: trainer.federation.step())
    assert is_global(torch.load("last.pt"), peer)


@pytest.mark.parametrize("as_list", [False, True])
def test_two_networks_are_one_model(as_list):
    both = nn.Sequential(network(), nn.Linear(2, 1))
    optimizer = torch.optim.SGD(both.parameters(), 0.01)
    given = [nn.DataParallel(both[0]), both[1], None]
    given = given if as_list else dict(enumerate(given))
    with peer_of(2, both).as_peer() as peer:
        federation = p2pfl.join("bank", given, total_steps=2)
        for _ in federation:
            train(both, optimizer)
            federation.step()
            assert is_global(both.state_dict(), peer)
    assert federation.model is given
    assert frameworks.weights_of(given, []).metrics(lambda model: (model, both[0].training)) == (given, False)
    with pytest.raises(InvalidConfig, match="keep has the model"):
        p2pfl.join("bank", given, keep=[both[0]])
    with pytest.raises(InvalidConfig, match=r"model\[1\] is a SGD"):
        p2pfl.join("bank", [both, optimizer])


def test_an_ema_is_averaged_in_the_model_and_warned_of_in_keep():
    model, optimizer = with_optimizer()
    both = {"model": model, "ema": nn.Linear(3, 2).requires_grad_(False)}
    with peer_of(2, nn.ModuleDict({"model": network(), "ema": network()})).as_peer() as peer:
        for _ in p2pfl.join("bank", both, keep=[optimizer, nn.Linear(3, 3)], total_steps=2):
            train(model, optimizer)
            both["ema"].weight.lerp_(model.weight.detach(), 0.5)
    assert is_global(nn.ModuleDict(both).state_dict(), peer)
    with peer_of(2).as_peer(), pytest.warns(UserWarning, match="Linear in keep .* stays local"):
        p2pfl.join("bank", model, keep=[both["ema"]])


def test_only_a_frozen_base_inside_a_trained_module_is_saved_as_frozen():
    ema = network().requires_grad_(False)
    p2pfl.save_model({"train": nn.Sequential(copy.deepcopy(ema), network()), "ema": ema}, "start")
    with safe_open("start", "np") as file:
        assert sorted(json.loads(file.metadata()[KINDS])["frozen"]) == ["train.0.bias", "train.0.weight"]
    assert not ema.weight.requires_grad


def scheduled(total, order, iterates, dies_at=None):
    """Run the actions in `order` for each step: train, federation, scheduler, counter, and decay by hand."""
    model, optimizer = with_optimizer()
    schedule = lr_scheduler.ExponentialLR(optimizer, 0.5) if "s" in order else None
    state = {"step": 0} if "c" in order else None
    federation = p2pfl.join("bank", model, keep=[optimizer, schedule, state], total_steps=total)
    own_steps = iter(lambda: None if federation.is_finished else federation.steps_done, None)
    actions = {
        "t": partial(train, model, optimizer),
        "f": federation.step,
        "s": schedule and schedule.step,
        "c": lambda: state.update(step=state["step"] + 1),
        "d": lambda: optimizer.param_groups[0].update(lr=optimizer.param_groups[0]["lr"] / 2),
    }
    seen = []
    for step in federation if iterates else own_steps:
        seen.append((step, optimizer.param_groups[0]["lr"], copy.copy(state)))
        for action in order:
            actions[action]()
            if (step, action) == dies_at:
                raise Crash
    return seen


@pytest.mark.parametrize("when", ["waiting", "validating", "training"])
@pytest.mark.parametrize(
    ("total", "order", "iterates"),
    [
        *((total, order, iterates) for total in (4, 8) for order in ("tscf", "tfs", "tfc") for iterates in (0, 1)),
        (None, "tfs", True),
        (None, "tsc", True),
        (4, "tfd", True),
    ],
)
def test_a_restart_changes_neither_the_rates_nor_the_result(total, order, iterates, when):
    with peer_of(4).as_peer() as straight:
        expected = scheduled(total, order, iterates)
    half = len(expected) // 2
    dies_at = {"waiting": None, "validating": (half - 1, "f"), "training": (half, "t")}[when]
    with peer_of(4, crash_before=2 if dies_at is None or dies_at[1] not in order else None).as_peer() as peer:
        with pytest.raises(Crash):
            scheduled(total, order, iterates, dies_at)
        first = half - 1 if order.startswith("tf") else half
        assert scheduled(total, order, iterates) == expected[first:]
    assert is_global(peer.tensors, straight)


def test_a_rate_that_a_while_loop_decays_by_hand_survives_a_restart():
    def last_rate():
        model, optimizer = with_optimizer()
        optimizer.param_groups[0]["lr"] = 1.0
        federation = p2pfl.join("bank", model, keep=[optimizer], total_steps=4)
        while not federation.is_finished:
            optimizer.zero_grad()
            sum(each.sum() for each in model.parameters()).backward()
            optimizer.step()
            federation.step()
            optimizer.param_groups[0]["lr"] /= 2
        return optimizer.param_groups[0]["lr"]

    with peer_of(4, crash_before=2).as_peer():
        with pytest.raises(Crash):
            last_rate()
        assert last_rate() == 1 / 16


class History:
    def __init__(self):
        self._log = {"epochs": []}

    def state_dict(self):
        return self._log

    def load_state_dict(self, state):
        self._log = state


@pytest.mark.parametrize("crash_before", [1, 2])
@pytest.mark.parametrize(
    ("make", "entries"),
    [
        (lambda: {"epochs": []}, lambda kept: kept["epochs"]),
        (lambda: {"inner": {"epochs": []}}, lambda kept: kept["inner"]["epochs"]),
        (dict, lambda kept: kept.setdefault("epochs", [])),
        (History, lambda kept: kept.state_dict()["epochs"]),
        (lambda: {"epochs": torch.zeros(4)}, lambda kept: kept["epochs"].numpy()),
        (lambda: torch.nn.BatchNorm1d(4), lambda kept: kept.running_mean.numpy()),
    ],
)
def test_a_change_anywhere_in_keep_survives_a_restart(make, entries, crash_before):
    def history():
        model, optimizer = with_optimizer()
        federation = p2pfl.join("bank", model, keep=[optimizer, kept := make()], total_steps=4)
        for epoch in federation:
            train(model, optimizer)
            federation.step()
            entries(kept)[epoch : epoch + 1] = [epoch + 1]
        return list(entries(kept))

    with peer_of(4, crash_before=crash_before).as_peer():
        with pytest.raises(Crash):
            history()
        assert history() == [1, 2, 3, 4]


def restarted_rank(rank):
    with peer_of(4).as_peer():
        expected = scheduled(8, "tfs", True)
    with peer_of(4).as_peer():
        with suppress(Crash):
            scheduled(8, "tfs", True, dies_at=(4, "t"))
        torch.distributed.barrier()
        assert scheduled(8, "tfs", True) == expected[3:], rank


@pytest.mark.long
def test_ranks_step_and_restart_together(tmp_path):
    verify_success(run_ranks(tmp_path, 2, restarted_rank))


def test_plain_arrays_go_on_with_their_count():
    def steps():
        model = {key: value.numpy() for key, value in network().state_dict().items()}
        federation = p2pfl.join("bank", model, total_steps=6)
        for step in federation:
            federation.model = {key: value + 1 for key, value in federation.model.items()}
            yield step, federation.step()

    with peer_of(3, crash_before=2).as_peer():
        with pytest.raises(Crash):
            list(steps())
        assert list(steps()) == [(4, False), (5, True)]


@pytest.mark.parametrize(("of_trainer", "count"), [(True, 5), (False, 4)])
def test_states_of_0_5_0_give_a_count(of_trainer, count):
    model, optimizer = with_optimizer()
    progress = type("Progress", (), {"state_dict": lambda _: {"steps": 5}, "load_state_dict": None})()
    keep = [progress, optimizer] if of_trainer else [optimizer]
    states = {"kinds": [type(each).__name__ for each in keep], "states": [each.state_dict() for each in keep]}
    stored = encode(states, "")
    with peer_of(4).as_peer() as peer:
        peer.numbers = [2, 3]
        peer.answers = [{"kept": stored}]
        assert TrainerRounds("bank", model, [optimizer], 8, {}).steps.done == count


def test_a_script_after_the_end_is_told_how_to_export(capsys):
    with peer_of(2).as_peer() as peer:
        peer.numbers = []
        with p2pfl.join("bank", network(), total_steps=4) as federation:
            assert (list(federation), federation.steps_done, federation.is_finished) == ([], 4, True)
    assert capsys.readouterr().err.count("p2pfl export") == 1


@pytest.mark.parametrize(
    ("options", "misuse", "error"),
    [
        ({"total_steps": 2}, None, "plans 2 steps, and the job has 3 rounds"),
        ({"total_steps": 4.0}, None, "as an int"),
        ({"total_steps": 0}, None, "at least 1"),
        ({"keep": {"best": object()}}, None, r"the dict\['best'\] is object"),
        ({}, lambda federation: federation.step(), "give p2pfl.join total_steps"),
        ({"total_steps": 6}, lambda federation: [federation.step() for _ in federation for _ in "ab"], "twice"),
        ({"total_steps": 6}, lambda federation: federation.batches("ab"), "make them equal"),
        ({"total_steps": 3}, lambda federation: federation.close() or federation.step(), "closed"),
    ],
)
def test_misuse_is_refused_and_sends_nothing(options, misuse, error):
    with peer_of(3).as_peer() as peer, pytest.raises(InvalidConfig, match=error):
        misuse(p2pfl.join("bank", network(), **options))
    assert not peer.answers


def test_a_trial_has_a_round_for_each_step_by_default():
    chosen, default = (TrialSettings(None, {"training": {"rounds": 10}}, has_default_rounds=each) for each in (0, 1))
    assert [default.for_steps(total).rounds for total in (None, 3, 1000)] == [10, 3, 1000]
    assert chosen.for_steps(1001).rounds == 10
    assert [default.for_steps(total).rounds for total in (1001, 3000, 10**6)] == [50, 100, 100]


def test_a_trial_advises_fewer_rounds_than_batches_if_the_script_accepts_them():
    settings = TrialSettings(None, {"training": {"rounds": 10}}, has_default_rounds=True).for_steps(1000)
    assert "--rounds 50 " in settings.advice_on_rounds(Length(1000, "steps"), steps_in_round=1)
    assert not settings.advice_on_rounds(Length(1000, "steps"), steps_in_round=8)
    assert not settings.advice_on_rounds(Length(1000, "rounds"), steps_in_round=1)


def test_the_next_join_and_the_exit_close_with_the_uncaught_error(monkeypatch):
    ends = []

    @contextmanager
    def open_link(*_):
        try:
            yield peer
        finally:
            ends.append(sys.exception())

    with peer_of(3).as_peer() as peer, monkeypatch.context() as patch:
        patch.setattr(frameworks, "open_link", open_link)
        patch.setattr(sys, "last_value", KeyError("of an earlier cell"), raising=False)
        p2pfl.join("bank", network(), total_steps=3)
        with pytest.warns(UserWarning, match="left the loop in round 1"):
            p2pfl.join("bank", network(), total_steps=3)
        sys.last_value = error = Crash()
        lifetime._abandon_all()
    assert (ends, peer.answers) == ([None, error], [])


def test_the_window_ends_a_round_and_leaves_out_the_validation(monkeypatch):
    seconds = []
    monkeypatch.setattr(window, "monotonic", lambda: sum(seconds))
    model, optimizer = with_optimizer()
    with peer_of(2).as_peer(window=10):
        federation = p2pfl.join("bank", model, keep=[optimizer], total_steps=100)
        for _ in federation:
            train(model, optimizer)
            seconds.append(4)
            if federation.step():
                seconds.append(60)
    assert seconds == [4, 4, 4, 60] * 2 + [4, 60]


def warm_cosine(optimizer):
    parts = [lr_scheduler.LinearLR(optimizer, total_iters=2), lr_scheduler.CosineAnnealingLR(optimizer, 10)]
    return lr_scheduler.SequentialLR(optimizer, parts, [2])


@pytest.mark.parametrize(
    ("make", "total", "ends_after"),
    [
        (partial(lr_scheduler.CosineAnnealingLR, T_max=2), None, 1),
        (partial(lr_scheduler.OneCycleLR, max_lr=0.1, total_steps=20), None, 10),
        (partial(lr_scheduler.LambdaLR, lr_lambda=partial(lambda *_, **__: 1, num_training_steps=4)), None, 2),
        (warm_cosine, None, 6),
        (warm_cosine, 6, None),
        (partial(lr_scheduler.CosineAnnealingLR, T_max=6), None, None),
        (partial(lr_scheduler.LinearLR, total_iters=2), None, None),
        (partial(lr_scheduler.StepLR, step_size=1), None, None),
    ],
)
@pytest.mark.allow("schedule-length")
def test_a_schedule_that_ends_far_from_the_last_round_is_named(make, total, ends_after):
    model, optimizer = with_optimizer()
    schedule = make(optimizer)
    warning = pytest.warns(UserWarning, match=f"ends after {ends_after} rounds?, but the job has 3;.*total_steps")
    with peer_of(3).as_peer(), warning if ends_after else nullcontext():
        for _ in p2pfl.join("bank", model, keep=[optimizer, schedule], total_steps=total):
            for _ in range(2):
                train(model, optimizer)
                schedule.step()
