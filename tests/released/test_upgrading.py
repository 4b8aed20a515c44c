"""A consortium upgrades one member at a time, and trains with default terms throughout."""

import numpy as np
import pytest
from torch import nn

from p2pfl import save_model
from p2pfl.core.errors import InvalidConfig
from tests.living import Living, make_consortium
from tests.released.checkouts import checkout, python
from tests.script_job import ROUNDS, SCRIPT, START, TARGETS, run_script_job, verify_script_job

BANKS = ("bank-a", "bank-b", "bank-c")


@pytest.mark.long
@pytest.mark.timeout(900)
def test_propose_leaves_the_new_terms_out_until_the_last_member_has_upgraded(tmp_path, tmp_path_factory):
    release = checkout("c95508f", tmp_path_factory.mktemp("release"))
    environments = {"bank-c": release}
    with Living(make_consortium(tmp_path, BANKS), environments) as living:
        bank = living.start()["bank-a"]
        living.until(lambda: len(bank.peer.releases) == 2, "the releases are known")
        told = []
        job = bank.propose(target="default", training={"rounds": 3}, tell=told.append)
        assert job.terms().charter.deadlines.training is None
        assert any("deadlines.training is left out" in line and "at bank-c:" in line for line in told)
        living.approve(job, "bank-b")
        old = f"p2pfl.Consortium({str(living.folders['bank-c'])!r})"
        python(release, "-c", f"import p2pfl; {old}.job({job.id!r}, patience=60).approve()")
        assert living.finish(job).state == "done"
        assert {living[name].job(job.id).view().result for name in BANKS} == {job.view().result}

        living.kill("bank-c")
        environments.clear()
        living.start("bank-c")
        living.until(lambda: bank.peer.releases["bank-c"] != "0.3.0", "the upgrade is known")
        assert bank.propose(like=job.id).terms().charter.deadlines.training == 600


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("old", ["bank-a", "bank-c"], ids=["proposes", "approves"])
@pytest.mark.parametrize("commit", ["282977f9", "cda3dfa4", "297df3dc", "0e57cc2b", "51199546"])
def test_scripts_train_beside_a_member_on_an_older_release(commit, old, tmp_path, tmp_path_factory):
    propose = propose_as_for_a_large_model if (commit, old) == ("cda3dfa4", "bank-c") else None
    verify_script_job(tmp_path, {old: checkout(commit, tmp_path_factory.mktemp("release"))}, propose)


WITH_ADAM = """
import sys, torch, p2pfl
from safetensors.torch import save_file
model = torch.nn.Linear(2, 1, bias=False)
optimizer = torch.optim.Adam(model.parameters(), 0.01)
with p2pfl.join(model=model, keep=[optimizer]) as federation:
    for round in federation:
        for _ in range(10):
            model.weight.grad = torch.tensor([[1.0, float(sys.argv[1])]])
            optimizer.step()
save_file(model.state_dict(), "trained.safetensors")
"""


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("topology", ["groups", "ring"])
def test_adam_keeps_its_moments_beside_a_member_that_cannot_share_them(topology, tmp_path, tmp_path_factory):
    def propose(bank, start):
        training = {"rounds": ROUNDS, "share_moments": True}
        bank.propose(start=str(start), training=training, topology=topology, tell=told.append)

    told = []
    environments = {"bank-c": checkout("297df3dc", tmp_path_factory.mktemp("release"))}
    targets = TARGETS | {"bank-d": 7.0}
    _, weights = run_script_job(tmp_path, environments, targets, forwarding=True, propose=propose, code=WITH_ADAM)
    assert any("WARNING: training.share_moments is left out" in line and "at bank-c:" in line for line in told)
    assert weights == pytest.approx(START - 0.1 * ROUNDS, abs=1e-3)  # With its own moments, each step is the rate.


MATRIX = np.array([[9, -3], [2, 5]], np.float32)  # A single row would never be extrapolated.


def run_default_job(folder, environments, topology):
    """Return the algorithm, the final weights, and what `propose` has said."""

    def propose(bank, start):
        bank.propose(
            start=str(start), training={"rounds": 5}, topology=topology, trains_with_sgd=True, tell=told.append
        )

    told = []
    code = SCRIPT.replace("Linear(2, 1", "Linear(2, 2")
    job, weights = run_script_job(
        folder, environments, TARGETS | {"bank-d": 7}, forwarding=True, propose=propose, code=code, weight=MATRIX
    )
    return job.terms().charter.training.algorithm, weights, told


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("topology", "expected"), [("groups", "d-psgd"), ("ring", "exact-diffusion")])
def test_a_default_job_does_not_extrapolate_beside_a_member_that_cannot(topology, expected, tmp_path, tmp_path_factory):
    release = checkout("0e57cc2b", tmp_path_factory.mktemp("release"))
    algorithm, weights, told = run_default_job(tmp_path, {"bank-c": release}, topology)
    assert any("WARNING: spectral is left out" in line and "0.9.0 at bank-c:" in line for line in told)
    assert algorithm == expected
    # Corrections that rest, as at a member without a star, move the mean of all models a little.
    assert weights == pytest.approx(4 + 0.9**5 * (MATRIX - 4), abs=1e-3 if topology == "groups" else 0.2)


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("topology", "expected"), [("groups", "spectral"), ("ring", "spectral-diffusion")])
def test_a_default_job_extrapolates_beside_a_member_on_0_9_0(topology, expected, tmp_path, tmp_path_factory):
    release = checkout("51199546", tmp_path_factory.mktemp("release"))
    algorithm, weights, told = run_default_job(tmp_path, {"bank-c": release}, topology)
    assert any("averaging.trained_only is left out" in line and "0.10.0 at bank-c" in line for line in told)
    assert algorithm == expected
    _, among_upgraded, _ = run_default_job(tmp_path_factory.mktemp("upgraded"), {}, topology)
    assert weights == pytest.approx(among_upgraded, abs=1e-3 if topology == "groups" else 0.2)


def propose_as_for_a_large_model(bank, start):
    """Beside bank-c on 0.6.0, a base by hash is refused, and 16 bits become 32."""
    with_base = start.with_name("with-base.safetensors")
    save_model(nn.Sequential(nn.Linear(600, 600).requires_grad_(False), nn.Linear(600, 1)), with_base)
    with pytest.raises(InvalidConfig, match=r"a base by hash needs p2pfl 0\.7\.0 at bank-c;"):
        bank.propose(start=str(with_base), base_by_hash=True)
    told = []
    job = bank.propose(start=str(start), training={"rounds": ROUNDS}, averaging={"bits": 16}, tell=told.append)
    averaging = job.terms().charter.averaging
    assert (averaging.bits, averaging.halved) == (32, None)
    assert any("WARNING: averaging.halved is left out" in line and "at bank-c:" in line for line in told)


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("old", ["bank-a", "bank-c"], ids=["proposes", "approves"])
def test_a_ring_trains_beside_a_member_that_knows_no_join(old, tmp_path, tmp_path_factory):
    environments = {old: checkout("cda3dfa4", tmp_path_factory.mktemp("release"))}
    targets = TARGETS | {"bank-d": 7.0}
    job, weights = run_script_job(tmp_path, environments, targets, "--topology", "ring", forwarding=True)
    assert "averaging.join" in [each.setting for each in job.judgment().weaker]
    assert weights == pytest.approx(4 + 0.9**ROUNDS * (START - 4), abs=1e-3)  # Stars keep the mean of all models.
    traces = [path.read_text().replace(" ", "") for path in tmp_path.glob("*/jobs/*/run/trace*")]
    assert ['"settling":true' in trace for trace in traces] == [False] * 4
