"""The verdicts of `make guards`."""

import subprocess
import sys

import pytest

from tests.guards import ROOT

TESTS = """
from contextlib import suppress
import pytest
from p2pfl.core.errors import Malformed
from p2pfl.crypto.masking.shares import PRIME, Share

def test_strong():
    with pytest.raises(Malformed):
        Share.from_bytes(Share(0, 1, bytes(32)).to_bytes(), "a")

def test_weak():
    with suppress(Malformed):
        Share.from_bytes(Share(1, PRIME, bytes(32)).to_bytes(), "a")
"""


@pytest.mark.long
def test_a_guard_survives_a_test_that_only_trips_it(tmp_path):
    (tests := tmp_path / "test_two.py").write_text(TESTS)
    command = [sys.executable, "-m", "tests.guards", "--source", "p2pfl/crypto/masking/shares.py", tests]
    said = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    survivors = [line.rpartition(": ")[2] for line in said.splitlines() if line.startswith("survived")]
    assert survivors == ["if value >= PRIME"]
    assert " 1 killed" in said
