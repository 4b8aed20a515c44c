"""Which results of a script's job must not be deployed."""

import json
import warnings
from dataclasses import replace
from functools import partial
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from safetensors.numpy import save_file

from p2pfl.core.cut_off import CutOff
from p2pfl.core.trace import TOO_FEW_TRAINED, RoundEnded
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.node.disk.mistakes_file import Mistake, add_mistake
from p2pfl.node.disk.own_figures import FIGURES_FILE, note_figures
from p2pfl.node.disk.run_files import BEST_FILE, MODEL_FILE, OWN_BEST_FILE, STOPS_FILE
from p2pfl.node.jobs.training.ending import REJECTED
from p2pfl.node.jobs.training.global_models import KNOWN_GLOBAL
from p2pfl.node.jobs.training.result_fault import note_cut_off, result_fault
from p2pfl.node.jobs.training.round_log import RoundLog
from p2pfl.node.jobs.training.run import LocalTraining
from p2pfl.report.trained_model import TrainedModel, _with_best
from p2pfl.script.links.end_lines import tell_of_end
from tests.pump import GroupPump

ROUNDS = 4


@pytest.fixture(scope="module")
def pump():
    return GroupPump(3, rounds=ROUNDS)


@pytest.fixture
def fault(tmp_path, pump):
    (tmp_path / STOPS_FILE).touch()
    return lambda: getattr(result_fault(tmp_path, pump.charter), "kind", None)


@pytest.mark.parametrize(("best_rounds", "kind"), [("0", "untrained-result"), ("2", None)])
def test_a_stored_result_that_was_replaced_by_the_initial_model_is_none(tmp_path, fault, best_rounds, kind):
    save_file({"w": np.zeros(1)}, tmp_path / MODEL_FILE, {"best_rounds": best_rounds})
    assert fault() == kind


def test_a_stored_continued_job_may_have_kept_the_earlier_model(tmp_path, fault):
    save_file({"w": np.zeros(1)}, tmp_path / MODEL_FILE, {"best_rounds": "0"})
    (tmp_path / "losses.json").write_text('{"continues": true}')
    assert fault() is None


def test_the_result_of_an_earlier_release_is_not_judged(tmp_path, fault):
    save_file({"w": np.zeros(1)}, tmp_path / MODEL_FILE, {"best_rounds": "0"})
    (tmp_path / STOPS_FILE).unlink()
    assert fault() is None


@pytest.mark.parametrize(("is_script", "kind"), [(True, "worse-result"), (False, None)])
def test_only_a_script_s_stored_decline_was_refused_before_and_stays_so(tmp_path, fault, is_script, kind):
    stored = {"modes": {"accuracy": "max"}, "initial": {"accuracy": 0.9}, "last": {"accuracy": 0.6}}
    (tmp_path / FIGURES_FILE).write_text(json.dumps(stored))
    if not is_script:
        (tmp_path / STOPS_FILE).unlink()
    assert fault() == kind


@pytest.mark.parametrize(("averaged", "kind"), [(1, "few-averages"), (2, None)])
def test_most_rounds_need_an_average(tmp_path, pump, fault, averaged, kind):
    plan: GroupPlan = pump.plan(0)
    me, *others = plan.names
    full = RoundEnded(0, 1.0, tuple(others), {}, 1.0, 0.0, settling=False, outcome="full", steps=2)
    idle = replace(
        full, heard=(), outcome="skip", enrolled=tuple(plan.names), reason=TOO_FEW_TRAINED, idle=(others[0],)
    )
    log = RoundLog(tmp_path, pump.charter, me, plan, None)
    for round in range(ROUNDS):
        log.note(replace(full if round < averaged else idle, round=round))
    assert fault() == kind
    note_figures(tmp_path, modes={"accuracy": "max"}, best={"accuracy": 0.9}, last={"accuracy": 0.6})
    assert fault() == "worse-result"  # which --allow few-averages does not lift


@pytest.mark.parametrize(("metric", "names_labels"), [("accuracy", True), ("val_r2", False), ("reward", False)])
def test_a_rejection_names_labels_only_if_the_model_may_have_classes(tmp_path, pump, metric, names_labels):
    note_figures(tmp_path, modes={metric: "max"}, best={metric: 0.9}, last={metric: 0.1}, is_judged=True)
    note_figures(tmp_path, initial={metric: 0.1})
    assert ("labels" in result_fault(tmp_path, pump.charter).advice) == names_labels


@pytest.mark.parametrize(("last", "weight"), [(0.89, 1.0), (0.6, 2.0)], ids=["accepted", "rejected"])
def test_under_monitor_the_best_model_is_the_member_s_own_only_if_it_rejects_the_result(tmp_path, pump, last, weight):
    training = pump.charter.training.model_copy(update={"monitor": "accuracy", "mode": "max"})
    charter = pump.charter.model_copy(update={"training": training})
    about = {"charter": charter.hash().hex(), "rounds": "2", KNOWN_GLOBAL: "true"}
    for name, value in ((BEST_FILE, 1), (OWN_BEST_FILE, 2)):
        save_file({"model": np.full(1, value, np.float32)}, tmp_path / name, about)
    note_figures(tmp_path, modes={"accuracy": "max"}, best={"accuracy": 0.9}, last={"accuracy": last})
    peer, model = Mock(home=Mock(run_path=tmp_path)), torch.nn.Linear(1, 1, bias=False)
    _with_best(TrainedModel(Mock(charter=charter), peer, Mock(), model, origin={}))
    assert model.weight.item() == weight


@pytest.mark.parametrize(
    ("stored", "shown"), [([REJECTED], []), (["a", REJECTED], ["a"]), (["a", REJECTED, "b"], ["a; b"])]
)
def test_a_rejection_is_no_warning_by_which_a_filter_could_end_the_script(tmp_path, pump, stored, shown):
    save_file({"w": np.zeros(1)}, tmp_path / MODEL_FILE, {"warning": "; ".join(stored)})
    with warnings.catch_warnings(record=True, action="always") as caught:
        tell_of_end(Mock(), tmp_path, pump.charter.training)
    assert [str(each.message).removeprefix("p2pfl.join: ") for each in caught] == shown


def test_a_result_with_a_weight_that_was_cut_off_is_refused_also_for_a_task(tmp_path, pump, fault):
    (tmp_path / STOPS_FILE).unlink()
    assert fault() is None
    trainer = Mock(cut_off=CutOff("bias", 70.0, 64.0), **{"train.return_value.loss": 1.0})
    LocalTraining(trainer, 100, note_cut_off=partial(note_cut_off, tmp_path)).train(1, np.zeros(1), 1.0, True)
    assert fault() == "weight-cut-off"
    assert "--set averaging.clip=1024" in result_fault(tmp_path, pump.charter).advice


@pytest.mark.parametrize(("name", "kind"), [("kl_loss", None), ("mse", "worse-result")])
def test_a_term_that_training_raises_rejects_no_stored_result_of_0_12(tmp_path, fault, name, kind):
    last = {"loss": 100, name: 25, "examples": 1000}
    stored = {"modes": {"loss": "min", name: "min"}, "initial": {"loss": 500, name: 1}, "best": last, "last": last}
    (tmp_path / FIGURES_FILE).write_text(json.dumps(stored | {"is_judged": True}))
    assert fault() == kind


def test_an_allowed_fault_hides_no_other(tmp_path, fault):
    note_figures(tmp_path, modes={"accuracy": "max"}, best={"accuracy": 0.9}, last={"accuracy": 0.6})
    note_cut_off(tmp_path, CutOff("bias", 70.0, 64.0))
    for kind in ("worse-result", "weight-cut-off"):
        assert fault() == kind
        add_mistake(tmp_path, Mistake(kind, "a problem", "", outcome="allowed"))
    assert fault() == "worse-result"
