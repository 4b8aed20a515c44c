"""Evaluations and lines of progress do not grow with the rounds."""

import tomllib
from types import SimpleNamespace
from unittest import mock

import pytest

from p2pfl.core.config import PeerConfig
from p2pfl.core.terms import TrainingTerms
from p2pfl.node.disk.config_text import render_config
from p2pfl.node.jobs.training.script.messages import Evaluate, Evaluated, Hello, TrainAnswer
from p2pfl.script.links.local_link import LocalLink
from p2pfl.trial.pace import Pace


@pytest.mark.parametrize(
    ("rounds", "total_steps", "shared_every", "interval"),
    [
        (100, None, None, 1),
        (101, None, None, 2),
        (1000, 10_000, None, 10),
        (36, 12, None, 3),
        (1050, 150, None, 14),
        (300, None, 1, 1),
        (300, 30, 7, 7),
    ],
)
def test_a_baseline_evaluates_at_intervals_and_at_the_end(rounds, total_steps, shared_every, interval):
    charter = SimpleNamespace(
        training=TrainingTerms(rounds=rounds),
        is_private_script=False,
        shared_metrics={"loss": None} if shared_every else {},
        shared=SimpleNamespace(every=shared_every),
    )
    link = LocalLink(SimpleNamespace(charter=charter), rounds)
    answer, done, evaluated = Hello(None, True, {}, total_steps=total_steps), 0, []
    with mock.patch.object(link, "initial_model", dict):
        while request := link.exchange(answer, dict):
            if isinstance(request, Evaluate):
                evaluated.append(done)
                answer = Evaluated({}, withheld="no rows")
            else:
                done += 1
                answer = TrainAnswer(None)
    assert evaluated == [*range(0, rounds, interval), rounds]


@pytest.mark.parametrize("chosen", [None, 1, 5])
def test_a_members_file_has_only_an_interval_that_was_chosen(chosen):
    assert tomllib.loads(render_config(PeerConfig(name="bank", evaluate_every=chosen))).get("evaluate_every") == chosen


def test_a_day_has_about_a_hundred_lines():
    clock = SimpleNamespace(now=0)
    pace = Pace(lambda: clock.now)
    shown = []
    for clock.now in range(86_400):
        if pace.is_due():
            pace.note_line()
            shown.append(clock.now)
    assert shown[:3] == [2, 4, 6]
    assert 90 < len(shown) < 110
