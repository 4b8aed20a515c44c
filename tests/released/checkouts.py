"""Takes a release's source from git's history, so that tests can run its peers beside today's."""

import os
import platform
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.specifiers import SpecifierSet

ROOT = Path(__file__).resolve().parents[2]


def checkout(commit, folder):
    """Unpack a commit into an empty folder, and return environment variables under which Python imports it.

    Skips the test if git or the commit is missing, or if that release does not support this Python.
    """
    git = shutil.which("git")
    archive = folder / "source.tar"
    command = [git, "archive", "--output", archive, commit, "p2pfl", "pyproject.toml"]
    if git is None or subprocess.run(command, cwd=ROOT, capture_output=True, check=False).returncode:
        pytest.skip(f"this needs git, and a clone that has the commit {commit}")
    shutil.unpack_archive(archive, folder, filter="data")
    # A peer reads its release from the metadata of its installation.
    project = tomllib.loads((folder / "pyproject.toml").read_text("utf-8"))["project"]
    if platform.python_version() not in SpecifierSet(project["requires-python"]):
        pytest.skip(f"release {project['version']} needs Python {project['requires-python']}")
    metadata = folder / f"{project['name'].replace('-', '_')}-{project['version']}.dist-info" / "METADATA"
    metadata.parent.mkdir()
    metadata.write_text(f"Name: {project['name']}\nVersion: {project['version']}\n")
    # Without a safe path, `python -m` would take the package in the working folder.
    environment = {**os.environ, "PYTHONPATH": str(folder), "PYTHONSAFEPATH": "1"}
    assert python(environment, "-c", "import p2pfl; print(p2pfl.__file__)").startswith(str(folder))
    return environment


def python(environment, *words):
    """Run Python under the variables of a checkout, or today's source for None. Return what it prints."""
    ended = subprocess.run([sys.executable, *words], env=environment, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return ended.stdout
