"""Jobs that carry their script, among members without peers. Nothing is started: `started` has the commands."""

import hashlib
import io
import os
import re
import sys
import zipfile
from pathlib import Path
from unittest.mock import Mock

import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.script_pack import SCRIPT_FILE, Package, ScriptPack
from p2pfl.core.verdict import Judgment, Verdict
from p2pfl.node.consortium.client import Consortium
from p2pfl.node.consortium.followed_commands import following
from p2pfl.node.consortium.peer_state import PeerState
from p2pfl.node.disk.inputs_file import write_trial_lists
from p2pfl.node.disk.trial_script import Origin, store_script
from p2pfl.node.monitoring.advice import script_step
from p2pfl.script.launch import follow, job_run
from p2pfl.script.runner import JOB_SCRIPT, command_for
from p2pfl.web import mere_proposer
from p2pfl.web.outcomes import of_training
from p2pfl.web.visit import NotAllowed
from tests.core.packs import packed
from tests.node.consortium.sharing import finish, trial_in
from tests.web.browser import Browser

FILES = {"train.py": b"import net\nrate = 0.1\nnet.fit(rate)\n", "net.py": b"fit = print\n"}
CORRECTED = FILES | {"train.py": FILES["train.py"].replace(b"0.1", b"0.2")}


@pytest.fixture(autouse=True)
def _without_metadata(monkeypatch):
    monkeypatch.setattr("importlib.metadata.packages_distributions", dict)  # It takes over a second.


@pytest.fixture
def trial(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return with_code(trial_in(tmp_path), FILES)


@pytest.fixture
def started(monkeypatch):
    monkeypatch.setattr(os, "execve", execve := Mock())
    return execve


def with_code(trial, files, **values):
    """Give a trial a pack like those of 0.12.0, which run in the job's folder. `test_sent_files.py` has the others."""
    pack = ScriptPack("train.py", files, arguments=("--key", "secret"), **values)
    store_script(trial, pack, Origin(folder=str(trial.parent)))
    return trial


def propose(banks, proposer="bank-a", **arguments):
    """Return the job as bank-b has it."""
    job = banks[proposer].propose(tell=print, **arguments)
    banks.carry()
    return banks["bank-b"].job(job.id)


def test_a_script_is_never_sent_unasked(banks, trial):
    job = propose(banks, like=trial)
    assert job.code() is None
    assert SCRIPT_FILE not in job.terms().proposal.files
    assert "script" not in job.terms().charter.terms()


def test_the_proposer_confirms_the_files_and_chooses_to_send_its_arguments(banks, trial, p2pfl, monkeypatch):
    Path("conf").mkdir()
    Path("conf/a.yaml").write_text("depth: 3\n")
    command = ("propose", banks.folders["bank-a"], "--like", trial, "--send-script", "--with", "conf/a.yaml")
    monkeypatch.setattr(sys, "stdin", io.StringIO("n\n"))
    assert "nothing was signed" in p2pfl(*command, code=2)
    assert not banks["bank-a"].jobs()
    assert "- conf/a.yaml (9 B)" in p2pfl(*command, "--yes")
    [job] = banks["bank-a"].jobs()
    assert job.code().script.files == FILES | {"conf/a.yaml": b"depth: 3\n"}
    assert b"secret" not in (job.terms().files / SCRIPT_FILE).read_bytes()
    assert propose(banks, like=trial, send_script=True, send_arguments=True).code().arguments == "--key secret"


def test_a_link_is_not_sent(banks, trial):
    Path("a.yaml").symlink_to(trial / "job.toml")
    with pytest.raises(InvalidConfig, match="no regular file"):
        propose(banks, like=trial, send_script=True, with_files=["a.yaml"])


def test_later_jobs_keep_replace_or_drop_the_script(banks, trial):
    first = finish(banks, propose(banks, like=trial, send_script=True))
    with_code(trial, CORRECTED)
    for earlier in ({"continues": first.id}, {"like": first.id}):
        assert propose(banks, **earlier).code().script.files == FILES
        assert propose(banks, **earlier, send_script=trial).approve(tell=print).code().script.files == CORRECTED
        assert propose(banks, **earlier, send_script=False).code() is None


def test_a_series_and_a_survey_carry_the_script(banks, trial):
    series = propose(banks, like=trial, send_script=True, parameters={"lr": [1, 2]}).series()
    assert [job.code().script.files for job in series] == [FILES, FILES]
    write_trial_lists(trial, {"classes": ["cat"]})
    survey = propose(banks, like=trial, survey=True, send_script=True).approve(tell=print)
    assert "runs with your rights" in survey.summary().code
    assert propose(banks, like=survey.id).code().script.files == FILES


def test_an_approver_sees_the_script_and_then_only_its_correction(banks, trial, p2pfl):
    folder = banks.folders["bank-b"]
    first = propose(banks, like=trial, send_script=True)
    assert f"train.py, net.py (SHA-256 {first.terms().charter.script.sha256})" in first.summary().code
    assert "    1 | fit = print" in p2pfl("code", folder, first.id)
    first.approve(tell=print)
    second = propose(banks, like=with_code(trial, CORRECTED), send_script=True)
    shown = [line for line in p2pfl("approve", folder, second.id, "--yes").splitlines() if " | " in line]
    assert shown == ["-    2 | rate = 0.1", "+    2 | rate = 0.2"]
    p2pfl("code", folder, second.id, "--out", "copy")
    assert {path.name: path.read_bytes() for path in Path("copy").iterdir()} == CORRECTED
    assert "is not empty" in p2pfl("code", folder, first.id, "--out", "copy", code=2)


def test_only_an_approved_script_of_the_same_proposer_counts_as_read(banks, trial):
    propose(banks, like=trial, send_script=True).approve(tell=print).refuse()
    propose(banks, "bank-c", like=trial, send_script=True).approve(tell=print)
    propose(banks, like=trial, send_script=True)
    assert propose(banks, like=trial, send_script=True).code().earlier is None


@pytest.mark.parametrize("words", [[], ["--alone"], [__file__, "--alone", "--", "{job.code}/net.py"]])
def test_nothing_is_written_or_run_before_the_approval(banks, trial, p2pfl, started, words):
    job = propose(banks, like=trial, send_script=True)
    error = p2pfl("run", "--config", banks.folders["bank-b"], "--job", job.id, *words, code=2)
    assert "only with this member's approval" in error
    assert not started.called
    assert not (job.terms().folder / "code").exists()


def test_the_approved_script_gets_only_the_members_arguments(banks, trial, p2pfl, started):
    job = propose(banks, like=trial, send_script=True, send_arguments=True).approve(tell=print)
    p2pfl("run", "--config", banks.folders["bank-b"], "--", "net.py", "{job.code}/net.py")
    code = job.terms().folder / "code"
    assert started.call_args.args[1] == command_for(code / "train.py", ["net.py", f"{code}/net.py"])
    assert (code / "train.py").read_bytes() == FILES["train.py"]


def test_the_output_variable_that_a_trial_advises_is_set_at_a_member(banks, trial, p2pfl, started, monkeypatch):
    job = propose(banks, like=trial, send_script=True).approve(tell=print)
    p2pfl("run", "--config", banks.folders["bank-b"])
    assert started.call_args.args[2]["P2PFL_OUTPUT"] == str(Path.cwd())
    monkeypatch.setattr(job_run, "call", call := Mock(return_value=1))
    job_run.run_job(banks.folders["bank-b"], job, JOB_SCRIPT, [], print)
    assert call.call_args.args[1]["P2PFL_OUTPUT"] == str(job_run.output_path(job))


def test_each_hint_to_start_a_carried_script_asks_for_the_members_arguments(banks, trial, p2pfl):
    job, folder = propose(banks, like=trial, send_script=True), banks.folders["bank-b"]
    step = script_step(str(folder), job.id[:8])
    assert step.endswith(f"--job {job.id[:8]} -- YOUR-ARGUMENTS")
    assert step in p2pfl("approve", folder, job.id, "--yes")


def test_a_changed_pack_stops_the_first_start(banks, trial, p2pfl, started):
    path = propose(banks, like=trial, send_script=True).approve(tell=print).terms().files / SCRIPT_FILE
    path.write_bytes(path.read_bytes().replace(b"print", b"Print"))
    assert "is not the script that was proposed" in p2pfl("run", "--config", banks.folders["bank-b"], code=2)
    assert not started.called


@pytest.mark.parametrize("name", ["code/net.py", "code/numpy.py", "code/net/__init__.py"])
def test_a_changed_or_added_file_stops_the_start(banks, trial, p2pfl, started, name):
    job = propose(banks, like=trial, send_script=True).approve(tell=print)
    p2pfl("run", "--config", banks.folders["bank-b"])
    path = job.terms().folder / name
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(path.read_bytes().replace(b"print", b"Print") if path.exists() else b"")
    assert " is not " in p2pfl("run", "--config", banks.folders["bank-b"], code=2)
    assert started.call_count == 1


def test_a_start_keeps_the_scripts_own_files_but_no_bytecode(banks, trial, p2pfl, started):
    code = propose(banks, like=trial, send_script=True).approve(tell=print).terms().folder / "code"
    p2pfl("run", "--config", banks.folders["bank-b"])
    (code / "__pycache__").mkdir()
    (code / "log.txt").touch()
    p2pfl("run", "--config", banks.folders["bank-b"])
    assert {path.name for path in code.iterdir()} == {*FILES, "log.txt"}
    assert started.call_count == 2


def test_the_ledger_names_the_script_whatever_the_stored_terms_say(banks, trial):
    job = propose(banks, like=trial, send_script=True).approve(tell=print)
    files, sha256, other = job.terms().files, job.terms().charter.script.sha256, packed({})
    (files / SCRIPT_FILE).write_bytes(other)
    terms = (files / "terms.json").read_text()
    (files / "terms.json").write_text(terms.replace(sha256, hashlib.sha256(other).hexdigest()))
    with pytest.raises(InvalidConfig, match="not the one that its settings name"):
        job.code()


def test_a_hostile_pack_is_not_approved(banks, trial, monkeypatch):
    with monkeypatch.context() as dishonest:
        dishonest.setattr(ScriptPack, "content", lambda *_: packed({"../../../peer.toml": b""}))
        dishonest.setattr("p2pfl.core.script_pack._verify", lambda *_: None)
        job = propose(banks, like=trial, send_script=True)
    with pytest.raises(InvalidConfig, match="no plain name"):
        job.approve(tell=print)


def test_a_missing_package_is_one_error_with_the_proposers_version(banks, trial, p2pfl, started):
    packages = (Package(module="not_here", version="1.2"), Package(module="nor_this", is_optional=True))
    job = propose(banks, like=with_code(trial, FILES, packages=packages), send_script=True)
    assert "install them: not_here 1.2\n" in p2pfl("approve", banks.folders["bank-b"], job.id, "--yes")
    assert p2pfl("run", "--config", banks.folders["bank-b"], code=2).endswith("install them: not_here 1.2\n")
    assert not started.called


def test_a_follower_without_a_script_starts_each_jobs_own(banks, trial, p2pfl, monkeypatch):
    monkeypatch.setattr(Consortium, "peer", PeerState(is_serving=True))
    monkeypatch.setattr(job_run, "call", call := Mock(return_value=1))
    folder = banks.folders["bank-b"]
    with following(banks["bank-b"].file.home, "loans", follow.command_text(JOB_SCRIPT, ["mine.csv"])):
        follower = follow.Follower(folder, "loans", JOB_SCRIPT, ["mine.csv"], print)
    job, plain = propose(banks, like=trial, send_script=True), propose(banks, like=trial)
    for each in (job, plain):
        p2pfl("approve", folder, each.id, "--yes")
    banks["bank-c"].job(job.id).approve(tell=print)
    banks.carry()
    for name in ("bank-a", *job.invited):
        banks.step(name, job)
    follower.advance()
    assert call.call_args.args[0] == command_for(job.terms().folder / "code/train.py", ["mine.csv"])
    assert "carries no script" in plain.passed_over


@pytest.mark.parametrize(("language", "compared"), [("en", "Only these lines differ"), ("zh", "只有以下几行不同")])
def test_the_page_shows_the_script_as_text_and_then_its_correction(banks, trial, language, compared):
    hostile = {"a.html": "<script>\u202e".encode()}
    first = propose(banks, like=with_code(trial, FILES | hostile), send_script=True)
    page = Browser(banks.folders["bank-b"]).enter()
    shown = page.ask(f"{language}/jobs/{first.id}")
    assert "&lt;script&gt;⟨U+202E⟩" in shown.text
    page.ask(f"{language}/jobs/{first.id}", [*shown.fields(), ("do", "approve")])
    address = f"{language}/jobs/{propose(banks, like=with_code(trial, CORRECTED | hostile), send_script=True).id}"
    text = page.ask(address).text
    assert compared in text
    assert re.findall(r'<li value="\d+">(.*?)</li>', text) == ["<del>- rate = 0.1</del>", "<ins>+ rate = 0.2</ins>"]
    assert "fit = print" in page.ask(f"{address}?code=all").text
    archive = page.ask(f"{address}/script.zip").text.encode(errors="surrogateescape")
    assert zipfile.ZipFile(io.BytesIO(archive)).read("net.py") == FILES["net.py"]


def test_the_page_speaks_of_no_numbers_if_the_script_has_measured_none(banks, trial):
    job = finish(banks, propose(banks, like=trial))
    assert not any("these numbers" in note for note in of_training(job, job.finished()).notes)


def test_a_mere_proposer_cannot_propose_a_script(banks, trial, monkeypatch):
    monkeypatch.setattr(mere_proposer, "judgment_of", lambda _: Judgment(Verdict.TOTALS, ""))
    with pytest.raises(NotAllowed, match="carries a script"):
        banks["bank-a"].propose(like=trial, send_script=True, confirm=mere_proposer.verify_job)
