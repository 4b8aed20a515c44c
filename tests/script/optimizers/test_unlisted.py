"""Optimizers and schedulers outside `keep` survive a restart, or that stops. Warnings are errors."""

from contextlib import nullcontext

import pytest
import torch
from torch.optim import SGD, Adam
from torch.optim.lr_scheduler import ExponentialLR, LinearLR, ReduceLROnPlateau, SequentialLR, StepLR

import p2pfl
from p2pfl.script.optimizers.unlisted import unlisted
from p2pfl.script.stops import ScriptStopped
from tests.script.small_loop import network, own_folder, peer_of, train, with_optimizer  # noqa: F401
from tests.script.stand_in import Crash

ROUNDS = 5


def adam(model):
    return [Adam(model.parameters(), 0.01)]


def two_optimizers(model):
    return [SGD([model.weight], 0.01, momentum=0.9), SGD([model.bias], 0.02, momentum=0.5)]


def nested_schedule(model):
    optimizer = SGD(model.parameters(), 0.01)
    return [optimizer, SequentialLR(optimizer, [StepLR(optimizer, 1, 0.5), LinearLR(optimizer)], [4])]


def two_schedules(model):
    optimizer = SGD(model.parameters(), 0.01)
    return [optimizer, StepLR(optimizer, 2, 0.5), StepLR(optimizer, 4, 0.3)]


def plateau(model):
    optimizer = SGD(model.parameters(), 0.01)
    return [optimizer, ReduceLROnPlateau(optimizer, patience=1)]


class ByHand:
    def __init__(self, optimizer):
        self.optimizer = optimizer

    def step(self):
        self.optimizer.param_groups[0]["lr"] /= 2


def decay_by_hand(model):
    return [optimizer := SGD(model.parameters(), 0.01), ByHand(optimizer)]


def script(make, listed=slice(0), *, is_late=False):
    model = network()
    made = [] if is_late else make(model)
    with p2pfl.join("bank", model, keep=made[listed], total_steps=ROUNDS) as federation:
        made = made or make(model)
        for _ in federation:
            for each in made:
                if hasattr(each, "param_groups"):
                    train(model, each)
                elif not isinstance(each, ReduceLROnPlateau):
                    each.step()
            federation.step()
            for each in made:
                if isinstance(each, ReduceLROnPlateau):
                    each.step(1)
    return model.state_dict()


def without_restart(make):
    with peer_of(ROUNDS).as_peer():
        return script(make)


@pytest.mark.parametrize("listed", [slice(0), slice(1)], ids=["none", "the first"])
@pytest.mark.parametrize("make", [adam, two_optimizers, nested_schedule, two_schedules, plateau, decay_by_hand])
def test_a_restart_changes_nothing(make, listed):
    with peer_of(ROUNDS, crash_before=3).as_peer():
        with pytest.raises(Crash):
            script(make, listed)
        restarted = script(make, listed)
    torch.testing.assert_close(restarted, without_restart(make))


@pytest.mark.parametrize(
    ("make", "names"), [(adam, "Adam"), (nested_schedule, "SGD, SequentialLR"), (decay_by_hand, "SGD")]
)
@pytest.mark.parametrize("listed", [slice(0), slice(1)], ids=["found", "listed"])
def test_what_is_made_after_join_stops_a_restart_until_it_is_made_before(make, names, listed):
    with peer_of(ROUNDS, crash_before=3).as_peer() as peer:
        with pytest.warns(p2pfl.ScriptWarning, match=f"the state of {names}, which"), pytest.raises(Crash):
            script(make, is_late=True)
        with pytest.raises(ScriptStopped, match=r"make each optimizer and scheduler before p2pfl\.join"):
            script(make, is_late=True)
        assert len(peer.answers) == 3
        corrected = script(make, listed)
    torch.testing.assert_close(corrected, without_restart(make))


def test_a_changed_script_may_have_another_optimizer():
    with peer_of(ROUNDS, crash_before=3).as_peer() as peer:
        with pytest.raises(Crash):
            script(two_schedules)
        script(adam)
    assert len(peer.answers) == ROUNDS


def anew(model, _):
    optimizer = Adam(model.parameters())
    schedule = StepLR(optimizer, 1)
    train(model, optimizer)
    schedule.step()


def reset(model, lasting):
    lasting[Adam].state.clear()
    train(model, lasting[Adam])


@pytest.mark.parametrize("work", [anew, reset, lambda model, lasting: train(model, lasting[SGD])])
def test_what_carries_no_state_may_be_made_after_join(work):
    with peer_of(ROUNDS, crash_before=3).as_peer() as peer:
        for ending in (pytest.raises(Crash), nullcontext()):
            with ending, p2pfl.join("bank", model := network(), total_steps=ROUNDS) as federation:
                lasting = {kind: kind(model.parameters()) for kind in (Adam, SGD)}
                for _ in federation:
                    work(model, lasting)
    assert len(peer.answers) == ROUNDS


def test_a_state_that_cannot_be_stored_stops_only_a_restart():
    def make(model):
        schedule = ExponentialLR(optimizer := SGD(model.parameters(), 0.01), 0.5)
        schedule.logger = object()
        return [optimizer, schedule]

    with peer_of(ROUNDS, crash_before=3).as_peer():
        with pytest.warns(p2pfl.ScriptWarning, match="ExponentialLR, whose state"), pytest.raises(Crash):
            script(make)
        with pytest.raises(ScriptStopped, match="--allow incomplete-keep"):
            script(make)


class Wrapper:
    def __init__(self, optimizer):
        self.optimizer, self.param_groups = optimizer, optimizer.param_groups

    step = load_state_dict = None


def test_a_wrapper_and_what_it_holds_count_once_and_other_models_not_at_all():
    (model, optimizer), other = with_optimizer(), with_optimizer()
    wrapper = Wrapper(optimizer)
    assert unlisted(model, []) == [wrapper]
    assert unlisted(model, [wrapper]) == unlisted(model, [optimizer]) == []
    assert unlisted(other[0], []) == [other[1]]


def test_an_object_of_an_unhashable_class_does_not_stop_the_search():
    model = torch.nn.Linear(2, 1)
    optimizers = adam(model)
    model.unit = type("Meta", (type,), {"__hash__": None})("Unit", (), {})()
    assert unlisted(model, []) == optimizers
