"""What `p2pfl privacy` prints about a member's datasets: how much of each one's privacy budget its jobs have spent.

A *job* is a study (a statistical analysis) or a training that several members run together. If it adds noise for
differential privacy, it costs an epsilon. A member can limit what they cost together for each dataset.
"""

import math
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from p2pfl.commands.text.privacy import NO_LABEL
from p2pfl.core.text import counted, rounded_up
from p2pfl.core.verdict import SAFE_DELTA

HOW_EPSILONS_ADD = "epsilons do not simply add up: a budget of 8, for example, holds 40 studies at epsilon 1"


def describe_datasets(datasets: Iterable[Mapping[str, Any]]) -> Iterator[str]:
    """Yield lines on what jobs have spent of each dataset's budget.

    Args:
        datasets: from `p2pfl.node.consortium.budget_report.dataset_budgets`. Each has these keys, among others:

            budget, spent       its limit on epsilon, or None; and what is charged to it, at `delta`
            total_epsilon       the epsilon of all its jobs with DP; None if one is uncovered
            unit                whom these epsilons protect: `row` or `person`
            studies, trainings  what these two kinds of job have spent
            left                the fraction of the budget that remains; None without a budget
            uncovered           by the name of each charged job that does not bound it: `row` or `person`
            without_noise       the number of jobs without DP that ran, or may have
            policies            what the rules that approve trainings automatically have used of their own limit
    """
    for dataset in datasets:
        yield f"dataset   {dataset['name']}: {_spent_text(dataset)}"
        has_total = dataset["total_epsilon"] is not None
        if has_total and dataset["studies"]["jobs"]:
            yield from (f"{NO_LABEL}{line}" for line in _parts_of_spending(dataset))
        if dataset["delta"] > SAFE_DELTA:
            claim = "that holds" if has_total else "the budget is still charged, and that holds"
            yield f"{NO_LABEL}{claim} at delta {dataset['delta']:g}: of some earlier jobs only the epsilon is known"
        if dataset["left"] is not None and dataset["spent"]:
            yield f"{NO_LABEL}{math.floor(100 * dataset['left'])}% of the budget is left"
            yield f"{NO_LABEL}{HOW_EPSILONS_ADD}"
        for job, unit in dataset["uncovered"].items():
            yield f"{NO_LABEL}{job} is charged, but no epsilon covers what it shows of one {unit}"
        if (dataset["budget"] is not None or dataset["spent"]) and dataset["without_noise"]:
            jobs = counted(dataset["without_noise"], "job")
            yield f"{NO_LABEL}no epsilon covers {jobs} without DP that ran, or may have"
        if (policies := dataset["policies"]) is not None:
            yield f"{NO_LABEL}policies have used {policies['used']:.0%} of their epsilon {policies['epsilon']:g}"
            if policies["unbounded"]:
                trainings = counted(policies["unbounded"], "training")
                yield f"{NO_LABEL}that does not cover {trainings} which they approved without a bound"
        yield from (f"warning   {line}" for line in dataset["warnings"])


def _parts_of_spending(dataset: Mapping[str, Any]) -> Iterator[str]:
    studies = dataset["studies"]
    yield (
        f"studies: {studies['jobs']}, with epsilon {rounded_up(studies['epsilon'])} together at delta 1e-5; "
        f"{rounded_up(studies['against_all'])} against all other members together"
    )
    if dataset["trainings"]:
        yield f"training jobs: epsilon {rounded_up(dataset['trainings'])} together"


def _spent_text(dataset: Mapping[str, Any]) -> str:
    total, unit = dataset["total_epsilon"], dataset["unit"]
    limit = "no budget is set" if dataset["budget"] is None else f"its budget is {dataset['budget']:g}"
    if total is None:
        return f"jobs with DP have no total epsilon for one {unit}; {limit}"
    return f"jobs with DP have spent epsilon {rounded_up(total)} in all, for each {unit}; {limit}"
