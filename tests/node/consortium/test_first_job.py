"""What a newcomer types and reads, from proposing a training to exporting its model."""

import pytest
from torch import nn

from p2pfl import save_model
from p2pfl.core.errors import InvalidConfig


@pytest.fixture
def start(tmp_path):
    save_model(nn.Linear(2, 1), tmp_path / "start.safetensors")
    return str(tmp_path / "start.safetensors")


def test_a_weighted_script_job_needs_no_file_and_says_what_it_reveals(banks, p2pfl, start):
    p2pfl("propose", banks.folders["bank-a"], "--start", start, "--rounds", 3, "--weighted", 5000)
    banks.carry()
    (job,) = banks["bank-a"].jobs()
    charter = job.terms().charter
    assert (charter.task.source, charter.rounds) == ("script", 3)
    assert (charter.averaging.samples_max, charter.averaging.weight_classes) == (5000, None)
    shown = p2pfl("approve", banks.folders["bank-b"], job.id)
    for words in ("examples, at most 5000", "your number of rows", "a sum nearly equals your update"):
        assert words in shown
    assert "in place of" not in shown
    for changes, most in (({}, 5000), ({"weighted": 9000}, 9000), ({"weighted": 0}, None)):
        again = banks["bank-a"].propose(like=job, tell=print, **changes)
        assert again.terms().charter.averaging.samples_max == most


@pytest.mark.parametrize(
    ("values", "words"),
    [
        ({"weighted": True}, "weighted is a number"),
        ({"weighted": 10, "averaging": {"weights": "equal"}}, "both weighted and averaging.weights"),
        ({"weighted": 10, "epsilon": "none"}, "a higher --weighted"),
    ],
)
def test_weights_that_cannot_work_are_refused_before_anything_is_signed(banks, values, words):
    with pytest.raises(InvalidConfig, match=words):
        banks["bank-a"].propose(target="default", **values)


def test_fedavg_keeps_the_default_noise_and_a_bound_that_distorts_weights_is_named(banks):
    told = []
    job = banks["bank-a"].propose(target="default", training={"algorithm": "FedAvg"}, weighted=10**9, tell=told.append)
    assert job.terms().charter.training.algorithm == "d-psgd"
    assert job.terms().charter.privacy is not None
    assert any("count as 1000000" in line for line in told)
