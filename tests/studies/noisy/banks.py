"""Three banks without peers whose data sets take noisy studies, and such a study of each kind."""

import random
from types import SimpleNamespace

from p2pfl import studies
from p2pfl.node.consortium.job_objects import job_in_force
from p2pfl.studies.job.noise import noisy_sums
from p2pfl.studies.rehearsal import rehearsal_members
from tests.living import make_consortium
from tests.node.consortium.offline import Offline

NAMES = ("bank-a", "bank-b", "bank-c")
HEADER = b"customer,age,debt,months,region,default\n"
DEFAULT = {"default": ["no", "yes"]}
REGION = {"region": ["north", "south"]}
EACH = {
    "crosstab": studies.Crosstab(columns=["region", "default"], levels=DEFAULT | REGION, epsilon=1),
    "describe": studies.Describe(columns=["age", "debt"], by="region", levels=REGION, epsilon=5),
    "survival": studies.Survival(time="months", event="default", levels=DEFAULT, epsilon=5),
    "evaluate": studies.Evaluate(score="debt", target="default", levels=DEFAULT, epsilon=5),
    "regression": studies.Regression("default ~ log(debt)", family="logistic", levels=DEFAULT, epsilon=5),
    "scorecard": studies.Scorecard(target="default", columns=["debt", "age"], levels=DEFAULT, epsilon=5),
}
CROSSTAB = EACH["crosstab"]


def loans(seed, rows=400):
    draw = random.Random(seed)  # noqa: S311
    lines = []
    for customer in range(rows):
        debt = round(draw.uniform(0.1, 0.9), 2)
        default = "yes" if draw.random() < debt else "no"
        cells = [customer, draw.randint(20, 70), debt, draw.randint(1, 60), draw.choice(REGION["region"]), default]
        lines.append(",".join(map(str, cells)) + "\n")
    return HEADER + "".join(lines).encode()


def with_budgets(banks, **limits):
    for seed, name in enumerate(banks.folders):
        (banks.folders[name] / "loans.csv").write_bytes(loans(seed))
        banks.add_dataset(name, "loans", "loans.csv", **{"epsilon": 8.0, "person": "customer"} | limits)
    return banks


def offline_banks(folder, names=NAMES, **limits):
    return with_budgets(Offline(make_consortium(folder, names)), **limits)


def approved(banks, study=CROSSTAB, **more):
    job = banks["bank-a"].propose(study, **more)
    banks.carry()
    for name in job.waits_for:
        banks[name].job(job.id).approve()
    banks.carry()
    return job


def signed(banks, study=CROSSTAB, **more):
    job = approved(banks, study, **more)
    for name in [job.proposer, *job.approved]:
        banks.step(name, job)
    return job


def started(banks, name, job):
    """Start a job at a member as its process does. The result's `attempt()` begins its sums."""
    file = banks[name].file
    own = job_in_force(file, file.find(job.id))
    sums = noisy_sums(own, own.charter.rho)
    member = rehearsal_members(own.charter.names(), 1)[own.charter.names().index(name)]
    return SimpleNamespace(attempt=lambda: sums.begin(member), start=sums.start, member=member)


def noticed(check, *arguments):
    """Return whether a check fails, as it must for a build that is wrong on purpose."""
    try:
        check(*arguments)
    except AssertionError:
        return True
    return False
