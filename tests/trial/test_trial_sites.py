"""Trials with `--sites` and shared values, without peers."""

import json
from pathlib import Path

import pytest

from p2pfl.script.comparison import Comparison, local_only
from p2pfl.trial.copies import Record
from p2pfl.trial.report import table_lines, write_report
from p2pfl.trial.results import Result, doubts, length_notes, site_doubts
from p2pfl.trial.settings import TrialSettings
from p2pfl.trial.sharing import job_terms, trial_terms

LISTS = {"statistics": {"count": {"type": "int64"}}, "metrics": {"loss": {"kind": "mean"}}}
FIRST = Record(statistics=LISTS["statistics"], shareable=LISTS["metrics"])


def settings(**terms):
    return TrialSettings(Path(), {"training": {"rounds": 2}, **terms}, ["{site}/{x}"], 3, sites=("c", "a", "b"))


def test_only_the_placeholder_is_replaced():
    assert settings().arguments_of("a") == ["a/{x}"]


@pytest.mark.parametrize("edges", [[("a", "b"), ("a", "c")], [("0", "1"), ("0", "2")]])
def test_sites_take_the_same_places_in_a_graph_as_in_the_job(edges):
    assert settings(averaging={"topology": "edges", "edges": edges}).averaging["edges"] == [("a", "b"), ("a", "c")]


def test_metrics_stay_local_but_are_listed_for_a_proposal():
    assert trial_terms(settings(), FIRST)["shared"] == LISTS | {"metrics": {}}
    assert job_terms(settings(), FIRST) == {"training": {"rounds": 2}, "shared": LISTS, "share_metrics": False}
    assert "shared" not in trial_terms(settings(), Record()) | job_terms(settings(), Record())


def test_a_monitor_shares_the_metrics_once_they_are_known():
    training = {"rounds": 2, "monitor": "loss", "patience": 1}
    chosen = settings(training=training, shared={"every": 2})
    assert trial_terms(chosen, Record()) == {"training": {"rounds": 2}, "averaging": {}}
    assert trial_terms(chosen, FIRST) == {"training": training, "averaging": {}, "shared": LISTS | {"every": 2}}
    assert job_terms(chosen, FIRST)["share_metrics"]


def test_own_statistics_do_not_pass_for_other_test_data():
    centralized = Record(curve={0: {"loss": 1}}, statistics=LISTS["statistics"])
    assert doubts(centralized, [Record(curve={0: {"loss": 2}})]) == []


def test_a_site_whose_metric_cannot_choose_a_round_is_named():
    curves = {"a": (0, 0, 0), "b": (0.5, 1, 1)}
    local = {site: Record(curve=dict(enumerate({"auc": auc} for auc in curve))) for site, curve in curves.items()}
    (warning,) = site_doubts(local, "auc")
    assert warning.startswith("a: auc was 0 in all rounds")
    assert site_doubts(local, None) == []


def test_the_best_value_is_no_worse_than_the_kept_one():
    means = Comparison({"local-only": {1: {"auc": 0.7}}}, kept={"local-only": {"auc": 0.8}})
    assert means.best("local-only", "auc") == 0.8


def test_the_report_has_each_site_and_the_shared_metrics(tmp_path):
    curve = {rounds: {"auc": auc, "examples": 9} for rounds, auc in enumerate((0.5, 0.8, 0.7))}
    site = local_only(curve, best_round=1).beside(Comparison({"federated": curve}))
    shared = Comparison({"federated": {1: {"auc": 0.9}}}, means=["auc"])
    result = Result(site.curves, 1, {}, (), sites={"north": site}, shared=shared, best_round=1)
    assert [" ".join(line.split()) for line in table_lines(result)] == [
        "kept (best) auc",
        "north local-only 0.8000 (0.8000)",
        "north federated 0.7000 (0.8000)",
        "all sites federated 0.9000 (0.9000) mean",
    ]
    write_report(tmp_path, result)
    written = json.loads((tmp_path / "comparison.json").read_text())
    assert (written["sites"]["north"]["local-only"]["auc"]["last"], written["shared"]["auc"]["last"]) == (0.8, 0.9)
    assert written["means"] == ["auc"]


def test_each_site_is_told_its_own_epochs():
    lengths = {"north": "1 epoch", "south": "", "east": "10 epochs"}
    advice = "To change that, add --set training.local_steps=N."
    assert length_notes(lengths, by_site=True) == ["At north, 1 epoch.", "At east, 10 epochs.", advice]
    assert length_notes(lengths, by_site=False) == ["At north, 1 epoch.", advice]
