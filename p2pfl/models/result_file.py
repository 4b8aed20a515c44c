"""Writes the file that `p2pfl run` leaves for deployment: `python -m p2pfl.models.result_file FOLDER JOB FILE`.

This is a process of its own, so that a follower which runs for months keeps neither a model nor torch in memory.
"""

import sys
from pathlib import Path

from p2pfl.core.errors import P2pflError
from p2pfl.models.export import Choice, write_result
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.script_client import LastingConsortium
from p2pfl.node.disk.own_statistics import is_judged_with_own
from p2pfl.node.disk.run_files import RUN_FOLDER
from p2pfl.node.jobs.training.result_fault import is_allowed, result_fault


def write(config: Path, job: str, path: Path) -> None:
    """Export the model as the member has judged it. Raises as `p2pfl.export` does, so also for a rejected result."""
    consortium = LastingConsortium(config)
    home = consortium.file.home
    run = JobFolder.of(home, job).path / RUN_FOLDER
    handle = consortium.job(job)
    fault = result_fault(run, handle.finished().charter)
    choice = Choice(unfinished=is_allowed(run, fault), own_statistics=is_judged_with_own(run))
    write_result(home.path, handle, path, choice, print, passport=False)


if __name__ == "__main__":
    try:
        write(Path(sys.argv[1]), sys.argv[2], Path(sys.argv[3]))
    except P2pflError as error:
        sys.exit(str(error))
