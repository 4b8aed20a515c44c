"""Hands a notice to a target: a URL of Apprise, or the operator's own command.

Each attempt runs in a process of its own, which is killed after `SEND_SECONDS`. So a target that hangs holds nothing in
the peer. A URL often has a password or a token in it. It reaches that process through a pipe, and whatever the process
prints is discarded, so no log and no list of processes shows it.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
from contextlib import suppress

import trio

from p2pfl.core.errors import P2pflError
from p2pfl.core.extras import NOTICES
from p2pfl.node.disk.home import Home
from p2pfl.node.upkeep import apprise_process
from p2pfl.node.upkeep.notices import Notice
from p2pfl.node.upkeep.targets import Target

SEND_SECONDS = 60.0
"""The longest time for one attempt."""
_APPRISE_FAULTS = {
    apprise_process.NOT_INSTALLED: f"Apprise is not installed; {NOTICES}",
    apprise_process.BAD_URL: "Apprise does not understand it; correct it in peer.toml",
}
_NOT_TAKEN = "its server is away, or has refused it; with the URL in APPRISE_URLS, `apprise -vv -b test` says more"


class NotSent(P2pflError):
    """A target has not taken a notice. The message has nothing of its URL or its arguments."""


async def send(home: Home, target: Target, notice: Notice) -> None:
    """Make one attempt to send a notice.

    Raises:
        NotSent: the target has failed, or has taken longer than `SEND_SECONDS`.
    """
    if target.command:
        if code := await _exit_code(home, target.command, notice.model_dump_json()):
            raise NotSent(f"it has ended with code {code}; run it by hand, with a line of JSON as its input")
    else:
        await _ask_apprise(home, {"url": target.url, "subject": notice.subject, "text": notice.text})


def verify_command(home: Home, target: Target) -> None:
    """Check that a target's program is there. Runs nothing.

    Raises:
        NotSent: the program is missing, or is not executable.
    """
    program = target.command[0]
    if shutil.which(home.path.absolute() / program if os.sep in program else program) is None:
        raise NotSent("its program is missing, or is not executable; name a program, and then each argument")


async def verify_url(home: Home, target: Target) -> None:
    """Check that Apprise is installed and understands a target's URL. Sends nothing.

    Raises:
        NotSent: no notice could be sent there.
    """
    await _ask_apprise(home, {"url": target.url})


async def _ask_apprise(home: Home, request: dict[str, str]) -> None:
    # With -P, no file in the member's folder stands in for a library.
    command = (sys.executable, "-P", apprise_process.__file__)
    if code := await _exit_code(home, command, json.dumps(request)):
        raise NotSent(_APPRISE_FAULTS.get(code, _NOT_TAKEN))


async def _exit_code(home: Home, command: tuple[str, ...], line: str) -> int:
    """Run a program in the member's folder, without a shell, with one line as its input."""
    # p2pfl's own variables hold the key's passphrase and the database's password.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("P2PFL_")}
    try:
        process = await trio.lowlevel.open_process(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            cwd=home.path,
            env=environment,
            start_new_session=True,
        )
    except OSError as error:
        raise NotSent(f"it cannot be started: {error.strerror}; name a program, and then each argument") from None
    try:
        with trio.move_on_after(SEND_SECONDS):
            await _write_input(process, line)
            return await process.wait()
        raise NotSent(f"it has not answered in {SEND_SECONDS:g} s")
    finally:
        await _kill_if_running(process)


async def _write_input(process: trio.Process, line: str) -> None:
    if process.stdin is not None:
        async with process.stdin:
            with suppress(trio.BrokenResourceError):  # a program need not read its input
                await process.stdin.send_all(f"{line}\n".encode())


async def _kill_if_running(process: trio.Process) -> None:
    """End a process together with those that it has started."""
    if process.poll() is None:
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(process.pid, signal.SIGKILL)
        with trio.CancelScope(shield=True, deadline=trio.current_time() + 1):
            await process.wait()
