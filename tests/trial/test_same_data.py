"""A trial notices sites that use the same data, and baselines whose batches differ in size."""

import json
import pickle
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch

import p2pfl
from p2pfl.script.comparison import Comparison
from p2pfl.script.mistakes import written_files
from p2pfl.script.mistakes.end_check import check_last_join
from p2pfl.script.trial.layers import watch_first_batch
from p2pfl.trial.copies import Copy, Record
from p2pfl.trial.results import NOT_COMPARABLE, missing_steps
from p2pfl.trial.same_data import same_data_warnings
from tests.pump import charter_for
from tests.script.stand_in import StandIn

OWN = {"north": (0.5, 0.8), "south": (0.4, 0.7)}
EQUAL = {"north": (0.5, 0.8), "south": (0.5, 0.8)}


def warnings_for(accuracies, copies=()):
    sites = {
        site: Comparison({"federated": {at: {"acc": value, "seconds": hash(site)} for at, value in enumerate(curve)}})
        for site, curve in accuracies.items()
    }
    return same_data_warnings(charter_for(4, 4), copies, sites)


@pytest.fixture
def run_copy(tmp_path, monkeypatch):
    """Calls a function as a site's copy, and returns the site with its record."""
    monkeypatch.chdir(tmp_path)
    began = time.time()

    def run(site, script):
        copy = SimpleNamespace(record=Record())

        def tell(event, **values):
            Copy._note(copy, json.loads(json.dumps({"event": event, **values})))

        with monkeypatch.context() as patch:
            patch.setattr(written_files, "_reports", [])
            patch.setattr(written_files, "_audits", [])
            written_files.report_to_launcher(SimpleNamespace(trial="trial", site=site, began=began, tell=tell))
            script(site)
        return site, copy.record

    return run


def cached(name="prepared.npy", *, downloads=False):
    def script(site):
        path = Path(name.format(site=site))
        if not path.exists():
            if downloads:
                sys.audit("urllib.Request", "a file for all", None, {}, "GET")
            np.save(path, np.ones(3))
        np.load(path)

    return script


def saves_and_reloads(_site):
    torch.save(torch.ones(1), "best.pt")
    torch.load("best.pt")


def saves_beside_the_others(site):
    """The check at its end searches all new files for its model."""
    model = torch.nn.Linear(20, 2)
    with StandIn(model, 1).as_peer():
        for _ in p2pfl.join("bank", model):
            model.weight.data += 0.1
    torch.save(model, f"model-{site}.pt")
    check_last_join()


@pytest.mark.parametrize(
    ("script", "accuracies", "is_named"),
    [
        (cached(), OWN, True),
        (cached("{site}.npy"), OWN, False),
        (cached(downloads=True), OWN, False),
        (cached(downloads=True), EQUAL, True),
        (saves_and_reloads, OWN, False),
        (saves_beside_the_others, OWN, False),
    ],
)
def test_a_file_that_another_site_has_written_is_named(run_copy, script, accuracies, is_named):
    warnings = warnings_for(accuracies, [run_copy(site, script) for site in ("north", "south", "north", "south")])
    assert len(warnings) == is_named
    assert all("south read prepared.npy, which the copy of north had written" in each for each in warnings)
    assert any(each.startswith(NOT_COMPARABLE) for each in warnings) == (accuracies is EQUAL)


@pytest.mark.parametrize(
    ("accuracies", "is_told"),
    [
        (EQUAL, True),
        ({"north": (0.5, 0.8), "south": (0.5, 0.7)}, False),
        ({"north": (0, 0.5, 1), "south": (0, 0.5, 1)}, False),
    ],
)
def test_equal_metrics_give_away_an_older_cache(accuracies, is_told):
    warnings = warnings_for(accuracies | {"east": (0.1, 0.2)})
    assert [each.partition(" although")[0] for each in warnings] == (
        ["north, south have equal metrics"] if is_told else []
    )


@pytest.mark.parametrize(("rows", "text"), [(300, ""), (100, "6 of 18 steps"), (None, "6 of 18 steps")])
def test_a_baseline_with_larger_batches_needs_fewer_steps(rows, text):
    assert missing_steps(Record(steps=6, rounds=6, batch_rows=rows), [Record(steps=6, batch_rows=100)] * 3) == text


def test_only_the_first_training_batch_of_the_model_is_measured():
    model = torch.nn.Linear(2, 1)
    told = []
    with watch_first_batch(model, told.append):
        assert pickle.dumps(model)
        torch.nn.Flatten()(torch.ones(3, 2))
        with torch.no_grad():
            model(torch.ones(4, 2))
        model(torch.ones(5, 2))
        model(torch.ones(6, 2))
    assert told == [5]
