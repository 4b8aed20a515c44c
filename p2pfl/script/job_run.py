"""Runs a member's script for one job as a child process, for a series and for `p2pfl run --follow`."""

import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

from p2pfl.core.terms.series import parameters_text
from p2pfl.node.consortium.client import JobHandle
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.script.arguments import filled
from p2pfl.script.opening import FOLDER, JOB
from p2pfl.script.role import SERIES_OUTPUT
from p2pfl.script.runner import ERROR_FILE, LAUNCHER, Script, command_for, with_hash_seed

POLL_SECONDS = 1.0
_SIGNAL_SECONDS = 0.05
_STOPPING = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
_PASSED_ON = (*_STOPPING, signal.SIGUSR1, signal.SIGUSR2)


class Exit(NamedTuple):
    """A script's exit code, which is None if it has given way, and the error of p2pfl that has ended it, if any."""

    code: int | None
    error: str


def remaining(jobs: Sequence[JobHandle]) -> list[JobHandle]:
    """Return the jobs that this member has approved, and that may still need its script."""
    approved = [job for job in jobs if job.state.is_open and job.consortium.name in job.approved]
    return [job for job in approved if not JobFolder.of(job.consortium.file.home, job.id).refused_update]


def output_of(job: JobHandle) -> Path:
    """Make and return the job's own `federation.output`."""
    # A proposer can search for an id that begins like another. Only the first in the ledger gets the short name.
    short = job.id[:8]
    first = next(key.id for key in job.consortium.file.ledger.index.jobs if key.id.startswith(short))
    output = Path("runs", f"{job.consortium.name}-{short if first == job.id else job.id}").absolute()
    output.mkdir(parents=True, exist_ok=True)
    return output


def run_job(
    config: Path,
    job: JobHandle,
    script: Script,
    arguments: Sequence[str],
    tell: Callable[[str], None],
    gives_way: Callable[[], bool] = lambda: False,
) -> Exit:
    """Run the script until it ends, or kill it once `gives_way` says so.

    Raises:
        SystemExit: a signal has asked this process to stop. The script has got it too, and has ended.
    """
    charter = job.terms().charter
    output = output_of(job)
    place = f", {charter.series.number} of {charter.series.size}" if charter.series else ""
    values = f": {parameters_text(charter.parameters)}" if charter.parameters else ""
    tell(f"job {job.id[:8]}{place}{values}; its output folder is {os.path.relpath(output)}")
    words, environment = filled(arguments, charter.parameters or {}, output)
    with tempfile.TemporaryDirectory(prefix="p2pfl-", ignore_cleanup_errors=True) as temporary:
        error = Path(temporary, "error")
        environment |= {FOLDER: str(config.absolute()), JOB: job.id, ERROR_FILE: str(error)}
        environment |= {SERIES_OUTPUT: str(output), LAUNCHER: str(os.getpid())}
        code = _call(command_for(script, words), with_hash_seed(os.environ | environment), gives_way)
        return Exit(code, error.read_text("utf-8") if error.exists() else "")


def _call(command: list[str], environment: dict[str, str], gives_way: Callable[[], bool]) -> int | None:
    stops = []
    unsent = []

    def note(number: int, _: object) -> None:
        if number in _STOPPING:
            stops.append(number)
        if number != signal.SIGINT or not _is_in_foreground():  # The terminal sends Ctrl-C to the script itself.
            unsent.append(number)

    with ExitStack() as cleanup:
        for number in _PASSED_ON:
            if signal.getsignal(number) != signal.SIG_IGN:  # as under nohup
                cleanup.callback(signal.signal, number, signal.signal(number, note))
        child = cleanup.enter_context(subprocess.Popen(command, env=environment))  # noqa: S603 - the user's script
        cleanup.callback(child.kill)
        asks_at = 0.0
        while (code := child.poll()) is None:
            while unsent:
                child.send_signal(unsent.pop(0))
            if not stops and time.monotonic() >= asks_at:
                if gives_way():
                    break
                asks_at = time.monotonic() + POLL_SECONDS
            time.sleep(_SIGNAL_SECONDS)
    if stops:
        raise SystemExit(128 + stops[0])
    return code


def _is_in_foreground() -> bool:
    with suppress(OSError), Path(os.ctermid()).open("rb", buffering=0) as terminal:
        return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    return False
