"""A carried script at one member: in its proposals, beside the one that it last approved, and at each start."""

import hashlib
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from p2pfl.core.code_text import ShownFile, shown_files, visible
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ledger import Approve, Propose, Refuse, Withdraw
from p2pfl.core.script_pack import SCRIPT_FILE, ScriptPack
from p2pfl.core.text import quoted, size_text
from p2pfl.gossip.consortium.ledger import JobEntries
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.job_objects import open_job
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.disk.script_choices import Choice, Choices, Decision, read_choices
from p2pfl.node.disk.script_files import CODE_FOLDER, limited_bytes, prepare_start, write_out
from p2pfl.node.disk.store import KEY_MODE, write_atomic
from p2pfl.node.jobs.carried_script import script_of
from p2pfl.node.jobs.kind import Job


@dataclass(frozen=True)
class JobCode:
    """The script that a job carries, for a member to read.

    Attributes:
        script: its `files` by name, and its `packages` and `arguments`.
        earlier_job: the id of the job whose script this member last approved from the same proposer; None for none.
        earlier: that script.
    """

    script: ScriptPack
    earlier_job: str | None = None
    earlier: ScriptPack | None = None

    def files(self, *, whole: bool = False, against: str | Path | None = None) -> list[ShownFile]:
        """Return the lines that differ from the `earlier` script; all lines without one, or with `whole`.

        With `against`, they are compared with the files in that folder instead. Raises `InvalidConfig` if it has none.
        """
        before = None if whole or self.earlier is None else self.earlier.files
        if against is not None:
            before = {}
            for name in self.script.files:
                with suppress(InvalidConfig):
                    before[name] = limited_bytes(Path(against, name).resolve())
            if not before:
                raise InvalidConfig(
                    f"--against {against}: has none of the job's files; name the folder that has {self.script.main}"
                )
        return list(shown_files(self.script.files, before))

    @property
    def arguments(self) -> str:
        """The trial's arguments, for people to read; empty if the proposer has sent none."""
        return visible(shlex.join(self.script.arguments or ()))

    def write(self, folder: str | Path) -> None:
        """Write the files into a new or empty folder. Raises `InvalidConfig` for any other."""
        write_out(self.script, Path(folder))


def code_of(file: LedgerFile, job: Job[Any]) -> JobCode | None:
    """Return a job's script beside the one approved before; None if it carries none. Raises as `script_of`."""
    if (script := script_of(job)) is None:
        return None
    approved = [each for each in file.ledger.jobs_with(Approve, file.me) if each.proposer == job.proposer]
    approved.sort(key=lambda each: next(each.of(Approve, file.me))[0].body.at)
    ids = [each.id for each in approved]
    for earlier in reversed(approved[: ids.index(job.id)] if job.id in ids else approved):
        # A member may have left a job because of its script, which then must not count as read.
        if _stands_by(file, earlier) and (before := _script_if_here(file, earlier)) is not None:
            return JobCode(script, earlier.id, before)
    return JobCode(script)


def approved_scripts(file: LedgerFile, proposer: str) -> Iterator[ScriptPack]:
    """Yield the scripts that this member has approved from a proposer, and still has."""
    for job in file.ledger.jobs_with(Approve, file.me):
        if job.proposer == proposer and _stands_by(file, job) and (script := _script_if_here(file, job)) is not None:
            yield script


def _script_if_here(file: LedgerFile, job: JobEntries) -> ScriptPack | None:
    if job.proposal is not None and SCRIPT_FILE in job.proposal.files:
        with suppress(InvalidConfig):  # Its files are gone.
            return script_of(open_job(file, job))
    return None


def _stands_by(file: LedgerFile, job: JobEntries) -> bool:
    return job.first(Approve, file.me) is not None and job.first(Refuse, file.me) is None


def approved_script(file: LedgerFile, job: JobEntries) -> tuple[ScriptPack, Path]:
    """Return a job's script, and the folder in which its files are, checked byte for byte.

    Raises:
        InvalidConfig: the job carries none, this member has not approved it, or a stored file has changed.
    """
    opened = open_job(file, job)
    if (script := script_of(opened)) is None:
        raise InvalidConfig(f"job {job.id[:8]} carries no script; name your own, as in p2pfl run train.py")
    if not _stands_by(file, job):
        which = f"{quoted(file.home.path)} {job.id[:8]}"
        step = "have it proposed again" if job.first(Refuse, file.me) else f"run p2pfl approve {which}"
        raise InvalidConfig(f"the script of job {job.id[:8]} runs only with this member's approval; {step}")
    folder = (opened.folder / CODE_FOLDER).absolute()
    prepare_start(script, folder)
    return script, folder


def decide(
    file: LedgerFile, trial: Path, earlier: str | None, with_paths: Sequence[Path], own_paths: Sequence[Path]
) -> Decision:
    """Decide about a trial's files, beginning with the choices of the `earlier` job. Raises as `Decision.choose`.

    Without any, they are those of the last job that this member has proposed with the same script, and not withdrawn.
    """
    decision = Decision(trial)
    kept = None if earlier is None else choices_of(file, earlier)
    if kept is None:
        jobs = [job for job in file.ledger.jobs_with(Propose, file.me) if job.first(Withdraw, file.me) is None]
        newest_first = filter(None, (choices_of(file, job.id) for job in reversed(jobs)))
        kept = next(filter(decision.is_about, newest_first), None)
    if kept is None and earlier is not None and (script := _script_if_here(file, job := file.find(earlier))):
        # Another member's job must not choose which of this member's files leave it.
        sent = [name for name in script.files if job.proposer == file.me and not name.endswith(".py")]
        paths: dict[str, Choice] = dict.fromkeys(sent, "with its folder")
        own: dict[str, Choice] = dict.fromkeys(script.own_modules or (), "own")
        kept = Choices(paths=paths | own)
    decision.choose(kept or Choices(), with_paths, own_paths)
    return decision


def choices_of(file: LedgerFile, job: str) -> Choices | None:
    """Return the choices with which this member has proposed a job; None if it has not."""
    return read_choices(JobFolder.of(file.home, file.find(job).id).path)


def with_script(
    terms: Mapping[str, Any],
    wanted: ScriptPack | Literal[False] | None,
    earlier: Job[Any] | None,
    files: Path,
    tell: Callable[[str], None],
) -> dict[str, Any]:
    """Return a proposal's terms with the `wanted` script, and write that into `files`. None keeps the earlier job's."""
    terms = {key: value for key, value in terms.items() if key != "script"}
    kept = None
    if earlier is not None and wanted is not False:
        with suppress(*(() if wanted is None else (InvalidConfig,))):
            kept = script_of(earlier)
    if wanted is False or (script := wanted or kept) is None:
        return terms
    content = script.content("--send-script")
    write_atomic(files / SCRIPT_FILE, content, KEY_MODE)
    tell("all whom you invite will get these files, so none may hold a password or data:")
    for name, each in script.files.items():
        tell(f"- {name} ({size_text(len(each))})")
    if script.own_modules:
        tell(f"- the names of the modules that each site needs its own of: {', '.join(script.own_modules)}")
    if script.folders:
        tell(f"- the names of the folders into which the script saves: {', '.join(script.folders)}")
    if script.arguments:
        tell(f"- the trial's arguments: {JobCode(script).arguments}")
    if kept is not None and (
        dropped := sorted(kept.files.keys() - script.files.keys() - {*(script.own_modules or ())})
    ):
        tell(f"WARNING: the earlier job also had {', '.join(dropped)}; --with FILE adds a file")
    return terms | {"script": {"sha256": hashlib.sha256(content).hexdigest()}}
