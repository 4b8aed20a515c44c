"""Runs a member's script for one job as a child process, for a series and for `p2pfl run --follow`."""

import os
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from p2pfl.core.charter import Charter
from p2pfl.core.config import DEFAULT_DATASET
from p2pfl.core.errors import InvalidConfig, P2pflError
from p2pfl.core.ledger import Approve
from p2pfl.core.terms.series import parameters_text
from p2pfl.core.text import quoted
from p2pfl.gossip.consortium.status import State
from p2pfl.node.consortium.client import Consortium, JobHandle
from p2pfl.node.consortium.dataset_choice import dataset_for, lineage
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.disk.charter_file import load_any_charter
from p2pfl.node.disk.inputs_file import inputs_of
from p2pfl.node.disk.key_files import PASSPHRASE_VARIABLE
from p2pfl.node.disk.script_life import forget_script, launching, note_end
from p2pfl.node.disk.script_seed import seed_for
from p2pfl.script.arguments import filled
from p2pfl.script.launch.carried import Start, start_of
from p2pfl.script.launch.child_process import CannotStart, call
from p2pfl.script.launch.result_file import complete_output
from p2pfl.script.member_seed import SEED
from p2pfl.script.role import FOLDER, JOB, OUTPUT, SERIES_OUTPUT
from p2pfl.script.runner import ERROR_FILE, LAUNCHER, Script, command_for, with_hash_seed

OUTPUTS = Path("runs")


class Exit(NamedTuple):
    """How a script has ended.

    Attributes:
        code: None if it was stopped.
        error: the error of p2pfl that has ended it, if any.
        result: the file with the job's result, if p2pfl has written one.
    """

    code: int | None
    error: str
    result: Path | None = None


def remaining(jobs: Sequence[JobHandle]) -> list[JobHandle]:
    """Return the jobs that this member has approved, and that may still need its script."""
    approved = [job for job in jobs if job.state.is_open and job.consortium.name in job.approved]
    return [job for job in approved if not JobFolder.of(job.consortium.file.home, job.id).refused_update]


def output_path(job: JobHandle) -> Path:
    """Return the job's own `federation.output`, which may not exist yet."""
    # A proposer can search for an id that begins like another. Only the first in the ledger gets the short name.
    short = job.id[:8]
    first = next(key.id for key in job.consortium.file.ledger.index.jobs if key.id.startswith(short))
    return (OUTPUTS / f"{job.consortium.name}-{short if first == job.id else job.id}").absolute()


def output_of(job: JobHandle) -> Path:
    """Make and return the job's own `federation.output`. Raises `InvalidConfig` if it cannot be written."""
    output = output_path(job)
    with _writing(output):
        output.mkdir(parents=True, exist_ok=True)
        tempfile.TemporaryFile(dir=output).close()
    return output


def seed_variable(consortium: Consortium, job: str | None, *, stores: bool = True) -> dict[str, str]:
    """Return the environment variable with the seed for a job's dataset; with None, for the charter's own training."""
    dataset = DEFAULT_DATASET
    if job is not None:
        entries = consortium.file.find(job)
        approval = entries.first(Approve, consortium.file.me)
        with suppress(InvalidConfig):  # `--alone` also runs before the member has chosen among its datasets.
            dataset = dataset_for(consortium.file, entries) if approval is None else approval.dataset
    return {SEED: seed_for(consortium.file.home, dataset, _own_sum(consortium, job), stores=stores)}


def _own_sum(consortium: Consortium, job: str | None) -> str:
    """Return a name for the sum of the script's own numbers whose totals a job has; empty if it has none.

    A script may add noise to these numbers. If two sums had the same noise, their difference would have none.
    """
    home = consortium.file.home
    terms = None if job is None else consortium.job(job).terms()
    charter = load_any_charter(home.charter_path) if terms is None else terms.charter
    if not isinstance(charter, Charter) or charter.shared is None:
        return ""
    inputs = inputs_of(charter, home.charter_path.parent if terms is None else terms.files)
    listed = () if inputs is None else inputs.transformers
    of_fit = {f"{each.name}/{part}" for each in listed for branch in each.branches for part in branch.summed}
    if charter.shared.statistics.keys() <= of_fit:
        return ""
    if job is None:
        return charter.hash().hex()
    *_, first = lineage(consortium.file, job)
    return job if charter.shared.sums_statistics else first.id


def verify_outputs() -> None:
    """Raise `InvalidConfig` if `output_of` could not make its folders. This leaves nothing behind."""
    with _writing(OUTPUTS.absolute()):
        tempfile.TemporaryFile(dir=OUTPUTS if os.path.lexists(OUTPUTS) else Path.cwd()).close()


@contextmanager
def _writing(folder: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise InvalidConfig(
            f"cannot write to the output folder {quoted(folder)}: {error.strerror}; make it a writable folder, or "
            "start p2pfl run in another working folder"
        ) from error


def run_job(
    config: Path,
    job: JobHandle,
    script: Script | None,
    arguments: Sequence[str],
    tell: Callable[[str], None],
    gives_way: Callable[[], bool] = lambda: False,
    output: Path | None = None,
) -> Exit:
    """Run the script until it ends, or stop it once its job has ended without a result, or `gives_way` says so.

    Without a `script`, the `arguments` are the operator's whole command. Once the job is done, its result is written
    into `output`, by default the job's own folder.

    Raises:
        InvalidConfig: the output folder or a temporary one cannot be written, or `start_of` refuses the start.
        SystemExit: a signal has asked this process to stop. The script has got it too, and has ended.
    """

    def must_stop() -> bool:
        with suppress(P2pflError, OSError):  # A folder that cannot be read for a while is no reason to lose a round.
            return _is_lost(job) or gives_way()
        return False

    charter = job.terms().charter
    start = start_of(job, script, arguments)
    script = start.script
    output = output or output_of(job)
    place = f", {charter.series.number} of {charter.series.size}" if charter.series else ""
    values = f": {parameters_text(charter.parameters)}" if charter.parameters else ""
    tell(f"job {job.id[:8]}{place}{values}; its output folder is {os.path.relpath(output)}")
    words, environment = filled(arguments, charter.parameters or {}, output, start.code)
    environment |= start.environment | {FOLDER: str(config.absolute()), JOB: job.id}
    environment |= {OUTPUT: str(output), SERIES_OUTPUT: str(output)}
    folder = JobFolder.of(job.consortium.file.home, job.id).path
    with start.with_files(), launching(folder):
        if script is None:
            ended = _run_command(words, environment, must_stop)
        else:
            environment |= seed_variable(job.consortium, job.id)
            ended = _run_script(command_for(script, words), environment, must_stop)
    if ended.code is None:
        forget_script(folder)
        return ended
    note_end(folder, ended.code)
    result, error = complete_output(config, job, output, ended.code)
    if result is not None:
        tell(f"job {job.id[:8]}: its result is {os.path.relpath(result)}")
    if error:
        sys.stderr.write(f"error: {error}\n")
    return Exit(1, error, result) if error else ended._replace(result=result)


def run_with_files(start: Start[Script], words: Sequence[str], environment: dict[str, str]) -> int:
    """Run a carried script, and return its exit code. This process stays, to take the job's files away afterwards."""
    with start.with_files():
        code = _run_script(command_for(start.script, words), environment, lambda: False).code or 0
    return code if code >= 0 else 128 - code


def _run_script(command: list[str], of_job: dict[str, str], must_stop: Callable[[], bool]) -> Exit:
    try:
        folder = tempfile.TemporaryDirectory(prefix="p2pfl-", ignore_cleanup_errors=True)
    except OSError as failure:
        raise InvalidConfig(
            f"cannot make a temporary folder: {failure.strerror}; set TMPDIR to a writable one"
        ) from failure
    with folder as temporary:
        error = Path(temporary, "error")
        environment = os.environ | of_job | {ERROR_FILE: str(error), LAUNCHER: str(os.getpid())}
        code = call(command, with_hash_seed(environment), must_stop)
        return Exit(code, error.read_text("utf-8") if error.exists() else "")


def _run_command(words: list[str], of_job: dict[str, str], must_stop: Callable[[], bool]) -> Exit:
    # A scheduler stores the environment, and copies it to machines that have neither this process nor the member's key.
    inherited = {name: value for name, value in os.environ.items() if name not in (LAUNCHER, PASSPHRASE_VARIABLE)}
    try:
        return Exit(call(words, with_hash_seed(inherited | of_job), must_stop, ends_with_caller=True), "")
    except CannotStart as error:
        return Exit(error.exit_code, str(error))


def _is_lost(job: JobHandle) -> bool:
    view = job.view()
    if view.state.is_open or view.state is State.DONE:
        return False
    # After this member's refusal, its peer still tries to finish the round, for which it needs the script.
    return view.state is not State.REFUSED or job.consortium.name in view.ended or not job.consortium.peer.is_serving
