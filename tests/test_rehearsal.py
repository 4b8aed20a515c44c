"""`examples/four-banks`, whole: four organizations from an invitation to a model, and members who change on the way."""

import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from p2pfl.core.trace import Event, PeerFinished, RoundEnded
from p2pfl.models.own_model import OWN_MODEL_FILE
from p2pfl.node.disk.home import open_home
from p2pfl.node.disk.tracefile import TRACE_FILE, read_trace
from tests.demo.processes import running_in_group

pytestmark = [pytest.mark.alone, pytest.mark.long, pytest.mark.timeout(900)]

SCRIPT = Path(__file__).resolve().parent.parent / "examples" / "four-banks" / "rehearsal.py"
FOUNDERS = ("bank-a", "bank-b", "bank-c", "bank-d")
BANKS = ("bank-a", "bank-b", "bank-c", "bank-e")
"""Those who are members at the end."""
ROUNDS = 10


@dataclass(frozen=True)
class Rehearsal:
    """What it printed, and its folder."""

    said: str
    run: Path

    def events(self, bank: str) -> list[Event]:
        return [entry.event for entry in read_trace(open_home(self.run / bank / bank).run_path / TRACE_FILE)]

    def rounds(self, bank: str) -> list[RoundEnded]:
        return [event for event in self.events(bank) if isinstance(event, RoundEnded)]


@pytest.fixture(scope="module")
def rehearsal(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Rehearsal]:
    run = tmp_path_factory.mktemp("rehearsal") / "run"
    process = subprocess.Popen(
        [sys.executable, str(SCRIPT), "--run", str(run)],
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, start_new_session=True,
    )  # fmt: skip
    try:
        said, _ = process.communicate()
        assert process.returncode == 0, said
        assert not running_in_group(process.pid)
        yield Rehearsal(said, run)
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def test_all_four_finish_ten_rounds_with_one_model(rehearsal: Rehearsal) -> None:
    for bank in BANKS:
        last = rehearsal.events(bank)[-1]
        assert isinstance(last, PeerFinished)
        assert last.outcome == "done"
        assert last.round > ROUNDS
        audits = {ended.audit for ended in rehearsal.rounds(bank)}
        assert "passed" in audits
        assert not any("refuted" in audit for audit in audits)
    assert json.loads((rehearsal.run / "report.json").read_text())["apart"] == 0


def test_four_banks_need_four_commands_each(rehearsal: Rehearsal) -> None:
    before = rehearsal.said.partition("bank-e joins while the others train")[0]
    for bank in FOUNDERS:
        commands = re.findall(rf"^{bank}\$ p2pfl (\S+)", before, re.MULTILINE)
        assert commands == ["invite" if bank == "bank-a" else "join", "sign", "doctor", "peer"]


def test_members_change_with_one_command_each_and_nobody_stops_for_it(rehearsal: Rehearsal) -> None:
    changes = re.split(
        r"^(?:bank-\w \w+ .*while the others train|They agree on .*)$", rehearsal.said, flags=re.MULTILINE
    )
    assert len(changes) == 5
    joined, left, replaced, _ = changes[1:]
    for bank in ("bank-b", "bank-c", "bank-d"):
        assert re.findall(rf"^{bank}\$ p2pfl (\S+)", joined, re.MULTILINE) == ["sign"]
    assert re.findall(r"^bank-d\$ p2pfl (\S+)", left, re.MULTILINE) == ["change"]
    assert re.findall(r"^bank-c\$ p2pfl (\S+)", replaced, re.MULTILINE) == ["status", "join", "peer"]
    # The peer of bank-a has run since the first round.
    assert len(re.findall(r"^bank-a\$ p2pfl peer", rehearsal.said, re.MULTILINE)) == 1


def test_the_global_model_keeps_up_with_every_banks_own(rehearsal: Rehearsal) -> None:
    banks = json.loads((rehearsal.run / "report.json").read_text())["banks"]
    assert tuple(banks) == BANKS
    for bank, figures in banks.items():
        assert figures["applicants"] > 19_000, "not the few held-out rows, which are of the bank's own kind"
        # A bank's own model has trees, and so can beat even a logistic regression on all banks' rows.
        assert figures["auc_together"] >= figures["auc_alone"] - 0.02, bank
        assert 0 < figures["ks_alone"] < 1
        assert 0 < figures["ks_together"] < 1


def test_a_lost_key_gets_the_right_next_step(rehearsal: Rehearsal) -> None:
    assert "the private key is missing: restore it from your backup; without one, another member runs" in rehearsal.said
    assert "verify-wire: passed" in rehearsal.said


def test_only_the_owner_can_read_what_peers_write(rehearsal: Rehearsal) -> None:
    folders = list(rehearsal.run.glob("bank-?/bank-?/run*"))
    assert len(folders) > len(BANKS)
    paths = [path for folder in folders for path in (folder, *folder.rglob("*")) if path.name != OWN_MODEL_FILE]
    assert [path for path in paths if path.stat().st_mode & 0o077] == []
