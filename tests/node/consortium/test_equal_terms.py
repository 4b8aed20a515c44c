"""A draft's terms depend neither on what the members run or claim, nor on how its task is named."""

import json

import numpy as np
import pytest

import p2pfl
from p2pfl.learning.loading.built_in import BUILT_IN
from p2pfl.node.charter.new_charter import draft_charter
from p2pfl.node.consortium import peer_state
from tests.node.consortium.proposing import propose

SCRIPT = {"task": "script", "training": {"share_moments": True}, "averaging": {"bits": 16}, "parameters": {"lr": 0.1}}


@pytest.mark.parametrize(
    "values",
    [SCRIPT, {"task": "script", "epsilon": 3}, {"target": "default"}, {"kind": "describe", "columns": ["income"]}],
    ids=["script", "private script", "table", "study"],
)
def test_the_terms_are_equal_whatever_the_members_claim(banks, tmp_path, monkeypatch, values):
    if values.get("task") == "script":
        p2pfl.save_model({"w": np.ones((64, 64), np.float32)}, tmp_path / "start.safetensors")
        values = values | {"start": str(tmp_path / "start.safetensors")}
    unclaimed = propose(banks, **values)[1].terms()
    monkeypatch.setattr(peer_state, "is_held", lambda *_: True)  # Claims count only while the peer serves.
    for release in ("0.3.0", "0.9.0", "99", "no version"):
        state = {"releases": {"bank-b": release}, "contacts": {"bank-b": "", "bank-c": ""}}
        (banks["bank-a"].file.folder / peer_state.STATE_FILE).write_text(json.dumps(state))
        job, charter, _ = propose(banks, **values)
        job.withdraw()
        assert charter.terms() | {"name": ""} == unclaimed | {"name": ""}


def test_a_charter_is_the_same_with_its_tasks_version(tmp_path):
    named = draft_charter(tmp_path / "named", "x", "digits@1", {})
    assert named == draft_charter(tmp_path / "plain", "x", "digits", {})
    assert named.counts_trained_only


@pytest.mark.parametrize("version", range(1, len(BUILT_IN["tabular"]) + 1))
def test_a_job_has_the_same_defaults_with_any_version_of_its_task(banks, version):
    _, plain, _ = propose(banks, target="default", epsilon="none")
    _, named, _ = propose(banks, target="default", epsilon="none", task=f"tabular@{version}")
    assert named.task.sha256 == list(BUILT_IN["tabular"])[version - 1]
    assert (named.averaging, named.deadlines) == (plain.averaging, plain.deadlines)
    assert named.model.seed == plain.model.seed
