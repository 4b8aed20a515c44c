"""p2pfl works with the lowest versions that `pyproject.toml` allows. `constraints.txt` hides them from all other tests.

This downloads about 3 GB, most of it for the oldest PyTorch.
"""

import shutil
import sys

import pytest

from tests.packaging.sources import copy_source, run

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]

EXTRAS = ("gm", "notices", "onnx", "paillier", "sql", "stats")
"""The extras for trackers and other frameworks are left out: their users bring a version of their own."""
TEST_TOOLS = ("pytest", "pytest-timeout", "hypothesis", "onnxruntime", "openpyxl", "statsmodels", "lifelines")
TESTS = (
    "tests/test_cli.py",
    "tests/core",
    "tests/crypto/test_vectors.py",
    "tests/learning/dp_sgd/test_private_trainer.py",
    "tests/node/consortium/test_living.py",
    "tests/node/upkeep/test_chats.py",
    "tests/report/test_report.py",
    "tests/script/test_loss_buffers.py",
    "tests/script/test_own_statistics.py",
    "tests/tables",
    "tests/web/test_page.py",
)
"""Together they use each library."""
OVERRIDES = 'fastecdsa==4.0.0\ncoincurve; python_version < "3"\nminiupnpc; python_version < "3"\n'
"""What `tools/install.py` changes in libp2p's requirements."""
NEEDS_NEW_ARROW = "tests/tables/test_formats.py::test_no_type_of_arrow_stops_the_scoring"
"""The oldest Arrow cannot write this test's file."""


def test_the_lowest_versions_pass_tests_that_use_each_library(tmp_path, monkeypatch):
    source, environment, lowest = tmp_path / "source", tmp_path / "environment", tmp_path / "lowest.txt"
    copy_source(source)
    (tmp_path / "overrides.txt").write_text(OVERRIDES)
    monkeypatch.setenv("UV_OVERRIDE", str(tmp_path / "overrides.txt"))
    # With the system's certificates, as pip has them behind a company's proxy.
    uv = (sys.executable, "-m", "uv", "--quiet", "--system-certs")
    extras = [f"--extra={name}" for name in EXTRAS]
    run(*uv, "pip", "compile", "--resolution=lowest-direct", *extras, "pyproject.toml", "-o", lowest, folder=source)
    run(*uv, "venv", "--python", sys.executable, environment, folder=source)
    python = environment / "bin" / "python"
    try:
        run(*uv, "pip", "install", "--python", python, "-r", lowest, "--editable", ".", *TEST_TOOLS, folder=source)
        # Old libraries warn of what is deprecated in the newer ones beside them.
        options = ("-q", "-m", "not long", "--timeout=900", "-W", "ignore::DeprecationWarning")
        run(python, "-m", "pytest", *options, "--deselect", NEEDS_NEW_ARROW, *TESTS, folder=source)
    finally:
        shutil.rmtree(environment)  # pytest would keep three of these
