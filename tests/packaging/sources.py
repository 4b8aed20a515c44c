"""Copies the source, and reads the files for containers."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
CONTAINER = ROOT / "packaging/Containerfile"
LEAVING = 20.0
"""Seconds for goodbyes and the model, beside `stop_seconds`."""


def run(*command: str | Path, folder: Path) -> str:
    """Run a command that must succeed, without what points to the source; return what it prints."""
    environment = {key: value for key, value in os.environ.items() if key != "PYTHONPATH"} | {"COLUMNS": "300"}
    ended = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return ended.stdout


def copy_source(source: Path) -> None:
    """Copy the files that git tracks, as they are now, into a new folder."""
    if shutil.which("git") is None or not (ROOT / ".git").exists():
        pytest.skip("this needs git, and a copy of the source made by it")
    for name in run("git", "ls-files", "-z", folder=ROOT).split("\0"):
        if (ROOT / name).is_file():
            (source / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, source / name)


def instructions() -> list[list[tuple[str, str]]]:
    """Return the stages, each with its instructions."""
    lines = re.sub(r"^#.*\n", "", CONTAINER.read_text(), flags=re.MULTILINE).replace("\\\n", "").splitlines()
    stages: list[list[tuple[str, str]]] = []
    for line in filter(None, lines):
        name, _, rest = line.partition(" ")
        if name == "FROM":
            stages.append([])
        stages[-1].append((name, rest.strip()))
    return stages
