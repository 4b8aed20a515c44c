"""Chooses the cause that the other members learn when a job has failed here.

They see that it has failed in any case. A cause must add nothing about the rows:

* Without noise, all that rows can bring about while they are read has the one cause `table`. So a guard that has
  stopped the job looks like a broken export.
* With noise, no cause depends on a row. `table` then means only that the file or a column is missing, which a policy
  tells too. What rows might bring about, also a lack of memory, is `other`.
"""

import errno
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from p2pfl.core.causes import Cause
from p2pfl.core.errors import P2pflError, StoreFailed, TransportError
from p2pfl.core.extras import missing_extra
from p2pfl.core.verdict import Verdict
from p2pfl.node.consortium.policies import absent_columns
from p2pfl.node.jobs.kind import judgment_of, kind_named
from p2pfl.node.jobs.kind_inputs import OwnJob

_DISK_ERRORS = (errno.ENOSPC, errno.EDQUOT, errno.EROFS)


def cause_of_error(job: OwnJob[Any], error: BaseException) -> Cause:
    """Return the cause to share of an error that has ended a job's process. May read the table's header."""
    errors = list(_chain(error))
    if any(map(_is_of_disk, errors)):
        return Cause.DISK
    if any(map(missing_extra, errors)):
        return Cause.VERSION
    if any(isinstance(each, TransportError) for each in errors):
        return Cause.MEMBERS
    if has_noise(job):
        return Cause.TABLE if _lacks_table_or_column(job) else Cause.OTHER
    if any(isinstance(each, MemoryError) for each in errors):
        return Cause.MEMORY
    marked = (each.shared_cause for each in errors if isinstance(each, P2pflError) and each.shared_cause)
    return Cause(next(marked, Cause.OTHER))


def has_noise(job: OwnJob[Any]) -> bool:
    """Return whether a job promises a bound on what it shows, which its cause must keep."""
    return bool(kind_named(job.kind).cost(job.charter)) or judgment_of(job).verdict is Verdict.BOUNDED


def _chain(error: BaseException) -> Iterator[BaseException]:
    """Yield an error, and those that it was raised from or holds."""
    yield error
    if isinstance(error, BaseExceptionGroup):
        for each in error.exceptions:
            yield from _chain(each)
    if error.__cause__ is not None:
        yield from _chain(error.__cause__)


def _is_of_disk(error: BaseException) -> bool:
    return isinstance(error, StoreFailed) or (isinstance(error, OSError) and error.errno in _DISK_ERRORS)


def _lacks_table_or_column(job: OwnJob[Any]) -> bool:
    with suppress(P2pflError, OSError):  # not every data set is a table
        scope = kind_named(job.kind).scope(job)
        if scope.columns is not None:
            return not job.dataset.table_path().exists() or bool(absent_columns(job.home, job.dataset.name, scope))
    return False
