"""A trial's hints go into its job and that job's successors, as far as they hold, and never under DP."""

import re

import pytest

from p2pfl.core.charter import Charter, ConsortiumCharter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import settings_from, validate
from p2pfl.core.terms.hints import HintTerms, TrialUpdate
from p2pfl.node.disk.trial_files import write_hints
from p2pfl.node.jobs.training.job_hints import hint_facts
from p2pfl.web.language import reword
from tests.living import make_consortium
from tests.node.consortium.offline import Offline
from tests.node.consortium.proposing import propose
from tests.node.consortium.sharing import METRICS, finish, trial_in

NAMES = {"train.classes": "ab" * 32}
UPDATES = (TrialUpdate(length=2, steps=16),)
BOTH = HintTerms(names=NAMES, updates=UPDATES)
ONLY_NAMES = HintTerms(names=NAMES)
MEMBER_DP = "privacy.noise=5 privacy.epsilon=8 training.clip_norm=1"


@pytest.fixture
def banks(tmp_path):
    return Offline(make_consortium(tmp_path, charter=ConsortiumCharter(name="banks", forwarding=True)))


@pytest.fixture
def trial(tmp_path):
    folder = trial_in(tmp_path, training={"rounds": 5}, share_metrics=False, shared={"metrics": METRICS})
    write_hints(folder, BOTH)
    return folder


def proposed(banks, settings, **values):
    return propose(banks, **values, **settings_from(settings.split()))


def test_the_proposer_and_the_approvers_read_what_the_hints_show(banks, trial):
    job, charter, told = proposed(banks, "", like=trial)
    assert charter.hints == BOTH
    assert "digests of train.classes, against which all whom you invite can test guesses" in told
    assert "train.classes, so the proposer, and whoever guesses these, learns whether" in job.summary().others_learn
    for fact in hint_facts(charter):
        assert not re.search("[a-z]+ [a-z]+", reword("zh", fact.text).replace("p2pfl run", ""))


@pytest.mark.parametrize(
    ("settings", "hints"),
    [
        ("hints=false", None),
        ("hints.names=false", HintTerms(updates=UPDATES)),
        ("hints.updates=false", ONLY_NAMES),
        ("training.rounds=4", BOTH),
        ("training.rounds=6", ONLY_NAMES),
        ("training.local_steps=77", ONLY_NAMES),
        ("parameters.lr=0.1", ONLY_NAMES),
    ],
)
def test_a_new_job_has_the_hints_that_hold_and_are_wanted(banks, trial, settings, hints):
    assert proposed(banks, settings, like=trial)[1].hints == hints


def test_a_job_with_dp_has_none_and_cannot_be_read_with_any(banks, trial):
    _, charter, _ = proposed(banks, MEMBER_DP, like=trial)
    assert charter.hints is None
    with pytest.raises(InvalidConfig, match="member-level DP does not work with hints"):
        validate(Charter, charter.model_dump() | {"hints": BOTH}, "the job")


@pytest.mark.parametrize(
    ("settings", "hints"),
    [
        ("", BOTH),
        ("training.local_steps=77", ONLY_NAMES),
        ("hints=false", None),
        (MEMBER_DP, None),
        ("epsilon=3", None),
    ],
)
def test_later_jobs_keep_them(banks, trial, settings, hints):
    earlier = finish(banks, proposed(banks, "", like=trial)[0])
    for again in ("like", "continues"):
        assert proposed(banks, settings, **{again: earlier.id})[1].hints == hints


def test_an_evaluation_keeps_the_names(banks, trial):
    earlier = finish(banks, proposed(banks, "", like=trial)[0])
    assert proposed(banks, "training.rounds=0", like=trial, continues=earlier.id)[1].hints == ONLY_NAMES


def test_each_job_of_a_series_has_the_length_of_the_trial_with_its_parameters(banks, tmp_path):
    trial = trial_in(tmp_path, parameters={"lr": [0.1, 1.0, 10.0]})
    write_hints(trial, HintTerms(updates=[TrialUpdate.rounded(3 * lr, 10, {"lr": lr}) for lr in (0.1, 1.0, 10.0)]))
    hints = propose(banks, like=trial, parameters={"lr": [0.1, 1.0]})[1].hints
    assert [hints.update_for({"lr": lr}) for lr in (0.1, 1.0, 10.0)] == [
        TrialUpdate(length=0.5, steps=16, parameters={"lr": 0.1}),
        TrialUpdate(length=4, steps=16, parameters={"lr": 1.0}),
        None,
    ]
