"""Moving averages that are no modules, and a `keep` that grows. Warnings are errors, so silence is checked, too."""

import copy
import json
from contextlib import suppress
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from safetensors import safe_open
from torch import nn
from torch.optim.lr_scheduler import StepLR

import p2pfl
from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.starting_point import KINDS
from p2pfl.script.frameworks import as_one_model, weights_of
from p2pfl.script.mistakes.kept_copy import CopyWatch
from tests.script.small_loop import network, own_folder, peer_of, train, with_optimizer  # noqa: F401
from tests.script.stand_in import Crash


class Shadow:
    """Warms its decay up, and also refers to the model, to data, and later to a backup."""

    def __init__(self, model):
        self.model = model
        self.views = list(model.state_dict().values())
        self.rows = torch.ones(7, 3)
        self.shadow = [each.clone() for each in self.views]
        self.updates = 0

    def update(self):
        self.updates += 1
        self.shadow = [old.lerp(new, 1 / self.updates) for old, new in zip(self.shadow, self.views, strict=True)]
        self.collected_params = copy.deepcopy(self.views)

    def state_dict(self):
        return {"shadow": copy.deepcopy(self.shadow)}

    def load_state_dict(self, state):
        vars(self).update(state)


def moved(state, model):
    return {key: state[key].lerp(each, 0.5) for key, each in model.state_dict().items()}


def ema_of(form, model):
    """Return an average, what updates it, and what returns its weight."""
    if form == "object":
        shadow = Shadow(model)
        return shadow, shadow.update, lambda: shadow.shadow[0]
    if form == "wrapper":
        inner = copy.deepcopy(model).requires_grad_(False)
        return (
            SimpleNamespace(ema=inner),
            lambda: inner.load_state_dict(moved(inner.state_dict(), model)),
            lambda: inner.weight,
        )
    state = model.state_dict() if form == "aliases" else copy.deepcopy(model.state_dict())
    update = torch.inference_mode(form == "inference")(lambda: state.update(moved(state, model)))
    return state, update, lambda: state["weight"]


def peer_for(given, **options):
    peer = peer_of(3, as_one_model(given), **options)
    peer.constants = []
    return peer


@pytest.mark.parametrize("form", ["object", "wrapper", "dict", "aliases", "inference"])
@pytest.mark.parametrize("crash_before", [None, 2])
def test_a_plain_ema_is_averaged_and_survives_a_restart(form, crash_before):
    peer = None
    while peer is None or peer.numbers:
        model = network()
        ema, update, weight = ema_of(form, model)
        given = {"model": model, "ema": ema}
        peer = peer or peer_for(given, crash_before=crash_before)
        with peer.as_peer(), suppress(Crash), p2pfl.join("bank", given) as federation:
            for _ in federation:
                model.weight.data += 2
                update()
    # Each round adds 2 to the model, then moves the EMA toward it, and then the peer adds 1 to both.
    assert torch.allclose(model.weight, network().weight + 9)
    assert torch.allclose(weight(), network().weight + (7 if form == "object" else 7.25))
    p2pfl.save_model(given, "last")
    with safe_open("last", "pt") as file:
        assert len(file.keys()) == 4
        assert json.loads(file.metadata()[KINDS]) == {"buffers": [], "frozen": [], "tied": {}}


def test_the_running_statistics_in_an_ema_stay_buffers():
    model = nn.BatchNorm1d(2)
    p2pfl.save_model([model, copy.deepcopy(model.state_dict())], "start")
    with safe_open("start", "pt") as file:
        assert json.loads(file.metadata()[KINDS])["buffers"][3:] == [f"1.{name}" for name, _ in model.named_buffers()]


def test_an_ema_that_is_empty_or_also_kept_is_refused():
    model = network()
    with pytest.raises(InvalidConfig, match="holds no copy"):
        weights_of([model, {}], [])
    ema = Shadow(model)
    for kept in (ema, {"ema": ema}):
        with pytest.raises(InvalidConfig, match="keep has the model"):
            weights_of([model, ema], [kept])


def run(peer, given, keep, *steps):
    with peer.as_peer(), p2pfl.join("bank", given, keep=keep) as federation:
        for _ in federation:
            for step in steps:
                step()


def test_an_ema_that_no_round_updates_is_warned_of():
    model, optimizer = with_optimizer()
    given = {"model": model, "ema": copy.deepcopy(model.state_dict())}
    with pytest.warns(UserWarning, match=r"no round has changed model\['ema'\]"):
        run(peer_for(given), given, [], lambda: train(model, optimizer))


@pytest.mark.parametrize("form", ["object", "dict"])
def test_a_plain_ema_in_keep_is_warned_of_only_if_it_follows_local_weights(form):
    model, optimizer = with_optimizer()
    ema, update, _ = ema_of(form, model)
    run(peer_of(3), model, [ema, optimizer], update, lambda: train(model, optimizer))
    model, optimizer = with_optimizer()
    ema, update, _ = ema_of(form, model)
    with pytest.warns(UserWarning, match="in keep .* stays local"):
        run(peer_of(3), model, [ema], lambda: train(model, optimizer), update)


def test_under_dp_sgd_the_advice_is_one_that_works():
    model, optimizer = with_optimizer()
    wrapper, update, _ = ema_of("wrapper", model)
    watch = CopyWatch(model, [wrapper.ema], is_private=True)
    assert watch.at_join() is None
    watch.begin_round(0)
    train(model, optimizer)
    update()
    assert "only after federation.step()" in watch.end_round(is_last=False).advice


def restart(model, before, after):
    weights_of(model, after).restore(b"".join(weights_of(model, before).kept_state()))


@pytest.mark.parametrize("model", [network(), {"w": np.zeros(1)}], ids=["torch", "arrays"])
@pytest.mark.parametrize("order", [1, -1], ids=["appended", "inserted"])
def test_keep_may_grow_but_not_shrink(model, order):
    old, new = {"steps": 0, "added": 5}, {"best": 9.0}
    restart(model, [{"steps": 3}], [old, new][::order])
    assert (old, new) == ({"steps": 3, "added": 5}, {"best": 9.0})
    with pytest.raises(InvalidConfig, match=r"had \[dict, dict\] before"):
        restart(model, [old, new], [old])


def test_a_new_optimizer_and_schedule_do_not_get_the_states_of_others():
    model = network()
    stored, old, new = (StepLR(torch.optim.SGD([each], 1), 1) for each in (model.bias, model.bias, model.weight))
    stored.optimizer.step()
    stored.step()
    restart(model, [stored.optimizer, stored], [new.optimizer, old.optimizer, new, old])
    assert [(each.last_epoch, each.optimizer.param_groups[0]["lr"]) for each in (old, new)] == [(1, 0.1), (0, 1)]


def test_a_state_that_cannot_be_stored_is_refused_at_join():
    meter = SimpleNamespace(state_dict=lambda: {"seen": object()}, load_state_dict=print)
    with pytest.raises(InvalidConfig, match=r"in keep, the SimpleNamespace\['seen'\] is object"):
        weights_of(network(), [meter])
    with pytest.raises(InvalidConfig, match="objects with state_dict"):
        weights_of(network(), [SimpleNamespace(load_state_dict=print)])
    assert weights_of(network(), [nn.LazyLinear(2)]).keep
