import pytest

from tests.living import BANKS, Living, make_consortium
from tests.studies.tables import cancer, shares


@pytest.fixture
def files(living, tmp_path, request):
    """Give each bank a share of the patients, as a data set of this test's own."""
    paths = [tmp_path / f"{name}.csv" for name in BANKS]
    for name, path, part in zip(BANKS, paths, shares(cancer()), strict=True):
        part.to_csv(path, index=False)
        living.add_dataset(name, tmp_path.name, path)
    yield paths
    for job in living["bank-a"].jobs():
        if job.state.is_open and job.kind != "training":
            job.withdraw()
    for name in BANKS:  # Other tests use the same rows, and must not be warned of these.
        for path in living.folders[name].glob("jobs/*/rows.sketch"):
            path.unlink()
            path.with_name("rows.lost").touch()


@pytest.fixture
def banks(tmp_path):
    return Living(make_consortium(tmp_path))
