"""Proposing and approving scripts with DP-SGD."""

import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.node.disk.person_file import required_unit
from p2pfl.node.jobs.training.job import home_of
from p2pfl.trial.settings import TrialSettings
from p2pfl.web.language import reword
from p2pfl.web.verdict import IF_SCRIPT_FITS, training_verdict
from tests.living import BANKS, make_consortium
from tests.node.consortium.offline import Offline
from tests.node.consortium.sharing import finish, trial_in


@pytest.fixture
def banks(tmp_path):
    data = {"bank-a": {}, "bank-b": {"epsilon": 3.5, "person": "patient"}, "bank-c": {"epsilon": 3.5}}
    settings = {name: {"datasets": {}, "data": each} for name, each in data.items()}
    return Offline(make_consortium(tmp_path, BANKS[:3], settings=settings))


@pytest.fixture
def trial(tmp_path):
    return trial_in(tmp_path, epsilon=3.0, training={"rounds": 10})


def test_the_job_has_the_trial_s_terms_and_is_charged_to_the_approval_s_dataset(banks, trial):
    job = finish(banks, banks["bank-a"].propose(like=trial, tell=print))
    charter = job.terms().charter
    tried = TrialSettings(trial, {"training": {"rounds": 10}}, epsilon=3.0).sections()
    assert charter.training.model_dump(include=set(tried["training"])) == tried["training"]
    assert charter.privacy.examples.model_dump(exclude_none=True) == tried["privacy"]["examples"]
    assert (charter.rounds, charter.training.local_steps) == (10, 12)
    assert job.judgment().verdict == "bounded by noise"
    assert "your" not in reword("zh", job.judgment().reason)
    assert IF_SCRIPT_FITS in training_verdict(job.terms()).limits
    units = [required_unit(home_of(banks[name].job(job.id).in_force()), charter) for name in BANKS[:3]]
    assert units == [None, "person", None]

    with pytest.raises(InvalidConfig, match=r"training\.window"):
        banks["bank-a"].propose(continues=job, training={"window": 5.0}, tell=print)
    again = banks["bank-a"].propose(continues=job, tell=print)
    banks.carry()
    for name in ("bank-b", "bank-c"):
        with pytest.raises(InvalidConfig, match=r"3\.5"):
            banks[name].job(again.id).approve(tell=print)


@pytest.mark.parametrize("key", ["patience", "window"])
def test_the_number_of_steps_is_fixed(banks, trial, key):
    with pytest.raises(InvalidConfig, match=rf"training\.{key}"):
        banks["bank-a"].propose(like=trial, training={key: 20})


def test_large_members_get_more_steps_only_by_default_and_under_dp(banks, trial):
    def steps_max(**values):
        return banks["bank-a"].propose(**values, tell=print).terms().charter.training.steps_max

    assert steps_max(like=trial, training={"rounds": 60, "algorithm": "fedavgm"}) == 20
    assert steps_max(like=trial, training={"local_steps": 12}) == 12
    job = finish(banks, banks["bank-a"].propose(like=trial, tell=print))
    assert steps_max(continues=job) == 120
    assert steps_max(continues=job, epsilon="none") is None
