"""What `p2pfl monitor` shows a member: how far the rows that it scores, or answers from, are from its training.

A vertical job leaves each member one piece of a joint model. The label holder has a `Model`, and scores rows with it. A
partner has a `Part`, and answers the label holder's requests from its own table. Each keeps a `Reference`: bins of its
columns, with the number of training rows in each. Later rows are counted in the same bins, and compared by the
population stability index (PSI).
"""

from dataclasses import dataclass
from pathlib import Path

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.crypto.draws import Array
from p2pfl.node.jobs.kind import OwnJob
from p2pfl.tables.read_options import options_of
from p2pfl.tables.table import read_table
from p2pfl.vertical.inference.monitoring import Counts, Reference, Stability, reference_of, rows_in
from p2pfl.vertical.job.files import load_model
from p2pfl.vertical.job.monitor import Monitor
from p2pfl.vertical.job.partner_rows import read_partner_rows
from p2pfl.vertical.models import Model, Part
from p2pfl.vertical.rows.people import numbers_of
from p2pfl.vertical.terms import VerticalCharter

Job = OwnJob[VerticalCharter]


@dataclass(frozen=True)
class Drift:
    """Some rows, compared with those of the training.

    Attributes:
        source: what the rows are, for a heading.
        rows: how many they are.
        columns: the largest PSI first; empty without rows.
        misfit: why a partner does not answer from these rows; else empty.
    """

    source: str
    rows: int
    columns: list[Stability]
    misfit: str = ""


def drift_of(job: Job, file: Path | None, days: int) -> Drift:
    """Compare a `file` with the training. Without one, compare a partner's table, or the rows scored in so many days.

    Raises:
        InvalidConfig: this member has no part of a model, the model is of 0.2.0, or the table cannot be read.
    """
    piece = _piece_of(job)
    monitor = Monitor(job.folder)
    reference = monitor.reference
    if reference is None:
        raise InvalidConfig(
            f"job {job.id[:8]}: its model is of 0.2.0, which kept no bins of the training; if this member's table is "
            "right as it is now, add --accept, and later rows are compared with it"
        )
    if isinstance(piece, Part):  # This member is a partner.
        path = file or _table_of(job)
        rows = read_partner_rows(job, piece, path)
        counts = {} if rows.people is None else reference.count(rows.people.x)
        return _compared(f"people in {path}", reference, counts, rows.misfit)
    if file is not None:
        return _compared(f"rows of {file}", reference, reference.count(_readable_rows(job, piece, file)))
    return _compared(f"rows scored in the last {days} days", reference, monitor.scored(days))


def accept_table(job: Job) -> None:
    """Record that the member's table is right as it is now, for `p2pfl monitor --accept`.

    A partner then answers from the table even if it has drifted. A model of release 0.2.0, which stored no reference,
    gets one from this table.

    Raises:
        InvalidConfig: there is nothing to accept, or most of its rows cannot be used.
    """
    piece = _piece_of(job)
    monitor = Monitor(job.folder)
    if isinstance(piece, Part):  # This member is a partner.
        rows = read_partner_rows(job, piece, _table_of(job))
        if rows.people is None:
            raise InvalidConfig(f"{_table_of(job)}: {rows.misfit}; correct them first")
        x = rows.people.x
    elif monitor.reference is None:
        x = _readable_rows(job, piece, _table_of(job))
    else:
        raise InvalidConfig("--accept is for a partner's table, and this member scores whatever it gets; leave it out")
    reference = monitor.reference
    if reference is None:
        reference = reference_of(piece.columns, x)
        monitor.begin(reference)
    monitor.accept(reference.count(x))


def _compared(source: str, reference: Reference, counts: Counts, misfit: str = "") -> Drift:
    rows = rows_in(counts)
    return Drift(source, rows, reference.compare(counts) if rows else [], misfit)


def _piece_of(job: Job) -> Model | Part:
    piece = load_model(job.folder)
    if piece is None:
        raise InvalidConfig(f"job {job.id[:8]}: has left this member no model, so there is nothing to monitor")
    return piece


def _table_of(job: Job) -> Path:
    return Path(job.dataset.data["path"])


def _readable_rows(job: Job, model: Model, path: Path) -> Array:
    """Return the model's columns of the rows that have no problem, float64 [columns, rows]."""
    table = read_table(path, model.columns, options_of(job.dataset.data), every_row=True)
    return np.delete(numbers_of(table, model.columns), list(table.problems), axis=1)
