"""Whatever has happened to earlier jobs, the next one ends with the right model."""

import os
import shutil

import pytest

from tests.combinations.forks import forking_python
from tests.histories.history import ACTS, History
from tests.histories.problem import MEMBERS
from tests.histories.sites import Sites

pytestmark = [pytest.mark.long, pytest.mark.skipif(not shutil.which("jq"), reason="the manual's hook needs jq")]
SEEDS = [int(seed) for seed in os.environ.get("HISTORIES", "1 2 3 4").split()]


@pytest.fixture(scope="module")
def python():
    with forking_python("tests.histories.preloaded") as program:
        yield program


@pytest.fixture
def sites(python, p2pfl, monkeypatch):
    monkeypatch.setattr("tests.living.PATIENCE", 180)
    with Sites(python, p2pfl) as sites:
        sites.start()
        for name in MEMBERS:
            sites.follow(name)
        yield sites


def test_a_short_history(sites):
    History(sites, seed=0).play(["cancel", "continue_", "queue", "crash", "restart", "like", "drop", "clean"])


def test_the_advised_job_follows_a_canceled_one(sites):
    History(sites, seed=0).play(["retry"])


def test_a_short_history_of_deployments(sites):
    History(sites, seed=0).play(["mislay", "evaluate", "return_", "restore"])


@pytest.mark.parametrize("seed", SEEDS)
def test_a_drawn_history(sites, seed):
    history = History(sites, seed)
    acts = [*ACTS, "continue_", *history.draw.choices(ACTS, k=5)]
    history.draw.shuffle(acts)
    history.play(acts)
