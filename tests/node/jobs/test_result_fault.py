"""Which results of a script's job must not be deployed."""

import json
from dataclasses import replace

import numpy as np
import pytest
from safetensors.numpy import save_file

from p2pfl.core.trace import TOO_FEW_TRAINED, RoundEnded
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.node.disk.own_figures import FIGURES_FILE
from p2pfl.node.disk.run_files import MODEL_FILE, STOPS_FILE
from p2pfl.node.jobs.training.result_fault import result_fault
from p2pfl.node.jobs.training.round_log import RoundLog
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
