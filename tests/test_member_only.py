"""A member's program works without the simulators and the demos, and its trainings also without the add-ons."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import p2pfl
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.extras import ADD_ON_PACKAGES, OPTIONAL_PACKAGES
from p2pfl.node.jobs.kind import Family, family_of, kind_named, kind_names
from tests.living import BANKS, Living, make_consortium
from tests.released.answers import unpack

ROOT = Path(__file__).parents[1]
IMPORT_ALL = """
import importlib, pkgutil, p2pfl
for module in pkgutil.walk_packages(p2pfl.__path__, "p2pfl."):
    if not module.name.endswith("__main__"):
        importlib.import_module(module.name)
print(p2pfl.__file__)
"""
# The hook of an editable installation would find the missing packages in the checkout.
SITECUSTOMIZE = """
import sys
sys.meta_path[:] = [finder for finder in sys.meta_path if not finder.__module__.startswith("__editable__")]
"""
STUDY = """
from p2pfl.studies import Describe, rehearse
print(rehearse(Describe(), [f"bank-{name}/loans.csv" for name in "abc"]).members)
"""


def stored_consortium(work, left_out):
    """Return the stored consortium of a release, with a copy of the package in it."""
    unpack(ROOT / "tests/released/e08661f", work)
    folder = work / "consortium"
    shutil.copytree(Path(p2pfl.__file__).parent, folder / "p2pfl")
    for package in left_out:
        shutil.rmtree(folder.joinpath(*package.split(".")))
    (folder / "sitecustomize.py").write_text(SITECUSTOMIZE)
    return folder


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return stored_consortium(tmp_path_factory.mktemp("member-only"), OPTIONAL_PACKAGES)


@pytest.fixture(scope="module")
def training_only(tmp_path_factory):
    return stored_consortium(tmp_path_factory.mktemp("training-only"), OPTIONAL_PACKAGES + ADD_ON_PACKAGES)


def environment_of(folder):
    return os.environ | {"PYTHONPATH": str(folder), "PYTHONSAFEPATH": "1"}


def python(folder, *arguments):
    command = [sys.executable, *arguments]
    return subprocess.run(command, cwd=folder, env=environment_of(folder), capture_output=True, text=True, check=False)


def output(folder, *arguments):
    ended = python(folder, *arguments)
    assert ended.returncode == 0, ended.stderr
    return ended.stdout


@pytest.mark.long
def test_every_module_that_is_left_can_be_imported(folder):
    assert Path(output(folder, "-c", IMPORT_ALL).strip()).is_relative_to(folder)


@pytest.mark.long
def test_a_member_uses_its_jobs_and_rehearses_a_study(folder):
    jobs = dict(line.split() for line in (folder / "jobs.txt").read_text().splitlines())
    assert "in force" in output(folder, "-m", "p2pfl.cli", "status", "bank-a")
    for command in (["evaluate", "bank-a"], ["export", "bank-a", "exported.safetensors"], ["report", "bank-a"]):
        assert output(folder, "-m", "p2pfl.cli", *command, "--job", jobs["training"])
    assert (folder / "exported.safetensors").is_file()
    assert "bank-c" in output(folder, "-c", STUDY)


@pytest.mark.long
@pytest.mark.timeout(900)
def test_a_trial_needs_neither_the_demos_nor_the_add_ons(training_only, tmp_path):
    output(training_only, "-m", "p2pfl", "run", ROOT / "examples/train.py", "--peers", "3", "--run", tmp_path / "trial")
    assert len(list(tmp_path.glob("trial/federated-*/output/digits.pt"))) == 3


@pytest.mark.long
def test_what_is_left_out_is_not_offered_or_says_so(folder):
    offered = output(folder, "-m", "p2pfl.cli", "--help-all")
    assert "serve" in offered
    assert "p2pfl demo" not in offered
    assert "sweep" not in offered
    ended = python(folder, "-m", "p2pfl.cli", "charter", "from", "digits", "new")
    assert (ended.returncode, ended.stderr.count("\n")) == (2, 1)
    assert "this installation leaves out" in ended.stderr


@pytest.mark.long
@pytest.mark.alone
@pytest.mark.timeout(900)
def test_members_without_the_add_ons_propose_train_evaluate_and_export(training_only, tmp_path):
    def run(*arguments):
        return output(training_only, "-m", "p2pfl", *arguments)

    folders = make_consortium(tmp_path, BANKS[:3])
    bank = folders["bank-a"]
    with Living(folders, dict.fromkeys(folders, environment_of(training_only))) as living:
        living.start()
        # A study from somebody with a complete installation must not disturb the peers.
        study = living["bank-b"].propose({"kind": "describe", "columns": ["age"]})
        run("propose", bank, "--target", "default", "--set", "training.rounds=3")
        (job,) = [each for each in living["bank-a"].jobs() if each.id != study.id]
        assert living.finish(living.approve(job)).state == "done"
        assert_left_out(training_only, "approve", bank, study.id, "--yes")
        run("refuse", bank, study.id)
    assert "AUC" in run("evaluate", bank, "--job", job.id)
    run("export", bank, tmp_path / "model.safetensors", "--job", job.id)
    assert (tmp_path / "model.safetensors").is_file()
    assert "personalized" in run("finetune", bank, "--job", job.id)
    assert "local-only" in run("evaluate", bank, "--job", job.id, "--finetuned")
    assert_left_out(training_only, "propose", bank, "--target", "default", "--contributions")


def assert_left_out(folder, *arguments):
    ended = python(folder, "-m", "p2pfl", *arguments)
    assert ended.returncode == 2, ended.stderr
    assert ended.stderr.splitlines()[-1].startswith("error: ")
    assert "this installation leaves out" in ended.stderr.splitlines()[-1]
    return ended.stderr


@pytest.mark.long
@pytest.mark.parametrize(
    "command",
    [
        "study describe bank-a",
        "vertical count bank-a",
        "page bank-a",
        "serve bank-a --page",
        "propose bank-a --set kind=describe --dataset loans",
        "predict model.json bank-a/loans.csv",
    ],
)
def test_what_needs_an_add_on_is_refused_in_one_line(training_only, command):
    assert assert_left_out(training_only, *command.split()).count("\n") == 1


@pytest.mark.long
def test_without_the_add_ons_their_commands_are_not_offered_and_the_ledger_opens(training_only):
    offered = output(training_only, "-m", "p2pfl", "--help")
    assert "  propose" in offered
    assert "  study" not in offered
    listed = output(training_only, "-m", "p2pfl", "jobs", "bank-a", "--json")
    assert all(line.split()[1] in listed for line in (training_only / "jobs.txt").read_text().splitlines())
    assert output(training_only, "-m", "p2pfl", "ledger", "bank-a", "--confirm", "--yes")


def test_the_registry_names_a_missing_add_on_and_still_knows_its_family(monkeypatch):
    def import_module(name):
        raise ModuleNotFoundError(name="p2pfl.studies")

    monkeypatch.setattr("p2pfl.node.jobs.kind.import_module", import_module)
    with pytest.raises(InvalidConfig, match=r"a study: this needs p2pfl\.studies"):
        kind_named("cox")
    assert family_of("cox") is Family.STUDY


def test_the_registry_and_each_kind_name_the_same_family():
    assert all(kind_named(name).family is family_of(name) for name in kind_names())
    assert family_of("of-a-later-release") is None


def test_the_image_can_leave_out_the_same_packages():
    folders = " ".join(package.replace(".", "/") for package in OPTIONAL_PACKAGES)
    assert f"rm -r {folders};" in (ROOT / "packaging/Containerfile").read_text()
