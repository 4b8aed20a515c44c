"""Finds the length of this member's script for a job, and warns of rounds that the script would refuse.

A script notes it in the run folder. A proposer's job also inherits that of its trial, or of the job of `--like`.
"""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.node.consortium.dataset_choice import last_approval, lineage
from p2pfl.node.consortium.job_objects import open_job
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.disk.run_files import RUN_FOLDER
from p2pfl.node.disk.script_notes import Length, read_note
from p2pfl.node.jobs.kind import OwnJob


def length_in(job_folder: Path) -> Length | None:
    own, inherited = read_note(job_folder / RUN_FOLDER, Length), read_note(job_folder, Length)
    return own.completed_by(inherited) if own else inherited


def earlier_length(file: LedgerFile, job: OwnJob[Any], earlier: str | None) -> Length | None:
    """Return the last length in the lineage of `earlier`. None if other data or parameters may have changed it."""
    with suppress(InvalidConfig):
        for entries in lineage(file, earlier):
            before = open_job(file, entries)
            if (length := length_in(before.folder)) is not None:
                approval = last_approval(file, entries.id, file.me)
                has_same_data = approval is not None and approval.dataset == job.dataset.name
                return length if has_same_data and before.charter.parameters == job.charter.parameters else None
    return None


def length_warnings(file: LedgerFile, job: OwnJob[Any]) -> Iterator[str]:
    """Warn if the unchanged script would refuse the job, which it could say only after all have approved."""
    if not (isinstance(job.charter, Charter) and job.charter.is_script):
        return
    length = length_in(job.folder) or earlier_length(file, job, job.continues)
    rounds = job.charter.training.rounds
    if length is not None and length.steps is not None and not length.fits(rounds):
        ask = "" if job.member == job.proposer else f"ask {job.proposer} to "
        yield (
            f"your script will refuse --rounds {rounds}, since its number of steps was {length.steps} last time; "
            f"change its length, or {ask}propose the job with --rounds {length.rounds_near(rounds)}"
        )
