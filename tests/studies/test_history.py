"""What a member remembers of the rows of its earlier studies. No peer runs."""

import shutil

import pytest

from p2pfl.studies.job.history import LOST_FILE, ROWS_FILE, SKETCH_FILE, missing_records
from tests.living import BANKS, make_consortium
from tests.node.consortium.offline import Offline
from tests.studies.history import STUDY, checked, finished_study


@pytest.fixture
def banks(tmp_path):
    return Offline(make_consortium(tmp_path, BANKS[:3]))


@pytest.mark.parametrize(
    "lose",
    [
        shutil.rmtree,
        lambda folder: (folder / ROWS_FILE).unlink(),
        lambda folder: (folder / SKETCH_FILE).unlink(),
        lambda folder: (folder / SKETCH_FILE).write_bytes(b"?"),
    ],
    ids=["the folder", "the rows", "the sketch", "damaged"],
)
def test_a_study_whose_record_is_lost_is_a_warning_until_the_operator_accepts_that(banks, lose):
    first = finished_study(banks)
    folder = first.terms().folder
    job, warnings = checked(banks)
    assert not missing_records(job)
    assert not warnings

    lose(folder)
    job, warnings = checked(banks)
    assert f"the record of the rows of job {first.id[:8]} is missing" in missing_records(job)[0]
    assert first.id[:8] in warnings[0]

    folder.mkdir(exist_ok=True)
    (folder / LOST_FILE).touch()
    assert not checked(banks)[1]


def test_a_proposal_that_never_ran_is_no_warning(banks):
    first = banks["bank-a"].propose(STUDY)
    path = banks.folders["bank-a"] / "loans.csv"
    path.write_text("".join(path.read_text().splitlines(keepends=True)[:-1]))
    assert f"differ from those of job {first.id[:8]} by only 1" in checked(banks)[1][0]
    first.withdraw()
    assert not checked(banks)[1]
