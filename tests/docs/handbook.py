"""The commands of the operator's pages, taken from their text, and four organizations that run them on loopback.

The word after a block's language says who runs it, and how long:

* `sh`: bank-a.
* `sh stopped`: bank-a, once all peers have been stopped.
* `sh first`: bank-a, which goes on while the next block runs.
* `sh others`: all others at the same time, each in the place of bank-b.
* `sh together`: all at the same time.
* `sh running`: all, until the next `sh stopped`.
* `sh apart`: each in a copy of bank-a's folder `federation`. The copies come back to bank-a as `from-bank-b` and so on.

Whoever is asked a question answers yes. INVITATION is bank-a's, and JOB the job that was proposed last. Blocks in other
languages are output, or commands that no test can run.
"""

import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from p2pfl.node.consortium.client import Consortium
from p2pfl.node.disk.home import open_home
from p2pfl.node.disk.next_charter import upcoming
from p2pfl.node.disk.tracefile import TRACE_FILE

MEMBERS = ("bank-a", "bank-b", "bank-c", "bank-d")
"""The organizations of the guide; its commands are those of the first one."""

WAYS = ("", "stopped", "first", "others", "together", "running", "apart")
"""See above."""
INVITATION = "bank-a/charter-1/invitation"


@dataclass(frozen=True)
class Block:
    """A fenced block: `way` is the text after the language, `line` the number of its first line, from 1."""

    language: str
    way: str
    text: str
    line: int


def blocks_of(text: str) -> Iterator[Block]:
    """Give a page's fenced blocks in their order."""
    for found in re.finditer(r"^```(\S*) ?(.*)\n((?:.*\n)*?)```$", text, re.MULTILINE):
        yield Block(found[1], found[2], found[3], text.count("\n", 0, found.start()) + 1)


def without_blocks(text: str) -> str:
    """Return a page without its fenced blocks."""
    return re.sub(r"^```.*\n(?:.*\n)*?```$", "", text, flags=re.MULTILINE)


def outline_of(text: str) -> list[int]:
    """Return the depth of each heading, in order."""
    return [len(found[1]) for found in re.finditer(r"^(#+) ", without_blocks(text), re.MULTILINE)]


@dataclass(frozen=True)
class Organization:
    """One member's machine: a folder of its own, and a port that was free."""

    name: str
    folder: Path
    port: int

    def start(self, block: Block, job: str) -> subprocess.Popen[str]:
        """Start a block's commands; the first that fails ends it."""
        script = block.text.replace(MEMBERS[block.way == "others"], self.name).replace("JOB", job)
        own = f"/ip4/127.0.0.1/tcp/{self.port}"
        script = script.replace(f"peer.{self.name}.example:4001", f"{own} --listen {own}")
        new = f"/ip4/127.0.0.1/tcp/{free_ports(1)[0]}"
        script = script.replace(f"new.{self.name}.example:4001", f"{new} --listen {new}")
        invitation = self.folder.parent / MEMBERS[0] / INVITATION
        return start_script(script.replace("INVITATION", str(invitation)), self.folder)


Running = dict[Organization, "subprocess.Popen[str]"]


def start_script(script: str, folder: Path) -> subprocess.Popen[str]:
    """Start commands in a folder; the first that fails ends the script."""
    command = f'set -e; p2pfl() {{ "{sys.executable}" -m p2pfl "$@"; }}\n{script}'
    return subprocess.Popen(
        ["/bin/bash", "-c", f"({command}\n) < <(yes)"],
        cwd=folder,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    )


class Federation:
    """The organizations, and the mail between them."""

    def __init__(self, folder: Path) -> None:
        self.members = [
            Organization(name, folder / name, port) for name, port in zip(MEMBERS, free_ports(4), strict=True)
        ]
        for member in self.members:
            member.folder.mkdir()
        self._first: tuple[Block, Running] | None = None
        self._peers: tuple[Block, Running] | None = None
        self._job = ""
        self.peers: dict[str, str] = {}
        """What the peers printed."""

    def run(self, block: Block) -> dict[str, str]:
        """Run a block as it says, and return what each member's commands printed.

        Raises:
            AssertionError: a command failed.
        """
        first, *others = self.members
        if block.way == "stopped":
            self._stop()
        if block.way == "apart":
            for member in others:
                _send(first.folder / "federation", member.folder / "federation")
        chosen = {"": [first], "stopped": [first], "first": [first], "others": others}.get(block.way, self.members)
        running = {member: member.start(block, self._job) for member in chosen}
        match block.way:
            case "first":
                self._first = block, running
                self._wait_for_draft()
                return {}
            case "running":
                self._peers = block, running
                self._wait_for_rounds()
                return {}
        printed = outputs(block, running)
        if proposed := re.search(r"^proposed job (\w+)", printed.get(first.name, ""), re.MULTILINE):
            self._job = proposed[1]
        if block.way == "others" and self._first is not None:
            printed |= outputs(*self._first)
            self._first = None
        if block.way == "apart":
            for member in others:
                _send(member.folder / "federation", first.folder / f"from-{member.name}")
        return printed

    def kill(self) -> None:
        """End whatever a failed test has left running."""
        for _, running in filter(None, (self._first, self._peers)):
            for process in running.values():
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)

    def _stop(self) -> None:
        """Stop the peers as their operators would, once they train under the charter in force."""
        if self._peers is None:
            return
        self._wait_for_rounds()
        block, running = self._peers
        self._peers = None
        for process in running.values():
            os.killpg(process.pid, signal.SIGTERM)
        self.peers = outputs(block, running, codes=(0, -signal.SIGTERM, 128 + signal.SIGTERM))

    def _wait_for_draft(self) -> None:
        """Wait until the first member has an invitation, or its peer has passed the next charter on to all."""
        first, *others = self.members
        invitation = first.folder / INVITATION
        changes = [member.folder / member.name / "charter-2" / "charter.toml" for member in others]
        wait_until(lambda: all(path.exists() for path in changes) if self._peers else invitation.exists())

    def _wait_for_rounds(self) -> None:
        def trains(member: Organization) -> bool:
            home = member.folder / member.name
            if self._peers and "serve" in self._peers[0].text:
                return len(Consortium(home).peer.linked) == len(MEMBERS) - 1
            trace = upcoming(open_home(home)).run_path / TRACE_FILE
            # A table's first round only averages statistics, and leaves nothing to export.
            return trace.exists() and trace.read_text().count('"event":"round"') > 1

        def all_train() -> bool:
            for member, peer in self._peers[1].items() if self._peers else ():
                assert not peer.poll(), f"the peer of {member.name} has failed: {peer.communicate()[0]}"
            return all(map(trains, self.members))

        wait_until(all_train)


def wait_until(seen: Callable[[], bool]) -> None:
    """Wait for something that other processes do; the test's own time limit ends it."""
    while not seen():
        time.sleep(0.1)


def outputs(block: Block, running: Running, codes: Collection[int] = (0,)) -> dict[str, str]:
    """Wait for the commands of a block, and return what they printed.

    Raises:
        AssertionError: one ended with another exit code than these.
    """
    printed = {}
    try:
        for member, process in running.items():
            printed[member.name] = process.communicate()[0]
    finally:
        for process in running.values():
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
    failed = {member.name: process.returncode for member, process in running.items() if process.returncode not in codes}
    assert not failed, f"line {block.line}: {failed}\n{block.text}\n{printed}"
    return printed


def _send(folder: Path, copy: Path) -> None:
    shutil.rmtree(copy, ignore_errors=True)
    shutil.copytree(folder, copy)


def free_ports(count: int) -> list[int]:
    """Return ports that no process uses."""
    # All are open at once, so they differ.
    servers = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    ports = [int(server.getsockname()[1]) for server in servers]
    for server in servers:
        server.close()
    return ports
