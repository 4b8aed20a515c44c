"""An algorithm is allowed, refused and bounded alike, whether or not partial sharing wraps it."""

import os

import numpy as np
import pytest

from p2pfl.core.algorithm_traits import TRAITS, traits_of
from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import validate
from p2pfl.gossip.group.feasibility import topology_faults
from p2pfl.learning.algorithms import ALGORITHMS
from p2pfl.learning.algorithms.factory import make_algorithm
from p2pfl.learning.dp_sgd import steps as private_steps
from p2pfl.learning.dp_sgd.steps import ExampleNoise
from p2pfl.learning.trainers.make_trainer import make_trainer
from p2pfl.node.disk.charter_check import terms_faults
from tests.learning.pinned import Member, Small, around
from tests.pump import charter_for

DP_SGD = {"examples": {"noise": 9.0, "clip": 1.0, "epsilon": 9.0, "samples_min": 12}}


def charter_with(training, **sections):
    values = charter_for(5, 10**7, topology="groups").model_dump()
    return validate(Charter, values | {"training": training} | sections, "charter")


def test_each_algorithm_has_a_row_that_agrees_with_its_class():
    assert TRAITS.keys() == {"d-psgd", *ALGORITHMS}
    for name, algorithm in ALGORITHMS.items():
        assert (algorithm.vectors, algorithm.outer) == (TRAITS[name].vectors, TRAITS[name].outer_step is not None)


def test_the_traits_assume_the_default_options_of_the_classes():
    for name, traits in TRAITS.items():
        if bound := traits.outer_step:
            assert bound({}) == bound(ALGORITHMS[name]().options())
    given = {"personal": ["head"]}
    completed = make_algorithm("partial-sharing", given).options()
    assert traits_of("partial-sharing", given) == traits_of("partial-sharing", completed)


@pytest.mark.parametrize("inner", ["k-gt", "gradient-tracking"])
def test_a_defense_is_refused_with_a_wrapped_tracker_but_a_stored_charter_opens(tmp_path, inner):
    averaging = {"defense": "group-median"}
    refusal = f"defense does not work with training.algorithm = partial-sharing of {inner}"
    with pytest.raises(InvalidConfig, match=refusal):
        charter_with(around(inner), averaging=averaging, members=())
    stored = charter_with(around(inner), averaging=averaging)
    assert any(refusal in fault for fault in terms_faults(tmp_path / "charter.toml", stored, may_run_code=True))


@pytest.mark.parametrize("name", [name for name, each in TRAITS.items() if each.outer_step and not each.extrapolates])
def test_the_norm_check_refuses_an_outer_step(name):
    def faults(training):
        return topology_faults(
            charter_with(training | {"clip_norm": 1.0}, averaging={"defense": "norm-check", "protection": 4})
        )

    assert f"algorithm = {name}," in faults({"algorithm": name})[0]
    assert f"algorithm = partial-sharing of {name}," in faults(around(name))[0]
    assert not faults(around("local-sgd"))


@pytest.mark.parametrize("kind", ["k-gt", "personal k-gt"])
def test_an_average_that_loses_its_tracker_keeps_its_statistics(kind):
    member = Member(f"{kind}/32/buffers")
    layout = member.trainer.layout
    average = member.send(member.first, 0)
    average[layout.span("scales")] = 0.5
    cleared = member.plan.norm_bound.without_tracker(average)
    assert average[layout.span("tracker")].any()
    assert not cleared[layout.span("tracker")].any()
    assert np.array_equal(member.trainer.model_after(cleared, True), member.trainer.model_after(average, True))


@pytest.mark.parametrize(
    ("training", "reason"),
    [
        ({"algorithm": "spectral"}, "lengthen the noise"),
        (around("spectral-diffusion"), "lengthen the noise"),
        (around("k-gt"), "changes single steps"),
        ({"algorithm": "k-gt"}, "also sends vectors"),
        ({"algorithm": "qg-dsgdm"}, "momentum"),
    ],
)
def test_privacy_is_refused_for_the_true_reason(training, reason):
    with pytest.raises(InvalidConfig, match=reason):
        charter_with(training, privacy=DP_SGD)


@pytest.mark.parametrize(
    "training",
    [
        *({"algorithm": name} for name in ("local-sgd", "diloco", "fedadam", "fedyogi", "fedavgm", "exact-diffusion")),
        *map(around, ("local-sgd", "fedavgm")),
    ],
)
def test_what_reads_only_private_output_is_allowed_under_record_level_dp_alone(training, monkeypatch):
    with pytest.raises(InvalidConfig, match=r"member-level DP does not work with training\.algorithm"):
        charter_with(training | {"clip_norm": 1.0}, privacy=DP_SGD | {"noise": 9.0, "epsilon": 9.0})
    charter = charter_with(training | {"batch_size": 4}, privacy=DP_SGD)
    monkeypatch.setattr(private_steps, "add_noise", lambda *_: 0.0)
    task, noise = Small(has_buffers=False), ExampleNoise.of(charter, os.urandom)
    trainer = make_trainer(task, task.data({}), charter.training, charter.averaging, 0, noise)
    start = trainer.start()
    vector = trainer.begin(start)
    for round in range(3):
        vector = trainer.train(vector, round).vector
    assert np.array_equal(trainer.model_after(vector, True), start), "rows reach the model only through the noisy sum"


def test_fedprox_with_dp_sgd_sees_only_the_noisy_gradients(monkeypatch):
    charter = charter_with({"algorithm": "fedprox", "options": {"mu": 2.0}, "batch_size": 4}, privacy=DP_SGD)
    monkeypatch.setattr(private_steps, "add_noise", lambda total, *_: float(total.fill_(1)[0]) * 4)
    task, noise = Small(has_buffers=False), ExampleNoise.of(charter, os.urandom)
    trainer = make_trainer(task, task.data({}), charter.training, charter.averaging, 0, noise)
    start = trainer.begin(trainer.start())
    # Two steps of 0.25 along a gradient of 1. In the second, the proximal term takes 2 * 0.25 off it.
    assert trainer.train(start, 0).vector - start == pytest.approx([-0.375] * 6)
