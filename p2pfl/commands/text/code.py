"""Writes the script that a job carries for the terminal."""

from contextlib import suppress
from pathlib import Path

from p2pfl.core.code_text import ShownFile
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.script_pack import import_folder
from p2pfl.core.text import quoted
from p2pfl.node.consortium.client import JobHandle
from p2pfl.node.consortium.job_script import JobCode
from p2pfl.node.consortium.other_copies import follower_warnings

LINES_AT_APPROVAL = 60
"""More would push the summary off the screen."""


def code_lines(code: JobCode, *, whole: bool = False, against: Path | None = None) -> list[str]:
    """Return what is started, and the files; or only what differs from the script that was approved before."""
    script = code.script
    lines = [f"it starts: python {script.start}"]
    if script.packages:
        lines.append(f"the trial's packages: {', '.join(map(str, script.packages))}")
    if code.arguments:
        lines.append(f"the trial's arguments, which p2pfl does not pass on: {code.arguments}")
    if script.own_modules:
        lines.append(f"each site needs its own: {', '.join(script.own_modules)}")
    renamed = [f"{name} as {module}" for module, name in script.modules.items() if import_folder(module, name) is None]
    if renamed:
        lines.append(f"it imports {', '.join(renamed)}")
    files = code.files(whole=whole, against=against)
    if against is not None:
        checkout = quoted(against)
        lines.append(f"only these lines differ from {checkout}:" if files else f"the files are those of {checkout}")
    elif code.earlier is not None and code.earlier_job is not None and not whole:
        earlier = f"job {code.earlier_job[:8]}, which you have approved"
        if code.earlier.start != script.start:
            lines.append(f"CHANGED: {earlier}, started python {code.earlier.start}")
        lines.append(f"only these lines differ from {earlier}:" if files else f"the files are those of {earlier}")
    return lines + [line for file in files for line in _file_lines(file)]


def _file_lines(file: ShownFile) -> list[str]:
    # No line of a file begins at the margin, so none can pass for a heading.
    heading = f"{file.name} ({file.state})" if file.state else file.name
    return [f"== {heading}", *(f"{line.mark:1}{line.number:5} | {line.text}" for line in file.lines)]


def approval_lines(job: JobHandle, dataset: str | None = None) -> list[str]:
    """Return a short correction of an approved script itself, and how to read any script."""
    if (code := job.code()) is None:
        return []
    command = f"p2pfl code {quoted(job.consortium.file.home.path)} {job.id[:8]}"
    warnings = []
    with suppress(InvalidConfig):  # The approval says that a dataset must be chosen.
        lines = follower_warnings(job.consortium.file, job.terms(), dataset or job.dataset())
        warnings = [f"WARNING: {line}" for line in lines]
    if code.earlier is not None and len(lines := code_lines(code)) <= LINES_AT_APPROVAL:
        return [*lines, f"to read the whole script: {command} --all", *warnings]
    return [f"read the script before you approve: {command}", *warnings]
