"""Folders, programs and commands of released versions still work. README.md says what is stored here."""

import csv
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import click
import pytest
import typer.main

from p2pfl import cli
from p2pfl.core.trace import PeerStarted, RoundEnded
from p2pfl.learning.baselines import Training, alone
from p2pfl.learning.loading.built_in import BUILT_IN
from p2pfl.learning.task import load_task, read_data
from p2pfl.learning.vector import initial
from p2pfl.node.disk.tracefile import TRACE_FILE, read_trace
from tests.released.answers import answer, output, unpack
from tests.released.folders import BANKS, HERE, RELEASED, RELEASES, each_release, stopped  # noqa: F401
from tests.released.task_versions import SAMPLES, behavior

ANSWERS = [
    pytest.param(released, command, expected, id=f"{released.name}-{command}")
    for released in RELEASED
    for command, expected in json.loads((released / "answers.json").read_text("utf-8")).items()
]
TRAINED_AGAIN = {"alone", "gain"}
"""What a report measures on models that it trains itself; another processor rounds differently on the way."""


def each(kind: str) -> list[Any]:
    """Return each release with each of its programs or tasks."""
    return [
        pytest.param(released, name, id=f"{released.name}-{name}")
        for released in RELEASED
        for name in getattr(RELEASES[released.name], kind)
    ]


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


@pytest.mark.long_except("1a3f03c")
@pytest.mark.alone
@pytest.mark.timeout(300)
@each_release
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


@pytest.mark.long_except("1a3f03c-program.py", "5d62572-program.py")
@pytest.mark.parametrize(("released", "program"), each("programs"))
def test_programs_run_unchanged(released: Path, program: str, tmp_path: Path) -> None:
    root = str(HERE.parents[1])
    ended = subprocess.run(
        [sys.executable, "-W", "error", str(released / program)], cwd=tmp_path, env={**os.environ, "PYTHONPATH": root},
        capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert (ended.returncode, ended.stderr) == (0, "")


@pytest.mark.long
def test_a_scenario_with_classes_of_its_own_runs_unchanged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    output("sweep", str(HERE / "1a3f03c" / "examples" / "own" / "scenario.toml"))
    assert list(tmp_path.glob("**/summary.json"))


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


@pytest.mark.parametrize(("released", "source"), each("tasks"))
def test_tasks_train_unchanged(released: Path, source: str) -> None:
    task = load_task(source, released / "examples").task
    data = read_data(task, {"peers": 3, "index": 0})
    curve = alone(task, data, initial(task, 0), 5, Training(10, 32, 0.0, 0))
    assert curve[-1]["accuracy"] > curve[0]["accuracy"]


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


@each_release
def test_every_command_is_accepted_with_its_arguments_and_options(released: Path) -> None:
    for words, accepted in json.loads((released / "commands.json").read_text()).items():
        command: Any = typer.main.get_command(cli.app)
        for word in words.split():
            command = command.get_command(click.Context(command), word)
            assert command is not None, words
        options = {name for parameter in command.params for name in (*parameter.opts, *parameter.secondary_opts)}
        assert set(accepted["options"]) <= options, words
        arguments = [parameter for parameter in command.params if parameter.param_type_name == "argument"]
        known, added = arguments[: len(accepted["arguments"])], arguments[len(accepted["arguments"]) :]
        assert len(known) == len(accepted["arguments"]), words
        assert not any(argument.required for argument in added), words
