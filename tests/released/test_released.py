"""The folders of release 0.1.0 still open, and built-in tasks compute what they did."""

import csv
import json
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.trace import PeerStarted, RoundEnded
from p2pfl.learning.loading.built_in import BUILT_IN
from p2pfl.learning.task import load_task
from p2pfl.node.disk.home import open_home
from p2pfl.node.disk.tracefile import TRACE_FILE, read_trace
from p2pfl.node.jobs.training.setup import Peer
from p2pfl.node.switch import switch_to_next_charter
from tests.released.answers import answer, exported, output, unpack
from tests.released.folders import BANKS, HERE, RELEASED, RELEASES, each_release, stopped  # noqa: F401
from tests.released.task_versions import SAMPLES, behavior

ANSWERS = [
    pytest.param(released, command, expected, id=f"{released.name}-{command}")
    for released in RELEASED
    for command, expected in json.loads((released / "answers.json").read_text("utf-8")).items()
]
WITHOUT_PROTECTION = HERE / "5d62572"
TRAINED_AGAIN = {"alone", "gain"}
"""What a report measures on models that it trains itself; another processor rounds differently on the way."""


@pytest.mark.parametrize(("released", "command", "expected"), ANSWERS)
def test_commands_answer_about_stored_folders_as_the_release_did(
    released: Path, command: str, expected: Any, tmp_path: Path
) -> None:
    unpack(released, tmp_path)
    check(answer(command, tmp_path), expected)


def check(found: Any, expected: Any, key: str = "", tolerance: float = 1e-9) -> None:
    """Check that all that is expected is in what was found, which may have more keys and figures."""
    match expected:
        case dict():
            assert expected.keys() <= found.keys(), key
            for name, value in expected.items():
                check(found[name], value, name, tolerance)
        case list() if key == "fractions":
            assert set(expected) <= set(found)
        case float():
            assert found == pytest.approx(expected, rel=1e-6, abs=0.01 if key in TRAINED_AGAIN else tolerance), key
        case _:
            assert found == expected, key


@pytest.fixture
def running(stopped: Path) -> Iterator[dict[str, subprocess.Popen[str]]]:  # noqa: F811
    with ExitStack() as ends:
        peers = {}
        for bank in BANKS:
            command = [sys.executable, "-m", "p2pfl.cli", "peer", "--quiet", "--config", str(stopped / bank)]
            peers[bank] = ends.enter_context(subprocess.Popen(command, stderr=subprocess.PIPE, text=True))
            ends.callback(peers[bank].kill)
        yield peers


def rounds_of(folder: Path) -> list[int]:
    events = [entry.event for entry in read_trace(folder / "run" / TRACE_FILE)]
    return [event.round for event in events if isinstance(event, RoundEnded)]


@pytest.mark.alone
@pytest.mark.timeout(300)
@pytest.mark.parametrize("released", [HERE / "1a3f03c"], ids=["1a3f03c"])
def test_members_that_the_release_stopped_go_on_where_they_were(
    released: Path,
    stopped: Path,  # noqa: F811
    running: dict[str, subprocess.Popen[str]],
) -> None:
    stopped_at = RELEASES[released.name].stopped_at
    # Two new rounds show it; the time limit ends the test if they never come.
    while any(len(rounds_of(stopped / bank)) < stopped_at + 2 for bank in BANKS):
        assert all(peer.poll() is None for peer in running.values()), "a peer ended before it was stopped"
        time.sleep(0.05)
    for peer in running.values():
        peer.send_signal(signal.SIGTERM)
    assert {bank: peer.communicate()[1] for bank, peer in running.items()} == dict.fromkeys(BANKS, "")
    for bank in BANKS:
        assert running[bank].returncode == 0
        events = [entry.event for entry in read_trace(stopped / bank / "run" / TRACE_FILE)]
        assert [event.resumed_at for event in events if isinstance(event, PeerStarted)] == [0, stopped_at]
        ended = [event for event in events if isinstance(event, RoundEnded)]
        assert [event.round for event in ended] == list(range(len(ended)))
        assert {(event.outcome, len(event.heard)) for event in ended[: stopped_at + 2]} == {("full", 2)}


def draft_and_sign_the_next_version(half: Path, *options: str) -> None:
    """Run the commands that the refusal of a low level of protection names."""
    output("charter", "next", str(half / "next"), "--config", str(half / "bank-a"), *options)
    draft = str(half / "next" / "charter.toml")
    for bank in BANKS:
        output("charter", "join", draft, "--config", str(half / bank))
    for bank in BANKS:
        output("charter", "sign", draft, "--config", str(half / bank))


def test_a_charter_without_protection_does_not_train_and_its_next_version_has_the_last_model(tmp_path: Path) -> None:
    unpack(WITHOUT_PROTECTION, tmp_path)
    folder = tmp_path / "half" / "bank-a"
    step = f"run p2pfl charter next NEW-FOLDER --config {folder}; every member then runs p2pfl charter join and"
    with pytest.raises(InvalidConfig, match=r"averaging\.protection is below 4") as refusal:
        Peer.prepare(open_home(folder))
    assert step in str(refusal.value)
    assert step in json.loads(output("status", str(folder), "--json"))["next"]
    output("export", str(folder), str(tmp_path / "last.safetensors"), "--unfinished")

    draft_and_sign_the_next_version(folder.parent)
    peer = Peer.prepare(switch_to_next_charter(open_home(folder)))
    assert peer.federation.charter.averaging.protection == 4
    first_model = folder.parent / "next" / "initial.safetensors"
    assert exported(first_model)["tensors"] == exported(tmp_path / "last.safetensors")["tensors"]


@pytest.mark.long
@pytest.mark.alone
@pytest.mark.timeout(300)
@pytest.mark.parametrize("released", [WITHOUT_PROTECTION], ids=["5d62572"])
def test_members_without_protection_finish_under_the_next_version(stopped: Path, request) -> None:  # noqa: F811
    draft_and_sign_the_next_version(stopped, "--rounds", "2")
    running = request.getfixturevalue("running")
    assert {bank: peer.communicate()[1] for bank, peer in running.items()} == dict.fromkeys(BANKS, "")
    runs = [open_home(stopped / bank).run_path for bank in BANKS]
    first, *others = (exported(run / "model.safetensors") for run in runs)
    assert [other["tensors"] for other in others] == [first["tensors"]] * 2
    ended = [entry.event for entry in read_trace(runs[0] / TRACE_FILE) if isinstance(entry.event, RoundEnded)]
    assert [(event.outcome, len(event.heard)) for event in ended[:2]] == [("full", 2)] * 2


@pytest.mark.parametrize(
    ("state", "expected"),
    [
        ("finished", [0.0334513, 0.0658122, 0.356933, 0.110641, 0.144826]),
        ("changed", [0.0173838, 0.0394458, 0.315173, 0.080727, 0.0917377]),
    ],
)
def test_stored_models_predict_as_the_release_did(state: str, expected: list[float], tmp_path: Path) -> None:
    unpack(HERE / "1a3f03c", tmp_path)
    printed = output("predict", str(tmp_path / state / "bank-a"), str(tmp_path / state / "bank-a.csv"))
    rows = list(csv.DictReader(printed.splitlines()))[:5]
    assert [row["label"] for row in rows] == ["no"] * 5
    assert [float(row["p(yes)"]) for row in rows] == pytest.approx(expected, abs=1e-5)


@each_release
def test_built_in_tasks_have_the_versions_that_charters_name(released: Path) -> None:
    for name, sha256 in json.loads((released / "tasks.json").read_text()).items():
        assert load_task(name, released, sha256).sha256 == sha256


@pytest.mark.parametrize(
    ("name", "version"),
    [
        pytest.param(name, version, id=f"{name}-{version[:8]}")
        for name in BUILT_IN
        if name != "script"
        for version in BUILT_IN[name]
    ],
)
def test_each_version_of_a_built_in_task_computes_what_it_did(name: str, version: str) -> None:
    stored = json.loads((HERE / "task_versions.json").read_text())
    assert version in stored.get(name, {}), "a new version: add it to task_versions.json, as README.md describes"
    for sample, expected in zip(SAMPLES[name], stored[name][version], strict=False):
        _, found = behavior(name, version, sample)
        # Processors round float32 differently.
        check(found, expected, tolerance=1e-4)
