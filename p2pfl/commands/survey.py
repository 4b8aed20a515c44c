"""`p2pfl export` for a survey: writes its values, and prints the trial that takes them."""

import shlex
from pathlib import Path

from p2pfl.commands.common import say
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.survey import VALUES_FILE, lists_content
from p2pfl.core.text import counted, quoted
from p2pfl.node.consortium.client import JobHandle
from p2pfl.node.disk.store import KEY_MODE, write_atomic
from p2pfl.node.disk.trial_files import read_command
from p2pfl.node.jobs.survey.job import KIND, result_warnings


def export_values(handle: JobHandle, output: Path) -> None:
    """Write the union of a survey that is done. Raises `InvalidConfig` for a name that could be a model's."""
    if output.suffix != ".json":
        raise InvalidConfig(
            f"job {handle.id[:8]} is a survey, and has no model; to write its values, name a file such as {VALUES_FILE}"
        )
    job = handle.finished()
    lists = KIND.result(job)
    write_atomic(output, lists_content(lists), KEY_MODE)
    for warning in result_warnings(job):
        say(f"WARNING: {warning}")
    say(f"{output}: {counted(sum(map(len, lists.values())), 'value')} in {counted(len(lists), 'list')}")
    say(f"next: {_next_trial(job.folder, output)}")


def _next_trial(job_folder: Path, values: Path) -> str:
    """Return the command of the trial from which this member has proposed the survey, with these values."""
    command = read_command(job_folder)
    if command is None:
        return f"p2pfl run SCRIPT --inputs {quoted(values)}"
    if command.folder == str(Path.cwd()):
        return shlex.join(command.with_options("--inputs", str(values)))
    return f"cd {quoted(command.folder)} && {shlex.join(command.with_options('--inputs', str(values.absolute())))}"
