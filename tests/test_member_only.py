"""A member's program works in a copy of the package without the simulators and the demos."""

import os
import shutil
import site
import subprocess
import sys
from pathlib import Path

import pytest

import p2pfl
from p2pfl.core.extras import OPTIONAL_PACKAGES
from tests.released.answers import unpack

ROOT = Path(__file__).parents[1]
IMPORT_ALL = """
import importlib, pkgutil, p2pfl
for module in pkgutil.walk_packages(p2pfl.__path__, "p2pfl."):
    if not module.name.endswith("__main__"):
        importlib.import_module(module.name)
print(p2pfl.__file__)
"""
STUDY = """
from p2pfl.studies import Describe, rehearse
print(rehearse(Describe(), [f"bank-{name}/loans.csv" for name in "abc"]).members)
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """The stored consortium of a release, with the copy of the package in it."""
    work = tmp_path_factory.mktemp("member-only")
    unpack(ROOT / "tests/released/e08661f", work)
    folder = work / "consortium"
    shutil.copytree(Path(p2pfl.__file__).parent, folder / "p2pfl")
    for package in OPTIONAL_PACKAGES:
        shutil.rmtree(folder.joinpath(*package.split(".")))
    return folder


def python(folder, *arguments):
    # With `-S`, Python runs no hook of an editable installation, which would find the missing packages in the checkout.
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(folder), *site.getsitepackages()])}
    command = [sys.executable, "-S", *arguments]
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)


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
def test_what_is_left_out_is_not_offered_or_says_so(folder):
    offered = output(folder, "-m", "p2pfl.cli", "--help")
    assert "serve" in offered
    assert "p2pfl demo" not in offered
    assert "sweep" not in offered
    ended = python(folder, "-m", "p2pfl.cli", "charter", "from", "digits", "new")
    assert (ended.returncode, ended.stderr.count("\n")) == (2, 1)
    assert "this installation leaves out" in ended.stderr


def test_the_image_can_leave_out_the_same_packages():
    folders = " ".join(package.replace(".", "/") for package in OPTIONAL_PACKAGES)
    assert f"rm -r {folders};" in (ROOT / "packaging/Containerfile").read_text()
