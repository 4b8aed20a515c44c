"""Finds the files in a member's working folder that have the place or the name of a sent one, but another content."""

import shlex
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.script_pack import ScriptPack
from p2pfl.core.text import quoted
from p2pfl.node.consortium.job_script import approved_scripts
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.consortium.script_runs import follower_file
from p2pfl.node.disk.placed_files import members_file
from p2pfl.node.disk.script_files import limited_bytes
from p2pfl.node.jobs.carried_script import script_of
from p2pfl.node.jobs.kind import Family, Job, family_of

KIND = "other-copy"
_NAMED = 20


class OtherCopy(NamedTuple):
    """The `name` of a member's file, its `content` if that can be read, and the name of the `sent` one."""

    name: str
    content: bytes | None
    sent: str


def other_copies(pack: ScriptPack, folder: Path) -> list[OtherCopy]:
    """Return the member's files that differ from the sent ones. The script's own name never counts."""
    copies = []
    for name, sent in dict(_places(pack)).items():
        if sent != pack.main and (path := members_file(folder, name)) is not None:
            content = None
            with suppress(InvalidConfig):
                content = limited_bytes(path.resolve())
            if content != pack.files[sent]:
                copies.append(OtherCopy(name, content, sent))
    return copies


def _places(pack: ScriptPack) -> Iterator[tuple[str, str]]:
    """Yield each name at which a file would pass for a sent one, and the name of that."""
    for module, sent in pack.importable.items():
        for folder in dict.fromkeys(["", *pack.import_folders]):
            for ending in (".py", "/__init__.py"):
                name = folder + module.replace(".", "/") + ending
                if name not in pack.files and name not in (pack.own_modules or ()):
                    yield name, sent
    yield from ((name, name) for name in pack.files if pack.is_placed or name.endswith(".py"))


def conflict(file: LedgerFile, proposer: str, pack: ScriptPack, folder: Path) -> str:
    """Return what stops the script in this working folder, with the step; empty if nothing does.

    An older version that this member has approved from the same proposer is no conflict, and neither is a line's end.
    """
    copies = [each for each in other_copies(pack, folder) if not _is_in(each, pack)]
    for earlier in approved_scripts(file, proposer) if copies else ():
        copies = [each for each in copies if not _is_in(each, earlier)]
    if not copies:
        return ""
    named = [quoted(each.name) + ("" if each.name == each.sent else f" (sent as {each.sent})") for each in copies]
    rest = f" and {len(named) - _NAMED} more" if named[_NAMED:] else ""
    return (
        f"the working folder {quoted(folder)} has other copies of files that the job has sent: "
        f"{', '.join(named[:_NAMED])}{rest}; move yours away, or give p2pfl run --allow {KIND} to use the sent ones; "
        "if each site needs its own, have the job proposed again with --own"
    )


def follower_warnings(file: LedgerFile, job: Job[Any], dataset: str) -> list[str]:
    """Return the `conflict` that the dataset's follower would meet in its working folder, if there is one."""
    with suppress(InvalidConfig, OSError):  # There is no follower, or the approval says what is wrong with the job.
        words = shlex.split(follower_file(file.home, dataset, "txt").read_text("utf-8", "replace"))  # cd FOLDER && ...
        if family_of(job.kind) is Family.TRAINING and (pack := script_of(job)) is not None:
            starts_it = "{job.script}" in words or f"{{job.code}}/{Path(pack.main).name}" in words
            if starts_it and (problem := conflict(file, job.proposer, pack, Path(words[1]))):
                return [f"the job may not start by itself, since {problem}"]
    return []


def _is_in(copy: OtherCopy, pack: ScriptPack) -> bool:
    contents = [pack.files[name].replace(b"\r\n", b"\n") for name in (copy.name, copy.sent) if name in pack.files]
    return copy.content is not None and copy.content.replace(b"\r\n", b"\n") in contents
