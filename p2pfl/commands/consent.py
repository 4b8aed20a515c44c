"""Asks for consent, with or without a terminal. Any answer but yes ends the command."""

import ctypes
import os
import re
import select
import sys
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

import typer

from p2pfl.commands.common import say
from p2pfl.core.errors import InvalidConfig

ANSWER_SECONDS = 20
"""How long an open pipe may stay silent: a person at `ssh` can type, and a program does not hang. A guess."""
_LINE_BYTES = 1024
_JOB_ID = re.compile(r"[0-9a-f]{8,64}")
_ASSIGNMENT = re.compile(r"""(export +)?[a-z_]\w*=(\$\(.*\)|"[^"]*"|'[^']*'|\S*)""", re.IGNORECASE | re.ASCII)
_COMMAND = re.compile(r"(\S*/)?(python[\d.]* +-m +)?p2pfl +(?P<name>\S+).*")


class Consent:
    """The questions of one command.

    Attributes:
        is_given: whether `--yes` or an answer of yes has come. If not, the command decides what silence means.
    """

    def __init__(self, context: typer.Context, *, yes: bool) -> None:
        self._commands = {"--version", *getattr(context.find_root().command, "all_names", ())}
        self.is_given = yes
        self._asks = not yes
        self._seconds = ANSWER_SECONDS
        """0 once a question has got no answer."""

    def ask(self, question: str) -> None:
        """Return after a yes, or if there is neither a terminal nor an answer.

        Raises:
            typer.Abort, InvalidConfig: there is another answer, on a terminal or from a pipe.
        """
        if not self._asks:
            return
        if sys.stdin is not None and sys.stdin.isatty():
            typer.confirm(question, abort=True)
            self.is_given = True
        else:
            say(f"{question} [y/n, within {self._seconds} s]" if self._seconds else question)
            self._take_answer()

    def verify_no_late_refusal(self) -> None:
        """Raise `InvalidConfig` if a no has come after the wait for it."""
        if not self._seconds:
            self._take_answer()

    def _take_answer(self) -> None:
        line = _answer(self._seconds, self._commands)
        if not line:
            self._seconds = 0
        elif line.strip("\ufeff \t\r\n").lower() in ("y", "yes"):
            self.is_given = True
        else:
            raise InvalidConfig("the answer on standard input is not yes, so nothing was signed; to agree, add --yes")


def _answer(seconds: float, commands: Collection[str]) -> str:
    """Take a line from standard input; empty if no answer comes in time."""
    try:
        descriptor = sys.stdin.fileno()
    except (AttributeError, OSError, ValueError):  # It is closed, or a program has replaced it.
        with suppress(AttributeError, OSError, ValueError):
            return str(sys.stdin.readline(_LINE_BYTES))
        return ""
    line = b""
    with suppress(OSError):  # `nohup` leaves an input that cannot be read.
        while len(line) < _LINE_BYTES and not line.endswith(b"\n") and select.select([descriptor], [], [], seconds)[0]:
            if not line and _is_for_caller(_peek(descriptor).lstrip(), commands):
                break
            byte = os.read(descriptor, 1)  # Further lines may be for the next command.
            if not byte:
                break
            line += byte
    return line.decode(errors="replace")


def _is_for_caller(text: bytes, commands: Collection[str]) -> bool:
    """Return whether all of the first line is a job's id, a member's folder, a shell assignment or a p2pfl command.

    Such a line is no answer. It is the input of `while read job` or `bash < script`, which this command has inherited.
    """
    from p2pfl.node.disk.home import CONFIG_FILE

    line = os.fsdecode(text.partition(b"\n")[0].strip())
    if line.rpartition("=")[2].strip("\"'").lower() in ("n", "no") or line.lower() in ("", "y", "yes"):
        return False
    with suppress(OSError):
        if Path(line, CONFIG_FILE).is_file():
            return True
    if command := _COMMAND.fullmatch(line):
        return command["name"] in commands  # "p2pfl must not approve" is an answer.
    return bool(_JOB_ID.fullmatch(line) or _ASSIGNMENT.fullmatch(line))


def _peek(descriptor: int) -> bytes:
    """Return what is ready in a file, or on Linux in a pipe, and leave it there; else nothing."""
    with suppress(OSError):
        return os.pread(descriptor, _LINE_BYTES, os.lseek(descriptor, 0, os.SEEK_CUR))
    tee = getattr(ctypes.CDLL(None), "tee", None)
    if tee is None:
        return b""
    reading, writing = os.pipe()
    try:
        copied = tee(descriptor, writing, ctypes.c_size_t(_LINE_BYTES), 0)
        return os.read(reading, copied) if copied > 0 else b""
    finally:
        os.close(reading)
        os.close(writing)
