"""A laboratory's values such as <0.2."""

import numpy as np
import pytest

from p2pfl import studies
from p2pfl.core.errors import InvalidConfig
from tests.tables.samples import values_of


@pytest.mark.parametrize(("measured_rows", "below"), [(20, 1), (20, 10), (4, 1)])
def test_a_study_refuses_limits_and_names_the_answer_that_reads_them(tmp_path, measured_rows, below):
    measured = np.arange(3, 3 + measured_rows) / 10
    path = tmp_path / "lab.csv"
    path.write_text("\n".join(["crp,y", *(f"{cell},1" for cell in [*measured, *["<0.2"] * below, "> 90"])]))
    study = studies.Describe(columns=["crp"])
    with pytest.raises(InvalidConfig, match=r'set reading\.columns\.crp\.limits = "half"'):
        studies.rehearse(study, [path])
    for rule, value in (("half", 0.1), ("limit", 0.2)):
        answer = studies.rehearse(study, [path], reading={"columns": {"crp": {"limits": rule}}})
        assert answer["numbers"]["mean"] == [pytest.approx(np.mean([*measured, *[value] * below, 90]))]


def test_a_limit_among_few_whole_numbers_is_a_class():
    answer = studies.rehearse(studies.Describe(columns=["children"]), [{"children": ["0", "1", "2", ">2"] * 10}])
    assert answer["levels"]["level"] == ["0", "1", "2", ">2"]


def test_a_training_reads_limits_alike(tmp_path):
    cells = ["0,5", "<0,2", "≤ 1", ">90", "<none"]
    values, _ = values_of(tmp_path, cells, {"low": 0, "high": 100}, ["columns.x.limits=half"])
    assert values == [0.5, 0.1, 0.5, 90, None]
