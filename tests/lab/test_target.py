"""With a target, runs are ranked by what they need to reach it."""

from dataclasses import replace

import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.lab.results.comparison import compare
from p2pfl.lab.settings.tables.measuring import Stopping
from tests.lab.written import NAN, RATE, written

RUNS = [
    written([0.1, 0.5, 0.8, 0.89], metric="accuracy", rate=0.1),
    written([0.1, 0.6, 0.7, 0.91], metric="accuracy", rate=0.2),
    written([0.1, 0.9, 0.99, 0.99], metric="accuracy", rate=0.3, seconds=10.0),
    written([0.1, 0.95, NAN], metric="accuracy", rate=0.4),
]


def stopped(run, metric, target):
    return replace(run, scenario=run.scenario.model_copy(update={"stopping": Stopping(metric=metric, target=target)}))


@pytest.mark.parametrize(("x", "ranks", "rate"), [("round", [3, 2, 1, 4], 0.3), ("seconds", [3, 1, 2, 4], 0.2)])
def test_the_first_to_reach_the_target_wins(x, ranks, rate):
    made = compare(RUNS, x=x, target=0.9)
    assert list(made.table["rank"]) == ranks
    assert list(made.table["seconds_to"]) == pytest.approx([NAN, 3, 10, NAN], nan_ok=True)
    assert compare(RUNS, x=x, target=0.9, best=RATE).choices[0].value == rate


def test_the_table_marks_the_first_and_those_that_never_arrive():
    latex = compare(RUNS, x="seconds", target=0.9005).to_latex()
    assert "seconds to 0.9005" in latex
    assert latex.count("never") == 2
    assert latex.count(r"\textbf") == 1
    assert r"\boldmath 3.0 s" in latex


def test_a_loss_falls_to_its_target():
    runs = [written([9, 5, 0.1], rate=0.1), written([9, 1, 1], rate=0.2)]
    table = compare(runs, "loss", target=1.0).table
    assert (list(table["rounds_to"]), list(table["rank"])) == ([2, 1], [2, 1])


def test_a_common_stopping_target_is_the_default_for_its_metric_only():
    runs = [stopped(run, "accuracy", 0.9) for run in RUNS]
    made = compare(runs)
    assert (made.metric, made.level) == ("accuracy", 0.9)
    assert compare(runs, target=0.5).level == 0.5
    assert compare(runs, "loss").target is None
    assert compare([*runs[1:], stopped(RUNS[0], "accuracy", 0.8)]).target is None


def test_a_target_must_be_finite():
    with pytest.raises(InvalidConfig, match="--target nan: give a finite value"):
        compare(RUNS, target=NAN)
