"""Runs a member's script for each approved job of a series. The ledger has all state, so a new start goes on."""

import time
from collections.abc import Callable, Sequence
from pathlib import Path

from p2pfl.core.errors import RoundFailed
from p2pfl.core.text import quoted
from p2pfl.gossip.consortium.status import State
from p2pfl.node.consortium.client import JobHandle
from p2pfl.node.jobs.training.result_fault import OF_RESULT
from p2pfl.script.arguments import named_in
from p2pfl.script.launch.child_process import POLL_SECONDS
from p2pfl.script.launch.job_run import remaining, run_job
from p2pfl.script.runner import Script


def run_series(
    config: Path, jobs: Sequence[JobHandle], script: Script, arguments: Sequence[str], tell: Callable[[str], None]
) -> None:
    """Return when none of the jobs needs a script any more. `config` is the member's folder, or its settings.

    Raises:
        InvalidConfig: the arguments name an unknown parameter.
        RoundFailed: the script has failed, or has left its job unfinished.
    """
    for job in remaining(jobs):
        named_in(arguments, job.terms().charter.parameters)
    told = ""
    while left := remaining(jobs):
        consortium = left[0].consortium
        if not consortium.peer.is_serving:
            wait = f"waiting for this member's peer: p2pfl serve {quoted(consortium.file.home.path)}"
        elif running := [job for job in left if job.state is State.RUNNING]:  # The proposer chooses the order.
            _run_job(config, running[0], script, arguments, tell)
            continue
        else:
            wait = f"job {left[0].id[:8]}: {left[0].problem or left[0].view().status()}"
        if wait != told:
            told = wait
            tell(wait)
        time.sleep(POLL_SECONDS)


def _has_unusable_result(job: JobHandle) -> bool:
    """Return whether only this member's held-out rows have failed the script. The others would notice a halt."""
    stops = {each.kind for each in job.view().mistakes if each.outcome == "stopped"}
    return bool(stops) and stops <= OF_RESULT | {"saves-worse"}


def _run_job(
    config: Path, job: JobHandle, script: Script, arguments: Sequence[str], tell: Callable[[str], None]
) -> None:
    code = run_job(config, job, script, arguments, tell).code
    if remaining([job]):
        raise RoundFailed(
            f"the script has ended with code {code}, and job {job.id[:8]} still waits for it; run this command again, "
            f"or skip the job first: p2pfl refuse {quoted(config)} {job.id[:8]}"
        )
    if job.state is not State.DONE:
        tell(f"job {job.id[:8]} has no result; the series goes on")
    elif code and _has_unusable_result(job):
        tell(f"job {job.id[:8]} has no usable model; the series goes on")
    elif code:
        raise RoundFailed(f"the script has failed after job {job.id[:8]} was done; mend it, and run this command again")
