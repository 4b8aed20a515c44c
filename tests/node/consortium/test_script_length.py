"""Advised rounds fit this member's script, and other rounds get a warning before the approval."""

import shlex
from contextlib import suppress
from unittest.mock import Mock

import pytest
import torch

import p2pfl
from p2pfl.core.errors import InvalidConfig
from p2pfl.node.consortium import retry_command
from p2pfl.node.consortium.approval_check import check_for_approval
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.job_objects import open_job, with_own_part
from p2pfl.node.consortium.script_length import length_in
from p2pfl.node.disk.script_notes import Length, read_note, write_note
from p2pfl.script.callbacks.rounds import TrainerRounds
from p2pfl.script.loop.steps import Steps
from tests.node.consortium.sharing import finish, trial_in
from tests.script.stand_in import StandIn


def run(form, steps, rounds):
    """Return whether a script finishes a job, and the length that it has noted."""
    model = torch.nn.Linear(1, 1)
    peer, notes, loader = StandIn(model, rounds), [], [0] * 6
    peer.store_note = lambda note: isinstance(note, Length) and notes.append(note)
    with peer.as_peer(local_steps=1), suppress(InvalidConfig):
        if form == "trainer":
            TrainerRounds("bank", model, [], steps, {}).close(None)
            return True, notes[-1]
        with p2pfl.join("bank", model, total_steps=steps) as federation:
            for _ in federation:
                for _ in loader if form == "plain" else getattr(federation, form)(loader):
                    model.bias.data += 1
                federation.step()
        return True, notes[-1]
    return False, notes[-1]


@pytest.mark.parametrize("form", ["plain", "epoch", "batches", "trainer"])
def test_a_length_knows_which_rounds_the_script_accepts(form):
    _, length = run(form, 3, 3)
    for rounds in (2, 3, 4, 6, 7):
        has_finished, noted = run(form, 3, rounds)
        assert length.fits(rounds) == has_finished == noted.fits(rounds), rounds
        assert run(form, 3, length.rounds_near(rounds))[0]
        assert run(form, 3, noted.rounds_near(rounds))[0]


@pytest.mark.parametrize(("has_trainer", "window"), [(True, 0), (False, 0), (False, 5)])
def test_the_advice_does_not_show_the_steps(has_trainer, window):
    notes = []
    terms = {"training.rounds": 500, "training.window": window, "terms.charter.is_private_script": False}
    session = Mock(store_note=notes.append, **terms, **{"plan.has_trainer": has_trainer, "plan.is_private": False})
    with pytest.raises(InvalidConfig, match="--rounds 100"):
        Steps(session, Mock(), 137)
    assert notes[-1].rounds_near(500) == 100


def ended_job(banks, tmp_path, length, outcome):
    job = banks["bank-a"].propose(like=trial_in(tmp_path, training={"rounds": 20}))
    finish(banks, job, outcome)
    for name in job.invited:
        write_note(JobFolder.of(banks[name].file.home, job.id).path / "run", length)
    return job


@pytest.mark.parametrize(
    ("length", "done", "options"),
    [
        (Length(5, "epochs"), 7, "--continue JOB --unfinished --rounds 20"),
        (Length(20, "rounds"), 7, "--continue JOB --unfinished --rounds 20"),
        (Length(300, "steps"), 7, "--continue JOB --unfinished --rounds 20"),
        (Length(None, "steps"), 7, "--continue JOB --unfinished --rounds 13"),
        (Length(5, "epochs"), 0, "--like JOB"),
        (Length(3, "unknown"), 0, "--like JOB --rounds 3"),
    ],
)
def test_the_advice_after_a_failure_fits_the_script(banks, tmp_path, monkeypatch, length, done, options):
    job = ended_job(banks, tmp_path, length, "failed")
    monkeypatch.setattr(retry_command, "trained_rounds", lambda *_: done)
    words = shlex.split(retry_command.command_to_go_on(banks["bank-a"].file, job.view()))
    assert " ".join(words[3:]).replace(job.id[:8], "JOB").partition(" --member")[0] == options


def warnings_of(call, **arguments):
    lines = []
    result = call(tell=lines.append, **arguments)
    return result, [line.partition("; ")[2] for line in lines if "will refuse" in line]


@pytest.mark.parametrize("way", ["like", "continues"])
def test_other_rounds_of_a_later_job_get_a_warning(banks, tmp_path, way):
    earlier = ended_job(banks, tmp_path, Length(4, "epochs"), "done")
    propose = banks["bank-a"].propose
    assert not warnings_of(propose, training={"rounds": 8}, **{way: earlier})[1]
    assert not warnings_of(propose, training={"rounds": 13}, parameters={"epochs": 13}, **{way: earlier})[1]
    job, warnings = warnings_of(propose, training={"rounds": 13}, **{way: earlier})
    assert warnings == ["change its length, or propose the job with --rounds 12"]
    if way == "continues":
        banks.carry()
        (warning,) = warnings_of(banks["bank-b"].job(job.id).approve)[1]
        assert warning.endswith("ask bank-a to propose the job with --rounds 12")


def test_a_policy_does_not_tell_the_proposer_which_rounds_fit(banks, tmp_path):
    earlier = ended_job(banks, tmp_path, Length(137, "steps"), "done")
    job, _ = warnings_of(banks["bank-a"].propose, continues=earlier, training={"rounds": 138})
    banks.carry()
    file = banks["bank-b"].file
    own = with_own_part(file, open_job(file, file.find(job.id)), "loans", {})
    for is_by_policy in (False, True):
        warnings = check_for_approval(file, own, is_by_policy=is_by_policy).warnings
        assert any("137" in each for each in warnings) != is_by_policy


def test_a_script_that_stops_at_join_leaves_what_is_known_of_its_loop(tmp_path):
    (run := tmp_path / "run").mkdir()
    write_note(tmp_path, Length(137, "steps"))
    write_note(run, Length(137, "unknown"))
    assert length_in(tmp_path) == Length(137, "steps")
    for note in (Length(5, "rounds"), Length(5, "unknown")):
        write_note(run, note)
    assert length_in(tmp_path) == Length(5, "rounds")


def test_a_script_with_dp_sgd_is_advised_a_round_for_each_step():
    notes = []
    session = Mock(store_note=notes.append, **{"plan.has_trainer": False, "training.rounds": 40})
    with pytest.raises(InvalidConfig, match="with DP-SGD"):
        Steps(session, Mock(), 25)
    assert notes[-1].rounds_near(40) == 25


def test_a_trials_length_stays_with_the_proposer(banks, tmp_path):
    trial = trial_in(tmp_path, training={"rounds": 10})
    write_note(trial, Length(7919, "steps"))
    job, warnings = warnings_of(banks["bank-a"].propose, like=trial, training={"rounds": 8000})
    assert warnings == ["change its length, or propose the job with --rounds 7000"]
    folder = JobFolder.of(banks["bank-a"].file.home, job.id)
    assert read_note(folder.path, Length).steps == 7919
    assert not any(b": 7919" in file.read_bytes() for file in folder.files.iterdir())
