"""New trainings wait for slow members, unless the topology or the proposer rules that out."""

from dataclasses import replace

import numpy as np
import pytest

import p2pfl
from p2pfl.commands.text.charter import describe_charter
from p2pfl.gossip.halving import is_halved
from p2pfl.node.charter.draft_settings import with_settings
from p2pfl.node.charter.new_charter import draft_charter
from p2pfl.node.charter.word_size import word_size_note
from p2pfl.node.disk.charter_file import parse_charter, render_charter
from p2pfl.node.jobs.training.draft import changed_terms
from p2pfl.node.jobs.training.job_file import JobFile
from p2pfl.node.jobs.training.summary import summarize
from p2pfl.node.jobs.training.traffic import traffic_of
from tests.node.consortium.proposing import propose
from tests.node.homes import TASK

RING = {"topology": "ring", "masks": "off"}


@pytest.fixture
def script(tmp_path):
    p2pfl.save_model({"w": np.ones(4, np.float32)}, tmp_path / "start.safetensors")
    return {"task": "script", "start": str(tmp_path / "start.safetensors")}


@pytest.mark.parametrize(
    ("terms", "seconds"),
    [
        ({}, 600),
        ({"deadlines": {"training": 5}}, 5),
        ({"deadlines": {"training": 0}}, None),
        ({"deadlines": {"round": 900}}, 900),
        ({"averaging": RING}, 600),
    ],
)
def test_the_default_of_a_built_in_task(tmp_path, terms, seconds):
    assert draft_charter(tmp_path, "x", "quadratics", terms).terms()["deadlines"].get("training") == seconds


@pytest.mark.parametrize(("start", "task_waits", "script_waits"), [(300, 600, 600), (30, 30, 600), (3600, 3600, 3600)])
def test_a_chosen_wait_for_the_start_holds(tmp_path, start, task_waits, script_waits):
    draft = with_settings(draft_charter(tmp_path, "x", "quadratics", {}), {}, [f"deadlines.start={start}"])
    for_script = draft.model_copy(update={"task": draft.task.model_copy(update={"source": "script"})})
    assert (draft.start_timeout, for_script.start_timeout) == (task_waits, script_waits)


def test_a_draft_can_be_edited_to_a_fixed_graph(tmp_path):
    ring = render_charter(draft_charter(tmp_path, "x", "quadratics", {})).replace('"groups"', '"ring"')
    assert parse_charter(ring, "draft").deadlines.training == 600


def test_an_own_task_gets_two_hours(tmp_path):
    (tmp_path / "own.py").write_text(TASK.format(inputs=3))
    assert draft_charter(tmp_path, "x", "own.py:Größe", {}).deadlines.training == 7200


def test_the_term_outlasts_other_changes(tmp_path):
    groups = draft_charter(tmp_path, "x", "quadratics", {})
    assert with_settings(groups, {}, ["averaging.topology=ring"]).deadlines.training == 600
    without = with_settings(groups, {}, ["deadlines.training=0"])
    assert with_settings(without, {}, ["training.rounds=3"]).deadlines.training is None


@pytest.mark.parametrize(("deadlines", "seconds"), [({}, 90), ({"round": 10}, 15), ({"reconnect": 0}, None)])
def test_the_time_to_reconnect(banks, script, deadlines, seconds):
    _, charter, _ = propose(banks, deadlines=deadlines, **script)
    assert charter.terms()["deadlines"].get("reconnect") == seconds


def test_a_job_that_moves_to_a_fixed_graph_keeps_the_term(banks, script):
    job, _, told = propose(banks, **script)
    assert "training.window" not in told
    _, charter, told = propose(banks, like=job.id, averaging=RING)
    assert (charter.deadlines.training, charter.deadlines.start) == (7200, 300)
    assert "training.window" not in told


@pytest.mark.parametrize(("masks", "own"), [("on", "colluders can subtract"), ("off", "your own validation loss")])
def test_approval_says_what_the_losses_of_scripts_show(banks, script, masks, own):
    job, charter, _ = propose(banks, training={"patience": 5}, averaging={"masks": masks}, **script)
    for text in (summarize(job.terms()).others_learn, "".join(describe_charter(charter))):
        assert "each round's mean validation loss over all members" in text
        assert own in text
        assert "noise that your script adds does not cover" in text


def test_approval_says_that_scripts_send_hashes_of_their_code(banks, script):
    job, _, _ = propose(banks, **script)
    assert "hashes of your script" in summarize(job.terms()).others_learn


def test_a_clip_norm_that_was_chosen_for_other_steps_is_told(banks, script):
    job, _, _ = propose(banks, training={"clip_norm": 2.0}, **script)
    assert "clip_norm stays 2" in propose(banks, like=job, training={"local_steps": 999})[2]
    assert "clip_norm" not in propose(banks, like=job, training={"local_steps": 999, "clip_norm": 2.0})[2]


@pytest.mark.parametrize(
    ("averaging", "note"),
    [({"bits": 16, "change_clip": 2}, "change_clip is ignored"), ({"bits": 8}, "bits = 8 is taken as 16")],
)
def test_a_new_job_gets_the_exact_sum_in_16_bits_and_never_the_lossy_ones(banks, script, averaging, note):
    job, charter, told = propose(banks, averaging=averaging, training={"rounds": 20, "algorithm": "fedavg"}, **script)
    assert (charter.averaging.bits, charter.averaging.change_clip, is_halved(charter)) == (32, None, True)
    assert told.count(note) == 1
    assert "without a large weight matrix" in told
    assert "suits the ranges" in str(summarize(job.terms()))
    assert propose(banks, like=job.id)[1].averaging.halved
    _, whole, _ = propose(banks, like=job.id, averaging={"bits": 32})
    assert "halved" not in whole.terms()["averaging"]
    assert traffic_of(charter).training == pytest.approx(traffic_of(whole).training * 10.5 / 20)
    stored = whole.model_copy(update={"averaging": whole.averaging.model_copy(update=averaging)})
    assert "can lose small updates" in str(summarize(replace(job.terms(), charter=stored)))
    notes = []
    assert changed_terms(stored, JobFile(), notes.append)["averaging"] == charter.averaging.model_dump(
        exclude_none=True
    )
    assert [note in line for line in notes] == [True]
    changed_terms(stored, JobFile(averaging={"bits": 32}), tell=pytest.fail)


def test_shared_moments_are_shown_and_inherited_until_they_are_turned_off(banks, script):
    job, charter, _ = propose(banks, training={"share_moments": True}, **script)
    assert charter.shares_moments
    defended = charter.averaging.model_copy(update={"defense": "norm-check"})
    assert not charter.model_copy(update={"averaging": defended}).shares_moments
    assert "frequencies of classes" in summarize(job.terms()).others_learn
    assert propose(banks, like=job.id)[1].shares_moments
    _, plain, _ = propose(banks, like=job.id, training={"share_moments": False})
    assert "share_moments" not in plain.terms()["training"]


@pytest.mark.parametrize(
    ("values", "reason"),
    [
        ({"epsilon": 3}, "no effect with record-level DP"),
        ({"privacy": {"noise": 5, "epsilon": 8}}, "no effect with member-level DP"),
        ({"averaging": {"masks": "off"}}, "no effect without secure aggregation"),
    ],
)
def test_a_proposal_says_why_it_shares_no_moments(banks, script, values, reason):
    job, charter, told = propose(banks, training={"share_moments": True, "clip_norm": 1}, **values, **script)
    assert not charter.shares_moments
    assert reason in told
    assert "Adam" not in str(summarize(job.terms()))


@pytest.mark.parametrize(
    ("values", "reason"),
    [
        ({"topology": "ring"}, "on a graph"),
        ({"deadlines": {"training": 0}}, "without deadlines.training"),
        ({"training": {"patience": 3}}, "no training.monitor"),
        ({"training": {"clip_norm": 1}, "privacy": {"noise": 5, "epsilon": 8}}, "with member-level DP"),
    ],
)
def test_a_proposal_says_once_why_its_rounds_keep_32_bits(banks, script, values, reason):
    p2pfl.save_model({"w": np.ones((64, 64), np.float32)}, script["start"])
    _, charter, told = propose(banks, averaging={"bits": 16, "settle_rounds": 500}, **values, **script)
    assert not is_halved(charter)
    assert reason in told
    assert told.count("rounds have 32 bits") == 1


def test_16_bits_are_advised_only_for_a_large_model(banks, script, tmp_path):
    _, small, told = propose(banks, **script)
    assert "averaging.bits" not in told
    large = small.model_copy(update={"model": small.model.model_copy(update={"parameters": 20_000_000})})
    for shape, is_advised in (((64, 64), True), ((4096,), False)):
        p2pfl.save_model({"w": np.ones(shape, np.float32)}, tmp_path / large.model.file)
        assert ("--set averaging.bits=16" in word_size_note(large, tmp_path)) == is_advised


def test_where_idle_members_count_each_approval_says_so(banks, script):
    def says_so(job):
        return "averaging.trained_only" in [each.setting for each in job.judgment().weaker]

    assert says_so(propose(banks, averaging={"trained_only": False}, **script)[0])
    job, charter, _ = propose(banks, **script)
    assert charter.counts_trained_only
    assert not says_so(job)


@pytest.mark.parametrize(
    "terms",
    [
        {"averaging": {"masks": "off"}},
        {"averaging": {"trained_only": False}},
        {"deadlines": {"training": 0}},
        {"privacy": {"noise": 8.0, "epsilon": 4.0}, "training": {"clip_norm": 1.0}},
    ],
)
def test_a_draft_lacks_trained_only_where_it_is_declined_or_has_no_effect(tmp_path, terms):
    assert "trained_only" not in draft_charter(tmp_path, "x", "quadratics", terms).terms()["averaging"]
