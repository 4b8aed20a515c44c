"""Whatever has happened to earlier jobs, the next one ends with the right model."""

import os

import pytest

from tests.histories.fixtures import MARKS, python  # noqa: F401
from tests.histories.history import ACTS, History
from tests.histories.problem import MEMBERS
from tests.histories.sites import Sites

pytestmark = MARKS
SEEDS = [int(seed) for seed in os.environ.get("HISTORIES", "1 2 3 4").split()]


@pytest.fixture
def sites(python, p2pfl, monkeypatch):  # noqa: F811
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
