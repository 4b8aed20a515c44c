"""A script's job extrapolates by default. Where that gives way, the job has the plain algorithm."""

import json
import re

import numpy as np
import pytest

from p2pfl import save_model
from p2pfl.core.charter import ConsortiumCharter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import settings_from
from p2pfl.node.charter.draft_settings import with_settings
from p2pfl.node.disk.charter_file import save_charter
from p2pfl.node.disk.trial_files import RESULT_FILE
from p2pfl.node.jobs.training.extrapolation import extrapolated
from p2pfl.node.jobs.training.summary import training_facts
from p2pfl.web.language import reword
from tests.living import make_consortium
from tests.node.consortium.offline import Offline
from tests.node.consortium.proposing import propose
from tests.node.consortium.sharing import METRICS, finish, trial_in

RING = "topology=ring"
PERSONAL = 'training.algorithm=partial-sharing training.options.personal=["head"]'
MEMBER_DP = "privacy.noise=5 privacy.epsilon=8 training.clip_norm=1"


@pytest.fixture
def banks(tmp_path):
    return Offline(make_consortium(tmp_path, charter=ConsortiumCharter(name="banks", forwarding=True)))


@pytest.fixture
def trial(tmp_path):
    folder = trial_in(
        tmp_path, extrapolates=True, trains_with_sgd=True, share_metrics=False, shared={"metrics": METRICS}
    )
    save_model({"w": np.ones(4, np.float32), "head": np.ones(2, np.float32)}, folder / "start.safetensors")
    return folder


def proposed(banks, settings, **values):
    return propose(banks, **values, **settings_from(settings.split()))


@pytest.mark.parametrize(
    ("settings", "algorithm"),
    [
        ("", "spectral"),
        ("training.monitor=auc training.patience=2 averaging.bits=16", "spectral"),
        ("training.options.beta=0.5", "spectral"),
        ("topology=star", "spectral"),
        (RING, "spectral-diffusion"),
        (f"{RING} training.algorithm=spectral training.options.gain=0.25", "spectral-diffusion"),
        (PERSONAL, "partial-sharing of spectral"),
        (f"{PERSONAL} {RING}", "partial-sharing of spectral-diffusion"),
        (f"{PERSONAL} training.options.beta=0.0", "partial-sharing of local-sgd"),
        ("training.algorithm=fedavg", "d-psgd"),
        ("task=script@1", "spectral"),
        (f"{RING} training.algorithm=exact-diffusion", "exact-diffusion"),
        (f"{RING} trains_with_sgd=false", "d-psgd"),
        (f"{RING} averaging.masks=off", "d-psgd"),
    ],
)
def test_a_new_job_and_its_approval(banks, trial, settings, algorithm):
    job, charter, _ = proposed(banks, f"{settings} averaging.trained_only=false", like=trial)
    assert charter.training.traits.name == algorithm
    (fact,) = (each for each in training_facts(job.terms()) if each.label == "algorithm")
    assert fact.text == algorithm.split()[0].replace("d-psgd", "fedavg")


@pytest.mark.parametrize(
    "settings",
    ["epsilon=3", MEMBER_DP, "averaging.parts=2", "training.patience=2", f"epsilon=3 {PERSONAL}"],
)
def test_the_default_gives_way_and_a_name_is_refused(banks, trial, settings):
    values = {"start": str(trial / "start.safetensors"), "trains_with_sgd": True}
    _, charter, told = proposed(banks, settings, **values)
    assert charter.training == proposed(banks, settings, extrapolates=False, **values)[1].training
    assert not charter.training.traits.corrects_drift
    expected = "for the faster default, add" if "patience" in settings else "spectral is left out"
    (note,) = (line for line in told.splitlines() if expected in line)
    assert not re.search("[a-z]+ [a-z]+ [a-z]+", reword("zh", note))
    key = "options.inner" if PERSONAL in settings else "algorithm"
    with pytest.raises(InvalidConfig, match="spectral"):
        proposed(banks, f"{settings} training.{key}=spectral", **values)


@pytest.mark.parametrize("defense", ["group-median", "norm-check"])
def test_a_defense_has_no_extrapolation(banks, trial, defense):
    _, plain, _ = proposed(banks, "training.algorithm=fedavg", like=trial)
    defended = with_settings(plain, {}, [f"averaging.defense={defense}"])
    assert extrapolated(defended, suits_correction=True)[0] is defended
    with pytest.raises(InvalidConfig, match="poisoned"):
        with_settings(defended, {}, ["training.algorithm=spectral"])


@pytest.mark.parametrize(
    ("setting", "why"), [("averaging.masks=off", "no common start"), ("training.options.beta=0.5", "beta")]
)
def test_the_form_for_groups_never_runs_on_a_ring(banks, trial, setting, why):
    with pytest.raises(InvalidConfig, match=why):
        proposed(banks, f"{RING} training.algorithm=spectral {setting}", like=trial)


@pytest.mark.parametrize(
    ("first", "then", "algorithm"),
    [
        ("", "", "spectral"),
        ("", "epsilon=3", "d-psgd"),
        ("", RING, "d-psgd"),
        ("training.share_moments=true", RING, "spectral-diffusion"),
        ("training.options.beta=0.5", "", "spectral"),
        (RING, "", "spectral-diffusion"),
        (RING, "topology=groups", "spectral"),
        ("training.patience=2", "", "d-psgd"),
        (f"{PERSONAL} {RING}", "", "partial-sharing of spectral-diffusion"),
    ],
)
def test_a_later_job_keeps_the_algorithm_or_says_why_not(banks, trial, first, then, algorithm):
    earlier, before, _ = proposed(banks, f"{first} training.clip_norm=1", like=trial)
    finish(banks, earlier)
    for again in ("like", "continues"):
        _, charter, told = proposed(banks, then, **{again: earlier.id})
        assert charter.training.traits.name == algorithm
        assert then or charter.training == before.training
        assert ("spectral is left out" in told) == (before.training.traits.extrapolates and "spectral" not in algorithm)
        assert "training.algorithm differs" not in told
        assert "training.options differs" not in told


def test_tasks_and_trials_of_older_releases_keep_their_default(banks, tmp_path):
    assert propose(banks, like=trial_in(tmp_path))[1].training.traits.is_fedavg
    assert propose(banks, target="default", epsilon="none")[1].training.traits.is_fedavg


def test_a_job_that_falls_back_keeps_the_clip_norm_of_its_trial(banks, trial):
    save_charter(trial / "charter.toml", proposed(banks, "", like=trial)[1])
    (trial / RESULT_FILE).write_text(json.dumps({"clip_norm": 3, "clip_norm_is_safe": True}))
    assert proposed(banks, "averaging.parts=2", like=trial)[1].training.clip_norm == 3
