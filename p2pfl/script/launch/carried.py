"""Finds what `p2pfl run` starts if the command names no script, or names the folder of a job's files."""

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from p2pfl.core.errors import InvalidConfig
from p2pfl.node.consortium.client import JobHandle
from p2pfl.node.consortium.job_script import approved_script
from p2pfl.node.jobs.carried_script import package_warnings
from p2pfl.script.arguments import JOB_CODE
from p2pfl.script.role import CODE
from p2pfl.script.runner import JOB_SCRIPT, Script


class Start[AnyScript: Script | None](NamedTuple):
    """The `script` to start, the folder for `JOB_CODE` if the start uses the job's files, and its `environment`."""

    script: AnyScript | Script
    code: Path | None
    environment: dict[str, str]


def uses_job_code(script: Script | None, arguments: Sequence[str]) -> bool:
    return script == JOB_SCRIPT or any(JOB_CODE in each for each in arguments)


def start_of[AnyScript: Script | None](
    job: JobHandle | None, script: AnyScript, arguments: Sequence[str]
) -> Start[AnyScript]:
    """Check the job's files if this start uses them. Without a `job`, it is for the charter's own training.

    Raises:
        InvalidConfig: see `approved_script`; or a package is missing.
    """
    if not uses_job_code(script, arguments):
        return Start(script, None, {})
    if job is None:
        raise InvalidConfig("only a job carries a script and its files; name your own, as in p2pfl run train.py")
    file = job.consortium.file
    pack, folder = approved_script(file, file.find(job.id))
    if script != JOB_SCRIPT:  # An operator's command may run in another environment, with other packages.
        return Start(script, folder, {})
    if missing := package_warnings(job.terms()):
        raise InvalidConfig(missing[0])
    return Start(pack.module if pack.is_module else folder / pack.main, folder, {CODE: str(folder)})
