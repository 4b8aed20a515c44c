"""The adapter with the real package `flwr`, in an environment of its own, because its pins differ from ours."""

import site
import subprocess
import sys

import pytest

from tests.models.members import EXAMPLES

PROGRAM = """
import pathlib, site, sys
for folder in sys.argv[2:]:
    site.addsitedir(folder)
import flwr.client, p2pfl
from p2pfl.learning.task import load_task

source = sys.argv[1] + ":Digits"
assert isinstance(load_task(source, pathlib.Path()).task.client({}), flwr.client.Client)
scenario = p2pfl.Scenario(
    peers=3, seeds=(0,), engine="simnet", data={"task": source}, training={"rounds": 2},
    averaging={"topology": "groups", "masks": "on"},
)
assert p2pfl.simulate(scenario).evaluated.accuracy.iloc[-1] > 0.8
"""


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_a_client_of_the_real_package_trains_among_masked_peers(tmp_path):
    subprocess.run([sys.executable, "-m", "venv", tmp_path], check=True)
    python = tmp_path / "bin" / "python"
    subprocess.run([python, "-m", "pip", "install", "--quiet", "--no-compile", "flwr"], check=True)
    ours = [str(EXAMPLES.parent), *site.getsitepackages()]
    subprocess.run([python, "-c", PROGRAM, EXAMPLES / "loops" / "with_flower.py", *ours], check=True)
