"""Reads a member's table for a vertical job, in which members have different columns about the same people.

The *label holder* is the member that has the column to predict. `drafting.py` and `kind.py` call this. `p2pfl serve`
imports it too and must stay small, so the readers of tables are imported only when they are used.
"""

# ruff: noqa: PLC0415

from pathlib import Path
from typing import TYPE_CHECKING

from p2pfl.core.causes import Cause, caused_by
from p2pfl.core.errors import InvalidConfig
from p2pfl.node.disk.dataset import Dataset
from p2pfl.node.jobs.kind import OwnJob
from p2pfl.vertical.terms import Choices, VerticalCharter, VerticalTerms, with_picked_columns

if TYPE_CHECKING:
    from p2pfl.vertical.rows.people import People


def own_people(job: OwnJob[VerticalCharter]) -> "People":
    """Return the people in this member's table, with the ids and columns that it gives to the job."""
    terms = job.charter.vertical
    choices = with_picked_columns(job.options, terms, job.member)
    return people_in(job.dataset, terms, choices, is_holder=job.member == terms.holder)


@caused_by(Cause.TABLE)
def people_in(dataset: Dataset, terms: VerticalTerms, choices: Choices, *, is_holder: bool) -> "People":
    """Return the people in a data set's table. `choices` are the member's options, such as its columns of ids."""
    from p2pfl.tables.read_options import options_of
    from p2pfl.vertical.rows.people import read_people

    return read_people(table_path(dataset), terms, choices, is_holder=is_holder, options=options_of(dataset.data))


def table_path(dataset: Dataset) -> Path:
    """Return the path of a data set's table."""
    if not isinstance(path := dataset.data.get("path"), str | Path):
        raise InvalidConfig(
            f"the data set {dataset.name} has no path; name its table in peer.toml", settings=("dataset",)
        )
    return Path(path)
