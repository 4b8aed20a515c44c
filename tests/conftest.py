"""What holds for every test."""

import atexit
import gc
import os
import shutil
import signal
import sys
import zlib
from functools import cache

import pytest
import typer.main
from hypothesis import HealthCheck, settings

from p2pfl.core.imports import without_collection
from p2pfl.node import libp2p  # noqa: F401 - Tests that import the library libp2p need its stand-ins first.
from tests.budget import Budget

OFFLINE = "--disable-gpu --disable-quic --disable-background-networking --disable-component-update --disable-sync"

# Read when numpy and torch are loaded: many threads on few cores make small arithmetic slow.
os.environ.setdefault("OMP_NUM_THREADS", "1")
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")

# A shell without job control starts what it puts in the background with Ctrl-C ignored, and nohup ignores the hangup;
# processes inherit that, and what they do at these signals is tested.
for _number, _usual in ((signal.SIGINT, signal.default_int_handler), (signal.SIGHUP, signal.SIG_DFL)):
    if signal.getsignal(_number) is signal.SIG_IGN:
        signal.signal(_number, _usual)

# Each run draws the same examples, and none fails for the machine's speed. `--hypothesis-seed N` draws others.
settings.register_profile(
    "seeded", derandomize=True, database=None, deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("seeded")

# typer builds all commands anew for each call, which takes longer than most commands.
typer.main.get_command = cache(typer.main.get_command)

# Only a loss of power shows a missing fsync, and the tests of that bring their own. A bad descriptor still fails.
os.fsync = os.fstat

# Simulated networks make millions of small objects; by default the collector runs after every 700.
gc.set_threshold(20_000)


def pytest_configure(config):
    config.pluginmanager.register(Budget())


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Keep the garbage collector from walking all modules and tests again and again. They live to the end."""
    with without_collection():
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol():
    """Freeze a library that a test has imported. Each later `join` would else search it for the script's optimizers."""
    modules = len(sys.modules)
    try:
        return (yield)
    finally:
        if len(sys.modules) > modules + 50:
            gc.freeze()


def pytest_runtest_teardown():
    """Drop the checks that wait for the end of a script's process."""
    if module := sys.modules.get("p2pfl.script.mistakes.end_check"):
        while module._due:
            module._due.popitem()[1].stop()
        module.absent_labels.clear()


def pytest_unconfigure():
    """Keep a test's script from setting the exit code of pytest."""
    if module := sys.modules.get("p2pfl.script.stops"):
        atexit.unregister(module._fail)


def _seed_torch(name):
    if torch := sys.modules.get("torch"):
        torch.default_generator.manual_seed(zlib.crc32(name.encode()))


@pytest.fixture(scope="module", autouse=True)
def _seed_for_module(request):
    _seed_torch(request.node.nodeid)


@pytest.fixture(autouse=True)
def _seed_for_test(request):
    """Give a test's models the same initial weights in each run, whichever test its worker has run before."""
    _seed_torch(request.node.nodeid)


@pytest.fixture(autouse=True)
def _allowed_kinds(request):
    if kinds := [kind for mark in request.node.iter_markers("allow") for kind in mark.args]:
        os.environ["P2PFL_ALLOW"] = ",".join(kinds)
    yield
    os.environ.pop("P2PFL_ALLOW", None)


@pytest.fixture
def p2pfl(capsys, monkeypatch, tmp_path):
    """Return a `Commands` that runs in an empty folder."""
    from tests.commands.running import Commands  # Not before the numbers of threads are set.

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "100")
    return Commands(capsys)


@pytest.fixture
def browser():
    if (chromium := shutil.which("chromium")) is None:
        pytest.skip("needs chromium on the PATH; .ci/run installs it")
    from playwright.sync_api import sync_playwright

    from tests.living import PATIENCE

    with sync_playwright() as playwright:
        page = playwright.chromium.launch(executable_path=chromium, args=OFFLINE.split()).new_page()
        page.set_default_timeout(1000 * PATIENCE)
        yield page
