"""Measures the jobs' folders for `p2pfl status`. An ended job's is walked again only after it has changed."""

import json
import os
from pathlib import Path
from typing import NamedTuple

from pydantic_core import from_json

from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.consortium.ledger_index import read_cache, write_cache
from p2pfl.node.disk.run_files import JOBS_FOLDER, RUN_FOLDER
from p2pfl.node.upkeep.cleaning import bytes_under, removable

SIZES_FILE = "sizes"
MAX_UNSTORED = 20
SETTLED_SECONDS = 3600
"""A log grows without a change of its folder, so only a folder that is unchanged for so long counts as settled."""


class JobSizes(NamedTuple):
    """The bytes in all jobs' folders, and the ids of the jobs that have something to clean."""

    total: int
    uncleaned: set[str]


def job_sizes(file: LedgerFile, now: float) -> JobSizes:
    jobs = file.home.path / JOBS_FOLDER
    stored = from_json(read_cache(file.folder / SIZES_FILE, SIZES_FILE) or "{}")
    open_ids = {job.id for job in file.open_jobs()}
    total = 0
    uncleaned = set()
    new = {}
    for name, changed in _last_changes(jobs).items():
        measured_at, size, has_leftovers = stored.get(name, (None, 0, False))
        if measured_at != changed:
            size, has_leftovers = bytes_under(jobs / name), any(removable(JobFolder(jobs / name)))
            if name not in open_ids and now - changed > SETTLED_SECONDS:
                new[name] = changed, size, has_leftovers
        total += size
        if has_leftovers:
            uncleaned.add(name)
    if len(new) > MAX_UNSTORED:
        write_cache(file.folder / SIZES_FILE, SIZES_FILE, json.dumps(stored | new).encode())
    return JobSizes(total, uncleaned)


def _last_changes(jobs: Path) -> dict[str, float]:
    """Return when each job's folder or its run folder last changed."""
    try:
        parent = os.open(jobs, os.O_RDONLY | os.O_DIRECTORY)  # Looking up the whole path each time takes longer.
    except OSError:
        return {}
    try:
        return {
            name: max(_changed_at(parent, name), _changed_at(parent, f"{name}/{RUN_FOLDER}"))
            for name in os.listdir(parent)  # noqa: PTH208 - a descriptor
        }
    finally:
        os.close(parent)


def _changed_at(parent: int, path: str) -> float:
    try:
        return os.lstat(path, dir_fd=parent).st_mtime
    except OSError:
        return 0.0
