"""Adds up what a member's jobs have spent of a data set's privacy budget, and checks whether it covers one more.

A job counts against the budget from the member's `Sign` on.

A `Cost` has an epsilon for each *unit* that the job's noise protects: a whole `member`, or one `example`. The cost of a
study with noise has two more keys, `RHO` and `HONEST`. For example:

    {}                                              a job without noise
    {"example": 2.0}                                a training
    {"example": 1.0, "rho": 0.03, "honest": 3}      a study

Trainings add up in epsilon. Studies add up in rho, the parameter of zero-concentrated differential privacy, which is
tighter: 40 studies of epsilon 1 fit into a budget of 8. Their joint epsilon is then added to that of the trainings.

A `Sign` holds only the units, because release 0.2 drops every link on which an entry has an unknown key. A study's rho
is in the `conditions` of the same member's `Approve`. If that is lost, the study counts like a training.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ledger import Approve, End, Sign
from p2pfl.core.privacy import honest_members, rho_for, study_epsilon
from p2pfl.core.text import rounded_up
from p2pfl.gossip.consortium.ledger import JobEntries, Ledger
from p2pfl.gossip.consortium.status import job_status

Cost = Mapping[str, float]
RHO = "rho"
"""The key of a study's rho. It holds against colluders, who know their own noise."""
HONEST = "honest"
"""The key of the number of members who do not collude. Rho times this number holds against all other members."""
COLLUDERS = "colluders"
"""In the conditions of a study's approval: the fewest colluders against which the member wants its noise to hold."""


class StudiesSpent(NamedTuple):
    """What noisy studies have cost together, at delta 1e-5.

    Attributes:
        jobs: how many they are.
        rho, epsilon: against the colluders.
        against_all: the epsilon against all other members together.
    """

    jobs: int
    rho: float
    epsilon: float
    against_all: float


def signed_costs(ledger: Ledger, me: str, dataset: str) -> list[Cost]:
    """Return the cost of each job that the member `me` has signed on a data set, under any version of the charter."""
    costs: list[Cost] = []
    for job in ledger.jobs_with(Sign, me):
        signs = [sign for _, sign in job.of(Sign, me) if sign.dataset == dataset]
        has_lapsed = {end.outcome for _, end in job.of(End, me)} == {"lapsed"}  # It never ran, so it costs nothing.
        if signs and not has_lapsed:
            of_study = _study_cost(ledger, job, me)
            for sign in signs:
                epsilons = {str(unit): epsilon for unit, epsilon in sign.cost.items()}
                costs.append(epsilons | of_study)
    return costs


def is_noisy_study(job: JobEntries, me: str) -> bool:
    """Return whether a member has approved a job as a noisy study."""
    approval = job.first(Approve, me)
    return approval is not None and RHO in approval.conditions


def _study_cost(ledger: Ledger, job: JobEntries, me: str) -> dict[str, float]:
    """Return `RHO` and `HONEST` of a noisy study that a member has signed; empty for any other job."""
    if job.proposal is None or not is_noisy_study(job, me):
        return {}
    participants = job_status(ledger, job, me).participants
    if participants is None or me not in participants.members:
        return {}
    # `participants.members` has each member's approval. The study's noise is made for the most colluders asked for.
    asked_for = [approval.conditions.get(COLLUDERS) for approval in participants.members.values()]
    colluders = max((each for each in asked_for if isinstance(each, int)), default=0)
    rho = float(str(participants.members[me].conditions[RHO]))  # By its type, a condition may be any JSON value.
    return {RHO: rho, HONEST: honest_members(len(participants.members), colluders)}


def units_of(cost: Cost) -> dict[str, float]:
    """Return only the epsilons of a cost, which are what a `Sign` holds."""
    return {unit: epsilon for unit, epsilon in cost.items() if unit not in (RHO, HONEST)}


def trainings_epsilon(costs: Iterable[Cost]) -> float | None:
    """Return the epsilon of the trainings among these; None if no unit is protected by all of them.

    Epsilons add up, and so do deltas (Dwork and Roth 2014, theorem 3.16), but only for the same unit.
    """
    trainings = [cost for cost in costs if cost and RHO not in cost]
    if not trainings:
        return 0
    units = set.intersection(*(set(cost) for cost in trainings))
    totals = [sum(cost[unit] for cost in trainings) for unit in units]
    return min(totals, default=None)


def studies_spent(costs: Iterable[Cost]) -> StudiesSpent:
    """Return what the noisy studies among these cost together."""
    studies = [cost for cost in costs if RHO in cost]
    rho = sum(cost[RHO] for cost in studies)
    rho_against_all = sum(cost[RHO] * cost[HONEST] for cost in studies)
    return StudiesSpent(len(studies), rho, study_epsilon(rho), study_epsilon(rho_against_all))


def total_epsilon(costs: Iterable[Cost]) -> float | None:
    """Return the epsilon of several jobs together; None if their trainings' cannot be added."""
    listed = list(costs)
    trainings = trainings_epsilon(listed)
    return None if trainings is None else trainings + studies_spent(listed).epsilon


def share_left(costs: Iterable[Cost], budget: float) -> float:
    """Return the share of a budget that is left for studies: 0.75 if three quarters as many fit as at first."""
    listed = list(costs)
    trainings = trainings_epsilon(listed)
    if trainings is None or trainings >= budget:
        return 0.0
    # Studies add up in rho, so the share is one of rho, and not of epsilon.
    rho_for_studies = rho_for(budget - trainings)
    rho_left = max(0.0, rho_for_studies - studies_spent(listed).rho)
    return rho_left / rho_for(budget)


def verify_budget(spent: Iterable[Cost], cost: Cost, dataset: str, budget: float, *, is_proposer: bool = False) -> None:
    """Check that a data set's privacy budget covers one more job. A proposer is advised to change it, not to refuse it.

    Raises:
        InvalidConfig: the budget does not cover the job.
    """
    earlier = list(spent)
    what = f"the data set {dataset} has a privacy budget of epsilon {budget:g}"
    if not cost:
        step = "propose a job with --epsilon" if is_proposer else "refuse it"
        raise InvalidConfig(f"{what}, and this job adds no noise; {step}, or choose another data set")
    total = total_epsilon([*earlier, cost])
    if total is None:
        raise InvalidConfig(
            f"{what}, and this job's noise protects another unit than that of earlier jobs, so their epsilons cannot "
            "be added; propose it with the same kind of noise"
        )
    if total > budget * (1 + 1e-9):
        request = "propose it with" if is_proposer else "refuse it, or ask for"
        remedy = "a lower --epsilon" if RHO in cost else "more noise or fewer rounds"
        raise InvalidConfig(
            f"{what}, of which {rounded_up(total_epsilon(earlier) or 0)} is spent; this job would make it "
            f"{rounded_up(total)}; {request} {remedy}"
        )
