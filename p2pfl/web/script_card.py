"""What a job's page shows of the script that the job carries; see `templates/script.html`."""

import io
import zipfile
from typing import Any, NamedTuple

from p2pfl.core.code_text import ShownFile
from p2pfl.core.script_pack import ScriptPack
from p2pfl.node.consortium.job_script import JobCode, code_of
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.jobs.kind import Job

ARCHIVE = "script.zip"
MAX_LINES = 20_000
MAX_CHARACTERS = 2_000_000
"""A file that would take the page beyond either is only in the download."""


class ScriptCard(NamedTuple):
    """A carried script on a page.

    Attributes:
        files: what the person has to read; None if the page only links to it.
        too_long: the names of those among them whose lines are left out.
        is_compared: whether they have only what differs from the script that was approved before.
    """

    code: JobCode
    files: list[ShownFile] | None
    too_long: set[str]
    is_compared: bool


def script_card(file: LedgerFile, job: Job[Any], wanted: str) -> ScriptCard | None:
    """Return None for a job without a script. `wanted` is `all` for each line, `new` for the unread ones, or empty."""
    if (code := code_of(file, job)) is None:
        return None
    files = code.files(whole=wanted == "all") if wanted else None
    too_long = set()
    lines, characters = MAX_LINES, MAX_CHARACTERS
    for each in files or ():
        size = sum(len(line.text) for line in each.lines)
        if len(each.lines) > lines or size > characters:
            too_long.add(each.name)
        else:
            lines, characters = lines - len(each.lines), characters - size
    return ScriptCard(code, files, too_long, code.earlier is not None and wanted != "all")


def archive_of(script: ScriptPack) -> bytes:
    """Return the files as a ZIP archive."""
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w") as archive:
        for name, each in script.files.items():
            archive.writestr(name, each)
    return content.getvalue()
