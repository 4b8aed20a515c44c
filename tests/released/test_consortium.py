"""From 0.2.0 on: stored consortia, commands and names still work. A peer of 0.2.0 works together with today's."""

import csv
import importlib
import inspect
import json
import re
import subprocess
import sys
from functools import cache
from operator import attrgetter
from pathlib import Path

import pytest
import typer

from p2pfl import Consortium
from p2pfl.cli import app
from p2pfl.core.errors import InvalidConfig
from tests.docs.python_reference import NOT_IMPORTED, STABLE
from tests.living import Living, make_consortium
from tests.released.answers import output, unpack
from tests.released.checkouts import checkout, python
from tests.released.stored_consortium import answers_with_peers, answers_without_peers
from tests.vertical.customers import write_tables

COMMIT = "e08661f"
RELEASED = sorted(path.parent for path in Path(__file__).parent.glob("*/python.json"))
BANKS = ("bank-a", "bank-b", "bank-c")
OLD = "bank-c"
"""The member that has not upgraded."""


each_release = pytest.mark.parametrize("released", RELEASED, ids=lambda released: released.name)


@each_release
def test_the_stable_names_are_still_listed_and_have_their_parameters(released):
    for entry, parameters in json.loads((released / "python.json").read_text()).items():
        module, name = entry.split(":")
        assert name in STABLE[module]
        if name not in NOT_IMPORTED:
            verify_name(module, name, parameters)


@pytest.mark.long_except("51199546")
@each_release
def test_the_names_that_import_other_libraries_have_their_parameters(released):
    for entry, parameters in json.loads((released / "python.json").read_text()).items():
        module, name = entry.split(":")
        if name in NOT_IMPORTED:
            verify_name(module, name, parameters)


def verify_name(module, name, parameters):
    named = attrgetter(name)(importlib.import_module(module))
    if parameters:
        today = inspect.signature(named).parameters
        takes_any = any(each.kind == each.VAR_KEYWORD for each in today.values())
        assert takes_any or set(parameters) <= today.keys(), f"{module}:{name}"


@each_release
def test_all_commands_and_options_are_still_offered(released):
    for name, options in json.loads((released / "commands.json").read_text()).items():
        command = all_commands()
        for word in name.split():
            command = command.commands[word]
        assert set(options) <= {option for each in command.params for option in (*each.opts, *each.secondary_opts)}, (
            name
        )


@cache
def all_commands():
    return typer.main.get_command(app)


@each_release
def test_the_stored_jobs_open_and_predict_without_peers(released, tmp_path, monkeypatch):
    unpack(released, tmp_path)
    monkeypatch.chdir(tmp_path / "consortium")
    answers = json.loads((released / "answers.json").read_text())
    jobs = dict(line.split() for line in Path("jobs.txt").read_text().splitlines())
    bank = Consortium("bank-a")
    for name in jobs.keys() - {"half"}:
        assert str(bank.job(jobs[name]).state) == answers[f"state of {name}"]
    for name in ("regression", "trees", "scorecard", "training"):
        rows = csv.DictReader(output("predict", "bank-a", "new.csv", "--job", jobs[name]).splitlines())
        assert [float(row["p(yes)"]) for row in rows][:5] == pytest.approx(answers[name], rel=1e-4, abs=1e-6)
    for file in ("ledger.txt", "model.safetensors.passport"):
        assert json.loads(output("verify", file, "--json"))["verified"]


def approximately(answer):
    if isinstance(answer, list):
        return [approximately(each) for each in answer]
    return pytest.approx(answer, rel=1e-4, abs=1e-6) if isinstance(answer, float) else answer


@pytest.mark.long_except("51199546")
@pytest.mark.alone
@pytest.mark.timeout(600)
@each_release
def test_the_stored_consortium_gives_the_same_answers_and_goes_on(released, tmp_path, monkeypatch):
    unpack(released, tmp_path)
    monkeypatch.chdir(tmp_path / "consortium")
    recorded = json.loads((released / "answers.json").read_text())
    answers = answers_without_peers(recorded)
    for run in Path().glob("runs/hospital*"):
        output("report", str(run))
    answers |= answers_with_peers()
    assert answers == {question: approximately(answer) for question, answer in recorded.items()}


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    return checkout(COMMIT, tmp_path_factory.mktemp("release"))


@pytest.fixture(scope="module")
def mixed(release, tmp_path_factory):
    """Three standing peers, of which one runs the release."""
    with Living(make_consortium(tmp_path_factory.mktemp("mixed"), BANKS), {OLD: release}) as living:
        yield living.start()


def run_job(mixed, release, proposer, keys):
    """Let each member propose or approve with its own release; return the finished job as bank-a sees it."""
    opened = f"import p2pfl; bank = p2pfl.Consortium({str(mixed.folders[OLD])!r})"
    if proposer == OLD:
        job_id = python(release, "-c", f"{opened}; print(bank.propose({keys!r}).id)").strip()
        job = mixed["bank-a"].job(job_id, patience=60)
        mixed.approve(job, "bank-a", "bank-b")
    else:
        job = mixed[proposer].propose(keys)
        mixed.approve(job, "bank-b")
        python(release, "-c", f"{opened}; bank.job({job.id!r}, patience=60).approve()")
    mixed.finish(job)
    assert (job.state, job.members) == ("done", BANKS)
    assert len({mixed[name].job(job.id).view().result for name in BANKS}) == 1
    return job


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("proposer", [OLD, "bank-a"])
def test_a_peer_of_the_release_trains_with_today_s(mixed, release, proposer):
    keys = {"target": "default", "training": {"rounds": 12}}
    if proposer != OLD:
        keys["task"] = "tabular@2"  # as the manual advises until all have upgraded
    job = run_job(mixed, release, proposer, keys)
    folder = mixed.folders["bank-a"]
    quality = python(None, "-m", "p2pfl", "evaluate", folder, "--job", job.id)
    assert float(re.search(r"AUC ([\d.]+)", quality)[1]) > 0.8


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("proposer", [OLD, "bank-a"])
def test_a_peer_of_the_release_runs_a_study_with_today_s(mixed, release, proposer):
    job = run_job(mixed, release, proposer, {"kind": "regression", "formula": "debt ~ age + income + region"})
    assert len(job.result().to_pandas("coefficients")) == 4


@pytest.mark.long
@pytest.mark.timeout(900)
def test_a_partner_of_the_release_goes_on_scoring_also_after_a_restart(release, tmp_path):
    tables = write_tables(tmp_path, 400)
    with Living(make_consortium(tmp_path, ("bank", "shop")), {"shop": release}) as members:
        for name in members.folders:
            members.add_dataset(name, "people", tables[name])
        members.start()
        terms = {"kind": "vertical", "action": "train", "target": "default"}
        job = members["bank"].propose(terms, dataset="people", options={"id": "customer"}, tell=str)
        opened = f"import p2pfl; shop = p2pfl.Consortium({str(members.folders['shop'])!r})"
        python(release, "-c", f"{opened}; shop.job({job.id!r}, patience=60).approve('people', id='card')")
        result = members.finish(job).result()
        applicant = {"customer": 1, "debt": 0.5}
        scores = [result.predict_one(applicant) for _ in range(4)]  # It ends its stream after each.
        assert scores == [(scores[0].value, "together", "")] * 4
        assert result.scorer.asker.knock() == {"shop": ""}
        members.kill("shop")
        assert "shop is absent" in result.predict_one(applicant).note
        members.start("shop")
        members.until(lambda: result.predict_one(applicant) == scores[0], "the shop answers again")


@pytest.mark.long
@pytest.mark.timeout(900)
def test_neither_release_grows_trees_with_the_other(mixed, release):
    keys = {"kind": "trees", "target": "default", "trees": 2}
    opened = f"import p2pfl; bank = p2pfl.Consortium({str(mixed.folders[OLD])!r})"

    on_shares = mixed["bank-a"].propose(keys)
    approval = f"{opened}; bank.job({on_shares.id!r}, patience=60).approve()"
    ended = subprocess.run([sys.executable, "-c", approval], env=release, capture_output=True, text=True, check=False)
    assert re.search(r"InvalidConfig: .*(engine|needs_p2pfl_0_3)", ended.stderr), ended.stderr
    on_shares.withdraw()

    job_id = python(release, "-c", f"{opened}; print(bank.propose({keys!r}).id)").strip()
    in_the_open = mixed["bank-a"].job(job_id, patience=60)
    with pytest.raises(InvalidConfig, match=rf"{OLD} proposed these trees with p2pfl 0\.2.*must upgrade"):
        mixed.approve(in_the_open, "bank-a")
    in_the_open.refuse("upgrade first")


@pytest.mark.long
@pytest.mark.timeout(900)
def test_neither_release_grows_vertical_trees_with_the_other(release, tmp_path):
    table = write_tables(tmp_path, 400)["bank"]
    terms = {"kind": "vertical", "action": "train", "target": "default", "model": "trees"}
    with Living(make_consortium(tmp_path, ("new", "old")), {"old": release}) as members:
        for name in members.folders:
            members.add_dataset(name, "people", table)
        members.start()
        opened = f"import p2pfl; old = p2pfl.Consortium({str(members.folders['old'])!r})"

        told = []
        job = members["new"].propose(terms, dataset="people", options={"id": "customer"}, tell=told.append)
        assert "old may run p2pfl 0.2, and must upgrade before it can approve trees" in told
        approval = f"{opened}; old.job({job.id!r}, patience=60).approve('people', id='customer', consent='trees')"
        command = [sys.executable, "-c", approval]
        ended = subprocess.run(command, env=release, capture_output=True, text=True, check=False)
        assert re.search(r"InvalidConfig: .*needs_p2pfl_0_3", ended.stderr), ended.stderr

        proposal = f"old.propose({terms!r}, dataset='people', options={{'id': 'customer'}}, tell=str)"
        job = members["new"].job(python(release, "-c", f"{opened}; print({proposal}.id)").strip(), patience=60)
        with pytest.raises(InvalidConfig, match=r"old proposed these trees with p2pfl 0\.2.*must upgrade"):
            members.approve(job, "new", dataset="people", id="customer", consent="trees")
