"""A key that changes nothing gets a warning, and no other key does."""

import pytest

from p2pfl.core.settings import validate
from p2pfl.lab import backends
from p2pfl.lab.settings.dotted import flat, put
from p2pfl.lab.settings.ineffective import NEEDS, ineffective
from p2pfl.lab.settings.scenario import Scenario
from p2pfl.lab.settings.scenario_files import load, names
from p2pfl.lab.simulate import simulate
from p2pfl.lab.sweep import points, sweep

BASE = {
    "peers": 8, "data": {"partition": "iid"}, "averaging": {"topology": "ring"}, "evaluation": {"times": 4, "peers": 0},
    "training": {"rounds": 3, "batch_size": 8},
}  # fmt: skip
MASKED = {"averaging.topology": "groups", "averaging.masks": "on"}
NOISY = MASKED | {"training.clip_norm": 0.1, "privacy.epsilon": 9.0}
SIMNET = MASKED | {"engine": "simnet"}

TRIALS = {
    "data.alpha": (0.01, {"data.partition": "quantity"}),
    "data.classes": (3, {"data.partition": "classes"}),
    "data.examples": (9, {"data.partition": "replacement"}),
    "training.window": (0.025, {"training.local_steps": 5}),
    "averaging.group_size": (4, {"averaging.topology": "groups"}),
    "averaging.colluders": (2, NOISY | {"privacy.survivors": 6}),
    "averaging.topology_seed": (1, {"averaging.topology": "random-matching"}),
    "averaging.global_every": (4, {"training.rounds": 4}),
    "averaging.clip": (1e6, MASKED),
    "averaging.audit": ("off", SIMNET),
    "privacy.delta": (1e-3, NOISY),
    "privacy.survivors": (6, NOISY),
    "compression.ratio": (0.5, {"compression.name": "top-k"}),
    "compression.bits": (2, {"compression.name": "quantize"}),
    "compression.rank": (1, {"compression.name": "low-rank"}),
    "compression.error_feedback": (False, {"compression.name": "top-k"}),
    "compression.gamma": (0.5, {"compression.name": "top-k"}),
    "attackers.strength": (2.0, {"attackers.attack": "scaling", "attackers.count": 1}),
    "defense.share": (0.4, {"defense.rule": "trimmed-mean"}),
    "defense.radius": (0.001, {"defense.rule": "clipping"}),
    "faults.rejoin": (1.0, {"faults.leave": 0.5}),
    "faults.parts": (2, {"faults.split": 1}),
    "faults.split": (1, {"faults.parts": 2}),
    "faults.heal": (21, {"faults.parts": 2, "training.rounds": 23}),
    "stopping.metric": ("accuracy", None),
    "stopping.improvement": (9.0, {"stopping.metric": "loss", "stopping.patience": 1}),
    "cost.slow": (1, {"cost.slowness": 5.0}),
    "cost.slowness": (5.0, {"cost.slow": 1}),
    **dict.fromkeys(["attackers.count", "averaging.settle_rounds"], (2, None)),
    **dict.fromkeys(["attackers.fraction", "averaging.alpha_min", "averaging.tolerance"], (0.25, None)),
    "security.suite": ("gm", None),
    "security.channel": ("noise", None),
}
"""By key, a value that has no effect on `BASE`, and the settings with which it has one."""


def made(changes):
    settings = BASE
    for key, value in changes.items():
        settings = put(settings, key, value)
    return validate(Scenario, settings, "test")


@pytest.mark.parametrize("key", TRIALS)
def test_a_key_is_named_only_without_what_it_needs(key):
    value, needed = TRIALS[key]
    assert list(ineffective([made({key: value})])) == [key]
    if needed is not None:
        assert not ineffective([made(needed | {key: value})])


@pytest.mark.long
@pytest.mark.parametrize("key", TRIALS)
def test_the_results_change_exactly_if_there_is_no_warning(key):
    value, needed = TRIALS[key]
    for others in ({}, {"averaging.topology": "groups"}, needed or {}):
        with_key = made(others | {key: value})
        is_same = simulate(with_key).frame.equals(simulate(made(others)).frame)
        if key in ineffective([with_key]):
            assert is_same, others
        elif others == needed:
            assert not is_same


def test_a_key_that_another_replaces_is_named():
    assert list(ineffective([made({"training.epochs": 1.0, "training.local_steps": 9})])) == ["training.local_steps"]
    clipping = {"defense.rule": "clipping", "defense.radius": 1.0, "defense.share": 0.4}
    assert ineffective([made(clipping)]) == {"defense.share": "defense.radius = 0"}


def test_the_keys_that_need_something_exist():
    of_task = {"settings": {"owners": "bank"}}  # A task's settings have no defaults.
    assert set(NEEDS) <= {key for key, _ in flat(Scenario(data=of_task).model_dump())}


def test_a_run_warns_and_a_sweep_only_of_what_no_run_uses(tmp_path, monkeypatch, caplog):
    simulate(made({"data.alpha": 0.01}))
    assert "data.alpha has no effect: it needs data.partition = dirichlet or quantity" in caplog.text
    caplog.clear()
    monkeypatch.setattr(backends, "draw_run", lambda *_, **__: None)
    lists = {"attackers.attack": ["none", "scaling"]}
    sweep(made({"attackers.count": 1, "cost.slow": 1, "sweep": lists}), tmp_path, jobs=1)
    assert [message.split()[0] for message in caplog.messages] == ["cost.slow"]


@pytest.mark.parametrize("name", names())
def test_shipped_scenarios_have_no_such_key(name):
    scenario = load(name)
    assert not ineffective(points(scenario) if scenario.sweep else [scenario])
