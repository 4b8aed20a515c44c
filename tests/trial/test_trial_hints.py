"""Which hints a trial gives its job, and how it ends if a site loses."""

import json

import pytest
import torch

from p2pfl.commands import run
from p2pfl.core.gain import gain_of
from p2pfl.core.terms.hints import TrialUpdate
from p2pfl.learning.tensors.raw_torch import raw_of
from p2pfl.node.disk.mistakes_file import Mistake
from p2pfl.node.jobs.training.script.messages import Train, TrainAnswer
from p2pfl.script.hints.first_update import FirstUpdate
from p2pfl.script.role import EVENTS_FILE, Role
from p2pfl.script.stops import ScriptStopped
from p2pfl.trial.copies import Record, Update
from p2pfl.trial.hints import common_names, longest_update
from p2pfl.trial.results import Result, first_fault
from p2pfl.trial.settings import TrialSettings
from tests.script.stand_in import StandIn


def records(*updates, **values):
    return [Record(longest_update=Update(*each), **values) for each in updates]


@pytest.mark.parametrize(
    ("copies", "by_site", "expected"),
    [
        (records((1.5, 15), (90, 15), (1.2, 15)), True, (TrialUpdate(length=2, steps=16),)),
        (records((90, 10), (100, 1000)), True, (TrialUpdate(length=128, steps=1024),)),
        (records((1.5, 15), (3, 20)), False, (TrialUpdate(length=4, steps=64),)),
        (records((1.5, 0)), False, (TrialUpdate(length=2),)),
        (records((0, 15)), False, ()),
        (records((1.5, 15), warms_up=True), False, ()),
    ],
)
def test_the_length_is_the_longest_or_the_median_sites_and_rounded(copies, by_site, expected):
    assert longest_update(copies, {}, by_site=by_site) == expected


def test_names_with_which_a_copy_was_let_through_stay_out_of_the_job():
    copies = [Record(names={"classes": "a", "users": "b"}), Record(names={"users": "c"}), Record()]
    assert common_names(copies) == {"classes": "a"}


@pytest.mark.parametrize(("rates", "warms_up"), [([1, 2, 3], True), ([1, 3, 3], False), ([3, 1, 2], False)])
def test_a_site_alone_reports_each_rounds_length_and_whether_it_still_warms_up(tmp_path, monkeypatch, rates, warms_up):
    role = Role(str(tmp_path), "local-only", 0, 3, None, 0, 0, "north")
    role.folder.mkdir()
    for name, value in role.environment().items():
        monkeypatch.setenv(name, value)
    model = torch.nn.Linear(1, 1, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=1)
    with StandIn(model, len(rates)).as_peer() as peer:
        watch, terms = FirstUpdate(peer), peer.terms()
        for round, rate in enumerate(rates):
            with watch.round(terms):
                optimizer.param_groups[0]["lr"] = rate
                model.weight.grad = torch.ones(1, 1)
                optimizer.step()
            watch.check(terms, Train(round), TrainAnswer(None, {"weight": raw_of(model.weight.detach())}))
    events = [json.loads(line) for line in (role.folder / EVENTS_FILE).read_text().splitlines()]
    assert [event["length"] for event in events] == pytest.approx(rates)
    assert events[-1]["warms_up"] == warms_up


@pytest.mark.parametrize(("federated", "proposes"), [(0.5, False), (0.89, True)])
def test_a_trial_in_which_a_site_clearly_loses_suggests_no_proposal(tmp_path, capsys, federated, proposes):
    gain = gain_of({"accuracy": 0.9, "examples": 500}, {"accuracy": federated, "examples": 500}, {"accuracy": "max"})
    result = Result({"federated": {5: {}}}, 1.0, {}, (), gains={"north": gain})
    run._show(None, result, tmp_path, TrialSettings("train.py", {"training": {"rounds": 5}}))
    (last,) = (line for line in capsys.readouterr().out.splitlines() if line.startswith("next"))
    assert ("p2pfl propose" in last, "clearly better at north" in last) == (proposes, not proposes)


def test_a_trial_whose_script_would_fail_at_one_site_fails(tmp_path):
    failed = Record(mistakes=[Mistake("worse-result", "it is worse", "", outcome="stopped")])
    assert first_fault({"west": Record()}) is None
    result = Result({"federated": {5: {}}}, 1.0, {}, (), fault=first_fault({"west": Record(), "east": failed}))
    with pytest.raises(ScriptStopped, match="the script would fail at east: it is worse"):
        run._show(None, result, tmp_path, TrialSettings("train.py", {"training": {"rounds": 5}}))
