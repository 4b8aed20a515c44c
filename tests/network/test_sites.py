"""Four members in the networks that enterprises have train together, and the doctor names what is in the way."""

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from p2pfl.core.trace import PeerFinished, RoundEnded
from p2pfl.node.disk.tracefile import TRACE_FILE, read_trace
from tests.network.sites import BANKS, ROUNDS

pytestmark = [pytest.mark.alone, pytest.mark.netns, pytest.mark.timeout(600)]


def lab(*arguments: str) -> subprocess.Popen[str]:
    command = [sys.executable, "-m", "tests.network.sites", *arguments]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def printed(running: subprocess.Popen[str]) -> str:
    output, errors = running.communicate()
    assert running.returncode == 0, errors[-4000:]
    return output


@pytest.fixture(scope="module")
def stages(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, tuple[Path, subprocess.Popen[str]]]]:
    """Both stages at the same time, each in networks of its own, since they mostly wait."""
    if reason := printed(lab("--missing")):
        pytest.skip(reason)
    folders = {stage: tmp_path_factory.mktemp(stage) for stage in ("train", "diagnose")}
    running = {stage: (folder, lab(stage, str(folder))) for stage, folder in folders.items()}
    yield running
    for _, process in running.values():
        process.kill()
        process.communicate()


@pytest.mark.long
def test_members_behind_nat_firewall_ipv6_and_proxy_train_together(stages: Any) -> None:
    folder, running = stages["train"]
    assert json.loads(printed(running)) == dict.fromkeys(BANKS, 0)
    for name in BANKS:
        events = [entry.event for entry in read_trace(folder / name / "run" / TRACE_FILE)]
        assert isinstance(events[-1], PeerFinished)
        assert events[-1].outcome == "done"
        rounds = [event for event in events if isinstance(event, RoundEnded)]
        assert len(rounds) >= ROUNDS
        assert {event.outcome for event in rounds} == {"full"}
        assert all(set(event.heard) == set(BANKS) - {name} for event in rounds)


@pytest.mark.long
def test_the_doctor_names_the_trouble_of_each_site_and_its_advice_helps(stages: Any) -> None:
    before, after = json.loads(printed(stages["diagnose"][1]))
    expected = {
        "bank-nat": ("warn firewall of open: ", "so a router with NAT stands before it: have it forward that port"),
        "bank-wall": ("warn firewall of open: ", "a firewall drops the connections: open that port for it"),
        "bank-six": ("FAIL reach of open: ", "the machine that dials has no IPv4 connection"),
        "bank-proxy": ("FAIL reach: ", "write the proxy's URL into proxy in peer.toml"),
    }
    for name, (start, cause) in expected.items():
        assert any(line.startswith(start) and cause in line for line in before[name]), "\n".join(before[name])
        assert "ok   reach of open: answers: its doctor waits" in after[name], "\n".join(after[name])
        can_be_dialed = "ok   firewall of open: can dial this member back" in after[name]
        assert can_be_dialed == (name != "bank-proxy"), "\n".join(after[name])
