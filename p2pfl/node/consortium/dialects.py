"""Finds the guessed dialects that a person confirms by proposing or approving a job."""

from typing import TYPE_CHECKING, Any

from p2pfl.core.charter import Charter
from p2pfl.node.jobs.kind import OwnJob, kind_named

if TYPE_CHECKING:
    from p2pfl.node.disk.kept_answers import KeptDialect


def unconfirmed_dialects(job: OwnJob[Any]) -> "list[KeptDialect]":
    """Return the stored dialects with which a job would read, and which nobody has confirmed. No row is read."""
    from p2pfl.node.disk.kept_answers import dialects_of  # noqa: PLC0415 - the peer itself reads no tables

    if isinstance(job.charter, Charter):
        used = dialects_of(job.home.path, job.dataset.data) if job.charter.task.is_tabular_3 else []
    elif kind_named(job.kind).scope(job).epsilon is not None:
        used = dialects_of(job.home.path, job.dataset.data)[:1]  # A study reads no `test_path`.
    else:
        used = []
    return [each for each in used if not each.is_confirmed()]
