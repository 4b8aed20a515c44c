"""Runs the command in `P2PFL_VIA`, without a shell. Its stderr is the script's."""

import os
import shlex
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from io import FileIO
from typing import cast

from p2pfl.core.errors import InvalidConfig
from p2pfl.script.links.remote.wire import Wire

_EXIT_SECONDS = 2.0
"""How long the command gets to pass on its last lines and end by itself."""


def via() -> str:
    """Return the command that leads to the member's peer; empty if that is on this machine."""
    return os.environ.get("P2PFL_VIA", "").strip()


@contextmanager
def run_command(command: str) -> Iterator[Wire]:
    """Start a command, and yield the wire on its stdin and stdout. Afterwards end it.

    Raises:
        InvalidConfig: it cannot be started.
    """
    try:
        process = subprocess.Popen(  # noqa: S603 - the user's own command
            shlex.split(command),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
            start_new_session=True,  # Ctrl-C is for the script
        )
    except (OSError, ValueError) as error:
        raise InvalidConfig(
            f"P2PFL_VIA: cannot start its command: {error}; write it as ssh HOST /PATH/TO/p2pfl script-link FOLDER JOB"
        ) from error
    wire = Wire(cast("FileIO", process.stdout), cast("FileIO", process.stdin))
    try:
        yield wire
    finally:
        wire.close()
        try:
            wire.exit_code = process.wait(_EXIT_SECONDS)
        except subprocess.TimeoutExpired:  # The network hangs, or a loader's forked workers hold the pipe open.
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
