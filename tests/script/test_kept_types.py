"""What `keep` stores comes back with its types, and goes on exactly as a twin that was never restarted."""

# ruff: noqa: S311 - the draws must be repeatable

import enum
import random
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler, swa_utils

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.tensors.tensor_codec import encode
from p2pfl.script.frameworks import weights_of
from p2pfl.script.optimizers.kept_format import FORMAT, in_current_format
from tests.script.small_loop import network

Pair = namedtuple("Pair", "first second")
Phase = enum.IntEnum("Phase", "WARM MAIN")
KEYS = [None, True, 7, 2**70, -0.5, "7", "é", b"", b"\0\xff", (1, "a"), np.int64(3), Phase.MAIN, frozenset({1}), 2j]
LEAVES = [*KEYS, float("nan"), bytearray(b"a"), range(1, 9, 2), Path("a/b"), np.float64(0.1), np.float32(0.1), np.True_]
LEAVES += [np.arange(6, dtype=">u4").reshape(2, 3).T, np.zeros((0, 2)), np.array(1.5), np.array(["ab"]), np.str_("")]
TENSORS = [
    torch.ones(2).bfloat16(),
    torch.tensor(3),
    torch.zeros(0),
    torch.tensor([1j, 2]),
    torch.Size([2]),
    torch.int8,
]
MODELS = pytest.mark.parametrize("model", [network(), {"w": np.zeros(1)}], ids=["torch", "arrays"])


class Holder:
    def __init__(self, state=None):
        self.state = state

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state = state


class Settings(dict):
    pass


def stored(model, keep):
    return b"".join(weights_of(model, keep).kept_state())


def nested(draw, leaves, depth):
    if not depth or draw.random() < 0.2:
        return draw.choice(leaves)
    items = {key: nested(draw, leaves, depth - 1) for key in draw.sample(KEYS, draw.randrange(4))}
    values = list(items.values())
    dicts = [items, OrderedDict(items), defaultdict(list, items), Counter(list(items))]
    return draw.choice([*dicts, values, tuple(values), deque(values, 5), set(items), Pair(values, 1)])


def described(value):
    if isinstance(value, dict):
        return type(value), getattr(value, "default_factory", None), described(list(value.items()))
    if isinstance(value, list | tuple | deque):
        return type(value), getattr(value, "maxlen", None), list(map(described, value))
    return type(value), sorted(map(repr, value)) if isinstance(value, set) else repr(value)


@MODELS
def test_nested_states_come_back_with_their_types(model):
    leaves = LEAVES + TENSORS if isinstance(model, nn.Module) else LEAVES
    for state in [leaves, *(nested(random.Random(seed), leaves, 4) for seed in range(100))]:
        weights_of(model, [restarted := Holder()]).restore(stored(model, [Holder(state)]))
        assert described(restarted.state) == described(state)


@MODELS
def test_a_users_dict_and_factory_come_from_the_restarted_object(model):
    before, after = (Holder([Settings(), defaultdict(lambda: defaultdict(lambda: 9))]) for _ in range(2))
    before.state[0]["rate"] = before.state[1]["a"]["b"] = 1
    weights_of(model, [after]).restore(stored(model, [before]))
    assert after.state == before.state
    assert (type(after.state[0]), after.state[1]["a"]["new"]) == (Settings, 9)


def test_a_stored_name_is_not_imported_and_stored_bytes_are_no_pointers():
    state = stored(network(), [Holder([Phase.MAIN, np.zeros(1)])])
    for part, changed, told in [(b"Phase", b"Other", "Other before the restart"), (b"<f8", b"|O8", "of objects")]:
        with pytest.raises(InvalidConfig, match=told):
            weights_of(network(), [Holder()]).restore(state.replace(part, changed))


def test_a_dict_keeps_its_trained_tensors_and_a_counter_does_not_add():
    model, scale, counts = network(), nn.Parameter(torch.zeros(2)), Counter(steps=1)
    state = stored(model, [{"scale": torch.ones(2), "bias": torch.ones(2)}, Counter(steps=3)])
    weights_of(model, [{"scale": scale, "bias": model.bias}, counts]).restore(state)
    assert (scale.tolist(), counts) == ([1, 1], {"steps": 3})
    assert model.bias.equal(network().bias)


def classes_in(module, base):
    classes = [each for name, each in vars(module).items() if isinstance(each, type) and not name.startswith("_")]
    return [each for each in classes if issubclass(each, base) and each is not base]


def verify_twins(make_keep, restart_at, dtype=torch.float32, store=stored):
    def begin():
        torch.manual_seed(0)
        model = nn.Embedding(4, 3, dtype=dtype)
        keep = make_keep(model.parameters())
        model.sparse = isinstance(keep[0], torch.optim.SparseAdam)
        return model, keep

    def advance(model, keep, steps):
        def closure():
            model.zero_grad()
            (loss := model(torch.arange(4)).sin().square().sum()).backward()
            return loss

        for _ in range(steps):
            keep[0].step(closure)
            for each in keep[1:]:
                each.step(*([1.0] if isinstance(each, lr_scheduler.ReduceLROnPlateau) else []))
        return model.weight.tolist(), described([each.state_dict() for each in keep])

    (model, keep), (new_model, new_keep) = begin(), begin()
    advance(model, keep, restart_at)
    new_model.load_state_dict(model.state_dict())
    weights_of(new_model, new_keep).restore(store(model, keep))
    assert advance(new_model, new_keep, 6) == advance(model, keep, 6)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize("kind", classes_in(torch.optim, torch.optim.Optimizer))
def test_each_optimizer_goes_on_as_its_twin(kind, dtype):
    options = {"SGD": {"momentum": 0.9}, "LBFGS": {"max_iter": 2}}.get(kind.__name__, {})
    verify_twins(lambda weights: [kind(weights, lr=0.05, **options)], random.Random(kind.__name__).randint(1, 4), dtype)


ARGUMENTS = {
    "LambdaLR": [lambda step: np.cos(step / 20)],
    "MultiplicativeLR": [lambda _: 0.9],
    "StepLR": [2],
    "MultiStepLR": [[1, 2, 2, 6]],
    "ExponentialLR": [0.9],
    "CosineAnnealingLR": [7],
    "CosineAnnealingWarmRestarts": [2, 2],
    "CyclicLR": [0.01, 0.1, 2],
    "OneCycleLR": [0.1, 20],
    "ReduceLROnPlateau": ["min", 0.5, 2],
    "SWALR": [0.01],
}
WRAPPERS = (lr_scheduler.SequentialLR, lr_scheduler.ChainedScheduler)
SCHEDULERS = [each for each in classes_in(lr_scheduler, lr_scheduler.LRScheduler) if each not in WRAPPERS]


def scheduled(kind, wrappers):
    def make_keep(weights):
        optimizer = torch.optim.SGD(weights, 0.1, momentum=0.9)
        scheduler = kind(optimizer, *ARGUMENTS.get(kind.__name__, ()))
        for wrapper in wrappers:
            parts = [lr_scheduler.LinearLR(optimizer, total_iters=3), scheduler]
            scheduler = wrapper(optimizer, parts, [3]) if wrapper is lr_scheduler.SequentialLR else wrapper(parts)
        return [optimizer, scheduler]

    return make_keep


@pytest.mark.parametrize("kind", [*SCHEDULERS, swa_utils.SWALR])
def test_each_scheduler_goes_on_as_its_twin_also_inside_others(kind):
    draw = random.Random(kind.__name__)
    for wrappers in [()] if kind is lr_scheduler.ReduceLROnPlateau else [(), WRAPPERS[:1], WRAPPERS[1:], WRAPPERS]:
        for restart_at in (draw.randint(1, 2), draw.randint(3, 6)):  # in the warm-up, and after it
            verify_twins(scheduled(kind, wrappers), restart_at)


@pytest.mark.parametrize("wrappers", [(), WRAPPERS])
def test_the_plain_dicts_of_earlier_releases_get_their_types_back(wrappers):
    def store(_, keep):
        states = [each.state_dict() for each in keep]
        return encode({"kinds": [type(each).__name__ for each in keep], "states": states}, "")

    verify_twins(scheduled(lr_scheduler.MultiStepLR, wrappers), 1, store=store)


def test_a_state_of_a_later_release_is_refused():
    with pytest.raises(InvalidConfig, match="upgrade p2pfl"):
        in_current_format({"format": FORMAT + 1}, [])
