"""A study of one's own keeps working."""

from typing import Annotated

import pytest
from pydantic import Field

from p2pfl.studies import rehearse
from p2pfl.studies.answer import Answer, Table
from p2pfl.studies.column_names import Name, Needs
from p2pfl.studies.pooled import moments
from p2pfl.studies.study import Study


class Mean(Study):
    """The example in the docs of release 0.2.0. It and its imports stay as they are, also the name `seat`."""

    kind = "mean"
    reveals = "the number of rows, and their mean"
    column: Annotated[Name, Field(description="The column.")]

    def needs(self):
        return Needs(complete=(self.column,))

    def subject(self):
        return f"Mean of {self.column}"

    def compute(self, seat, rows):
        found = yield from moments(seat, [rows[self.column].numbers()])
        return Answer([Table("mean", "Mean", ["mean"], [[found.mean[0]]])])


def test_the_example_of_release_0_2_0_runs_with_and_without_groups():
    tables = [{"age": list(range(first, first + 20)), "sex": ["f", "m"] * 10} for first in (20, 40, 60)]
    assert rehearse(Mean(column="age"), tables)["mean"]["mean"] == pytest.approx([49.5])
    assert rehearse(Mean(column="age", by="sex", where="age < 78"), tables)["mean"]["mean"] == pytest.approx([48, 49])
