"""What a member remembers of its studies, so that two of them together do not reveal what each one hides."""

import json
import time
import zlib
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
from pydantic import Field

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import Settings, validate
from p2pfl.node.disk.store import read_bytes, write_atomic
from p2pfl.node.jobs.kind import EarlierJob, OwnJob
from p2pfl.studies.catalog import STUDIES, StudyCharter
from p2pfl.studies.overlap import Sketch, closest

JOBS_FOLDER, ROWS_FILE, SKETCH_FILE = "jobs", "rows.json", "rows.sketch"
APPROVAL_SECONDS = 14 * 24 * 3600
"""So long an approval can still lead to a job."""


class OwnRows(Settings):
    """The rows that a member gives to a study.

    Attributes:
        digest: of the rows after the filter.
        near: the jobs whose rows differ by few, of which the approver was warned.
        levels: the values of each category that were listed at the approval.
        starts: how often the study has started with these rows.
    """

    dataset: str
    digest: str
    near: list[str]
    levels: dict[str, list[str]] = Field(default_factory=dict)
    starts: int = 0


def read_own_rows(folder: Path) -> OwnRows | None:
    """Return what a job's folder says of its rows; None before any check."""
    path = folder / ROWS_FILE
    try:
        return validate(OwnRows, json.loads(read_bytes(path, "a study's rows")), str(path)) if path.exists() else None
    except ValueError as error:
        raise InvalidConfig(f"{path}: is damaged; refuse this job, and propose it anew") from error


def keep_own_rows(folder: Path, rows: OwnRows, sketch: Sketch | None = None) -> None:
    """Write them durably, for this member's eyes only."""
    folder.mkdir(parents=True, exist_ok=True)
    if sketch is not None:
        plain = {name: counts.tolist() for name, counts in sketch.items()}
        write_atomic(folder / SKETCH_FILE, zlib.compress(json.dumps(plain).encode()), 0o600)
    write_atomic(folder / ROWS_FILE, rows.model_dump_json().encode(), 0o600)


def near_jobs(job: OwnJob[StudyCharter], sketch: Sketch, min_rows: int) -> dict[str, int]:
    """Return the studies whose rows differ from these by few, with that number. Those that may still start count."""
    found = {}
    for path in sorted(job.home.path.glob(f"{JOBS_FOLDER}/*/{SKETCH_FILE}")):
        distance = 1  # If the record is damaged, nobody can tell.
        with suppress(InvalidConfig, ValueError, zlib.error):
            rows = read_own_rows(path.parent)
            is_lapsed = rows is None or (not rows.starts and time.time() - path.stat().st_mtime > APPROVAL_SECONDS)
            if path.parent.name == job.folder.name or rows is None or is_lapsed:
                continue
            other = {name: np.array(counts) for name, counts in json.loads(zlib.decompress(path.read_bytes())).items()}
            distance = closest(sketch, other, min_rows, is_same_table=rows.dataset == job.dataset.name)
        if distance:
            found[path.parent.name] = distance
    return found


def exposed_members(
    job: OwnJob[Any], colluders: int, counts: Callable[[EarlierJob], bool] = lambda each: each.kind in STUDIES
) -> list[str]:
    """Return the members whose own sums follow from this job and the earlier ones on its data sets that `counts`."""
    earlier = [set(each.datasets.items()) for each in job.earlier() if counts(each)]
    # The others' names for their data sets are not known here. Most likely they are the same.
    reached = {(name, job.dataset.name) for name in job.charter.names()}
    for _ in earlier:  # Studies without this member count too, if they are on the data sets of its partners.
        before = len(reached)
        reached = reached.union(*(each for each in earlier if each & reached))
        if len(reached) == before:
            break
    groups = {frozenset(name for name, _ in each) for each in earlier if each & reached}
    if not groups or frozenset(job.charter.names()) in groups:
        return []
    return sorted(_victims([*groups, job.charter.names()], colluders))


def _victims(groups: list[Collection[str]], colluders: int) -> Iterator[str]:
    from p2pfl.gossip.theory.leakage import group_sums, isolating_set  # noqa: PLC0415 - few peers ever need it

    names = sorted({name for group in groups for name in group})
    while names:
        places = [own for group in groups if (own := [at for at, name in enumerate(names) if name in group])]
        found = isolating_set(group_sums(places, released=True))
        if found is None or found.at_least > colluders:
            return
        yield names.pop(found.victim)  # Its sums are known from here on, which may expose the next.
