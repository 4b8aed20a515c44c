"""`make test-long` goes on after an interruption, and begins anew after a change."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

TESTS = """
import os, pathlib, pytest

@pytest.mark.parametrize("name", "abcd")
def test_it(name):
    with open("ran", "a") as file:
        file.write(name)
    assert not (name == "b" and os.path.exists("faults"))
    if name == "c" and os.path.exists("faults"):
        os._exit(9)
"""


@pytest.mark.long
@pytest.mark.parametrize("workers", ["0", "1"])
def test_only_what_has_passed_on_the_same_code_is_left_out(tmp_path, workers):
    def run():
        (tmp_path / "ran").write_text("")
        command = [sys.executable, "-m", "pytest", "-p", "tests.resume", "-n", workers, "--max-worker-restart=0"]
        environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1])}
        code = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, check=False).returncode
        return (tmp_path / "ran").read_text(), code == 0

    (tmp_path / "test_it.py").write_text(TESTS)
    for words in ("init", "add test_it.py", "-c user.name=t -c user.email=t@example.org commit -m t"):
        subprocess.run(["git", *words.split()], cwd=tmp_path, check=True, capture_output=True)  # noqa: S607
    (tmp_path / "faults").touch()
    assert run() == ("abc", False)
    (tmp_path / "faults").unlink()
    assert run() == ("bcd", True)
    assert run() == ("", True)
    (tmp_path / "test_it.py").write_text(TESTS + "\n")
    assert run() == ("abcd", True)
