"""Studies that follow each other on one dataset."""

from p2pfl import studies
from tests.living import BANKS

STUDY = studies.Describe(columns=["income"])


def checked(banks):
    """Return a further study as its proposer's check sees it, and that check's warnings."""
    seen = []
    banks["bank-a"].propose(STUDY, confirm=lambda job, checked: seen.extend((job, checked.warnings))).withdraw()
    return seen


def finished_study(banks):
    job = banks["bank-a"].propose(STUDY)
    banks.carry()
    for name in BANKS[1:3]:
        banks[name].job(job.id).approve()
    banks.carry()
    return banks.run(job)
