"""Which results of a script's job must not be deployed."""

from dataclasses import replace

import numpy as np
import pytest
from safetensors.numpy import save_file

from p2pfl.core.trace import TOO_FEW_TRAINED, Evaluated, RoundEnded
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.node.disk.run_files import MODEL_FILE, STOPS_FILE
from p2pfl.node.jobs.training.improvement import note_continued, note_loss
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
def test_the_initial_model_is_no_result(tmp_path, fault, best_rounds, kind):
    save_file({"w": np.zeros(1)}, tmp_path / MODEL_FILE, {"best_rounds": best_rounds})
    assert fault() == kind


def test_a_continued_job_may_keep_the_earlier_model(tmp_path, fault):
    save_file({"w": np.zeros(1)}, tmp_path / MODEL_FILE, {"best_rounds": "0"})
    note_continued(tmp_path)
    assert fault() is None


def test_the_result_of_an_earlier_release_is_not_judged(tmp_path, fault):
    save_file({"w": np.zeros(1)}, tmp_path / MODEL_FILE, {"best_rounds": "0"})
    (tmp_path / STOPS_FILE).unlink()
    assert fault() is None


@pytest.mark.parametrize(
    ("initial", "last", "kind"),
    [
        ({"loss": 1.0}, {"loss": 1.6}, "worse-result"),
        ({"loss": 1.0}, {"loss": 1.3}, None),
        ({"accuracy": 0.9, "examples": 500}, {"accuracy": 0.6, "examples": 500}, "worse-result"),
        ({"accuracy": 0.9, "examples": 10}, {"accuracy": 0.8, "examples": 10}, None),
    ],
)
def test_only_a_clear_decline_counts(tmp_path, pump, fault, initial, last, kind):
    for rounds, metrics in ((0, initial), (ROUNDS, last)):
        note_loss(tmp_path, pump.charter, Evaluated(rounds, metrics))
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
