"""A script in a survey. The other members, and the job's process, are played when the script begins to wait."""

import io
import sys
from functools import partial

import numpy as np
import pandas as pd
import pytest
from sklearn.compose import make_column_transformer
from sklearn.preprocessing import OneHotEncoder, StandardScaler

import p2pfl
from p2pfl.core.errors import InvalidConfig
from p2pfl.node.consortium.client import JobHandle
from p2pfl.node.jobs.survey.files import own_values
from p2pfl.node.jobs.survey.run import own_table
from p2pfl.script.links import opening
from p2pfl.script.links.remote import server
from tests.node.consortium.surveys import SURVEY, finish, in_force, total_of
from tests.script.pipes import Pipes

FRAME = pd.DataFrame({"ward": ["a"] * 6 + ["b"] * 5 + ["rare"], "town": ["x"] * 12, "age": np.arange(12.0)})


class Terminal(io.StringIO):
    def isatty(self):
        return True


@pytest.fixture
def survey(banks, monkeypatch):
    job = in_force(banks, banks["bank-a"].propose(SURVEY | {"lists": ["ward"]}))

    def wait(handle, tell):
        if handle.state.is_open:
            own = job.in_force()
            table = own_table(own, own_values(own.folder), banks["bank-a"].signer)
            finish(banks, job, table + total_of(banks, job, {"bank-b": ["c"], "bank-c": ["a"]}))
        return handle

    monkeypatch.setattr(JobHandle, "wait", wait)
    monkeypatch.setenv("P2PFL_FOLDER", str(banks.folders["bank-a"]))
    monkeypatch.setenv("P2PFL_JOB", job.id)
    return job


def script(frame=FRAME):
    encoder = OneHotEncoder(handle_unknown="ignore")
    inputs = p2pfl.fit(make_column_transformer((encoder, ["ward", "town"]), (StandardScaler(), ["age"])), frame)
    assert p2pfl.secure_sum({"rows": len(frame)}) == {"rows": len(frame)}
    p2pfl.join(model={"weight": np.zeros(inputs.transform(frame).shape[1], np.float32)})


def verify_ends_with_zero():
    with pytest.raises(SystemExit) as ended:
        script()
    assert ended.value.code == 0


def test_it_shows_and_sends_only_frequent_values_of_the_lists_that_are_asked_for(survey, monkeypatch, capsys):
    monkeypatch.setattr(sys, "stdin", Terminal("y\n"))
    verify_ends_with_zero()
    printed = capsys.readouterr().err
    assert "not from whom:\n  \"ward\": 2 values: 'a', 'b'\nSend them?" in printed
    assert f"values.json --job {survey.id[:8]}\n" in printed
    assert own_values(survey.finished().folder) == {"ward": ["a", "b"]}
    assert survey.result() == {"ward": ["a", "b", "c"]}


@pytest.mark.parametrize("stdin", [Terminal("n\n"), Terminal(""), io.StringIO("y\n"), None])
def test_without_a_yes_nothing_is_sent(survey, monkeypatch, stdin):
    monkeypatch.setattr(sys, "stdin", stdin)
    with pytest.raises(InvalidConfig, match=r"nothing was sent, since no terminal .* --yes"):
        script()
    assert own_values(survey.in_force().folder) is None


def test_a_new_start_ends_well_with_the_same_values_and_refuses_others(survey, monkeypatch):
    monkeypatch.setenv("P2PFL_YES", "1")
    verify_ends_with_zero()
    verify_ends_with_zero()
    with pytest.raises(InvalidConfig, match="'ward' are not those that this member has given"):
        script(FRAME.drop(index=10))
    assert survey.result() == {"ward": ["a", "b", "c"]}


def test_a_script_without_the_list_sends_nothing(survey, monkeypatch):
    monkeypatch.setenv("P2PFL_YES", "1")
    with pytest.raises(InvalidConfig, match="asks for the list 'ward'"):
        p2pfl.join(model={"weight": np.zeros(1, np.float32)})
    assert own_values(survey.in_force().folder) is None


def test_a_dataset_that_names_its_persons_counts_those(survey, banks, monkeypatch):
    monkeypatch.setenv("P2PFL_YES", "1")
    banks.add_dataset("bank-a", "loans", "loans.csv", person="town")
    frame = FRAME.assign(town=["x"] * 6 + list("abcdef"))
    p2pfl.fit(make_column_transformer((OneHotEncoder(handle_unknown="ignore"), ["ward"])), frame)
    with pytest.raises(SystemExit):
        p2pfl.join(model={"weight": np.zeros(1, np.float32)})
    assert own_values(survey.finished().folder) == {"ward": ["b"]}


def test_a_script_on_another_machine_takes_part(survey, banks, monkeypatch):
    monkeypatch.setenv("P2PFL_YES", "1")
    monkeypatch.setenv("P2PFL_VIA", "pipes")
    monkeypatch.setattr(
        opening, "run_command", Pipes(partial(server.open_job, banks.folders["bank-a"], survey.id)).dial
    )
    verify_ends_with_zero()
    assert survey.result() == {"ward": ["a", "b", "c"]}
