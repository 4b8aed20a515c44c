"""Stores the noisy values that this member has sent in a study or an evaluation job with differential privacy.

After a restart, the member must send the same values again: with new noise, the others could average the noise out.

    ledger/journals/JOB/sum-N      what it has sent for the study's sum number N; see `studies/noisy/gate.py`
    ledger/journals/JOB/start-N    an empty file for each start of the study, numbered from 0

The journal lies beside the ledger, the members' log of jobs, and not in the job's folder. So it survives the deletion
of that folder. And a backup that brings back an old journal also brings back an old ledger, which is noticed.
"""

import itertools
import os
import tempfile
from contextlib import suppress
from pathlib import Path

from p2pfl.node.disk.store import has_record, make_folder, store_failed, sync_file, sync_folder

JOURNALS_FOLDER = "ledger/journals"


class NoiseJournal:
    """The journal of one job in a member's folder. Its methods raise `StoreFailed` if the disk fails."""

    def __init__(self, home: Path, job: str) -> None:
        self._folder = home / JOURNALS_FOLDER / job

    def has_started(self) -> bool:
        """Return whether the study has begun here."""
        return has_record(self._folder / "start-0")

    def count_start(self) -> int:
        """Write down a start of the study, and return how many there were before."""
        before = next(start for start in itertools.count() if not (self._folder / f"start-{start}").exists())
        self._first_written(f"start-{before}", b"")
        return before

    def keep(self, step: int, record: bytes) -> bytes:
        """Store the record of sum number `step`, unless one is stored already. Return the stored one."""
        return self._first_written(f"sum-{step}", record)

    def _first_written(self, name: str, content: bytes) -> bytes:
        """Write a file durably unless it exists, and return what it holds.

        The file gets its name by a hard link, which fails if the name exists. A rename would not fail, so a thread that
        is left from an abandoned attempt at the study could overwrite what was sent.
        """
        path = self._folder / name
        make_folder(self._folder.parent)
        make_folder(self._folder)
        try:
            with tempfile.NamedTemporaryFile(dir=self._folder, prefix=".") as file:  # only for its owner
                file.write(content)
                file.flush()
                sync_file(file.fileno())
                with suppress(FileExistsError):
                    os.link(file.name, path)
            # Sync even if another writer was first: it may not have synced yet, or have died before it did.
            for folder in (self._folder, self._folder.parent, self._folder.parent.parent):
                sync_folder(folder)
            return path.read_bytes()
        except OSError as error:
            raise store_failed(path, error) from error
