"""Completes a job's own output folder after its script has ended: p2pfl adds the result, and checks the script's."""

import subprocess
import sys
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from p2pfl.core.charter import Charter
from p2pfl.gossip.consortium.status import State
from p2pfl.node.consortium.client import JobHandle
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.disk.mistakes_file import Mistake, add_mistake, last_stop
from p2pfl.node.disk.run_files import RUN_FOLDER
from p2pfl.node.disk.script_stage import Stage, write_stage
from p2pfl.node.jobs.training.result_fault import is_allowed, result_fault
from p2pfl.script.mistakes.short_files import FAILED_SAVE, failed_save

RESULT_FILE = "p2pfl-result.safetensors"
"""No script would choose this name, so no file of the user's is overwritten."""


def complete_output(config: Path, job: JobHandle, output: Path, code: int) -> tuple[Path | None, str]:
    """Write a training's result, if the job is done and this member does not reject it.

    Returns:
        The file, or None; and why a script that has ended with the `code` 0 fails after all, or an empty text.
    """
    charter = job.terms().charter
    if job.state is not State.DONE or not isinstance(charter, Charter) or charter.is_evaluation:
        return None, ""
    run = JobFolder.of(job.consortium.file.home, job.id).path / RUN_FOLDER
    error = _export(config, job, output / RESULT_FILE)
    result = None if error else output / RESULT_FILE
    fault = result_fault(run, charter)
    if is_allowed(run, fault):
        fault = None
    elif fault is not None:  # An earlier run has written the file if its script had crashed before it evaluated.
        with suppress(OSError):
            (output / RESULT_FILE).unlink()
    if code or last_stop(run):
        return result, ""
    mistake = fault or failed_save(output, charter.model.parameters)  # Not every command is told of the fault.
    if mistake is None and error:
        mistake = Mistake(FAILED_SAVE.kind, f"{RESULT_FILE} was not written: {error}", advice="")
    if mistake is None:
        return result, ""
    add_mistake(run, replace(mistake, outcome="stopped"))
    write_stage(run, Stage.SAVING)  # The next script then repeats the last step, and saves again.
    return result, mistake.text


def _export(config: Path, job: JobHandle, path: Path) -> str:
    """Return why the file was not written; empty if it was."""
    command = [sys.executable, "-P", "-m", "p2pfl.models.result_file", str(config), job.id, str(path)]
    ended = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)  # noqa: S603
    if ended.returncode == 0:
        return ""
    return ended.stderr.strip().rpartition("\n")[2] or f"the export has ended with code {ended.returncode}"
