"""A script with `evaluate=` needs a metric that can reject its result, and `better=` gives a metric its direction."""

import math

import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.core.errors import InvalidConfig
from p2pfl.node.disk.script_notes import EvaluateTerms
from p2pfl.script.links.outcome import Outcome
from p2pfl.script.model.weights import DefaultEvaluate
from p2pfl.script.role import FOLDER
from p2pfl.script.stops import ScriptStopped
from tests.script.pooling_peer import Pooling

ROUNDS = 2


class Noting(Pooling):
    def __init__(self):
        super().__init__(nn.Linear(1, 1), ROUNDS, shares=False)
        self.terms_of_evaluate = None

    def store_note(self, note):
        if isinstance(note, EvaluateTerms):
            self.terms_of_evaluate = note

    def outcome(self):
        return Outcome(check_line="the line on the check")

    def train(self, evaluate, terms=(), **options):
        model = nn.Linear(1, 1)
        with self.as_peer(**dict(terms)), p2pfl.join("bank", model, evaluate=evaluate, **options) as federation:
            for _ in federation:
                model.bias.data += 1
        return self


@pytest.mark.parametrize(
    ("metrics", "advice"),
    [({"lift": 2, "examples": 9}, 'better={"lift": "max"}'), ({"recall": 1, "train_loss": 1}, "also return a loss")],
)
def test_a_script_whose_metrics_cannot_reject_stops_before_it_trains(metrics, advice):
    peer = Noting()
    with pytest.raises(ScriptStopped, match=f"{advice}.*--allow unchecked-result"):
        peer.train(lambda _: metrics)
    assert not peer.answers


def test_the_advised_line_lets_it_train_and_the_job_ends_with_the_line_on_the_check(capsys):
    peer = Noting().train(lambda _: {"lift": 2}, better={"lift": "max"})
    assert len(peer.answers) == ROUNDS
    assert peer.terms_of_evaluate == EvaluateTerms("script", {"lift": "max"})
    assert capsys.readouterr().err.count("p2pfl.join: the line on the check\n") == 1


@pytest.mark.allow("unchecked-result")
def test_the_stop_can_be_allowed():
    with pytest.warns(p2pfl.ScriptWarning, match="only lift"):
        assert len(Noting().train(lambda _: {"lift": 2}).answers) == ROUNDS


def test_no_figure_stops_a_script_before_the_end():
    assert len(Noting().train(lambda _: {"accuracy": math.nan, "examples": 0}).answers) == ROUNDS


def test_a_trainers_own_evaluation_expects_no_check_and_takes_the_logged_names(monkeypatch):
    monkeypatch.setenv(FOLDER, "bank")
    evaluate = DefaultEvaluate(lambda _: {"lift": 2})
    assert Noting().train(evaluate).terms_of_evaluate == EvaluateTerms("default", {})
    assert Noting().train(evaluate, better={"val_lift": "min"}).terms_of_evaluate.better["lift"] == "min"


def test_an_object_gives_its_direction_unless_it_is_one_sided_or_overruled():
    torchmetrics = pytest.importorskip("torchmetrics")

    def evaluate(_):
        metrics = {name: torchmetrics.MeanAbsoluteError() for name in "ab"} | {"c": torchmetrics.Recall("binary")}
        for metric in metrics.values():
            metric.update(torch.tensor([0.2, 0.9]), torch.tensor([0, 1]))
        return metrics

    assert Noting().train(evaluate, better={"b": "max"}).terms_of_evaluate.better == {"a": "min", "b": "max"}


@pytest.mark.parametrize("better", ["max", {"lift": "high"}, {"lift": True}])
def test_a_wrong_direction_is_refused(better):
    with pytest.raises(InvalidConfig, match='give "max" or "min" for each name'):
        Noting().train(None, better=better)
