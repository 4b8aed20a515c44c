"""What `p2pfl privacy` prints: the noise that a charter adds, what it protects and costs, and what is spent.

A charter can have two kinds of noise, each with a budget of its own. Noise in sums protects all data of one *member*.
Noise in the gradients of local steps protects one *example*. Both give differential privacy, so a budget is an epsilon
at some delta. For noise in sums, the cost of rounds is added up as *rho* (zero-concentrated DP), and then converted.

Each line begins with a label, in a column of ten characters. `dataset_budgets.py` has the lines on jobs.
"""

import math
from collections.abc import Iterator
from dataclasses import asdict
from typing import Any

from p2pfl.core.charter import BaseCharter, Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.privacy import Budget, epsilon_of, noise_for
from p2pfl.core.text import counted
from p2pfl.core.total_epsilon import named
from p2pfl.gossip.contribution import min_survivors, noise_of
from p2pfl.gossip.group.grouping import group_sizes
from p2pfl.node.disk.spending import Spending, Spendings
from p2pfl.node.jobs.training.star_price import sums_of

NO_NOISE = (
    "no [privacy] in the charter: without differential privacy, other members can reconstruct some rows from the "
    "averages"
)
NO_LABEL = " " * 10
"""The start of a line that continues the one above."""


def describe_noise(charter: Charter, unit: str = "row") -> Iterator[str]:
    """Yield lines: the noise, whom it protects against, how many rounds the budget allows, and what it costs."""
    yield from _describe_member_noise(charter)
    yield from _describe_example_noise(charter, unit)


def _describe_member_noise(charter: Charter) -> Iterator[str]:
    noise = noise_of(charter)
    budget = charter.budget
    agreed_rounds = charter.training.rounds
    if noise is None or budget is None:
        return
    colluders, min_members = charter.averaging.colluders, min_survivors(charter)
    yield (
        f"noise     member-level DP: {noise.multiplier:g} times the largest norm of an update ({noise.clip:g}), added "
        f"by {noise.honest} honest of at least {min_members} members in a sum; each adds {noise.deviation:.3g} to "
        "every parameter"
    )
    yield f"protects  against everybody who sees the averages, and against {counted(colluders, 'colluding member')}"
    yield (
        f"budget    epsilon {budget.epsilon:g} at delta {budget.delta:g} for all data of one member: enough for "
        f"{counted(budget.max_rounds, 'round')} of {agreed_rounds}"
    )
    if not budget.allows(agreed_rounds):
        yield f"{NO_LABEL}training stops then; all {agreed_rounds} rounds need {_settings_for(budget, agreed_rounds)}"
    yield from _describe_accuracy(charter)


def _describe_example_noise(charter: Charter, unit: str) -> Iterator[str]:
    terms = None if charter.privacy is None else charter.privacy.examples
    budget, training = charter.example_budget, charter.training
    if terms is None or budget is None:
        return
    sampling_rate, steps_per_round = budget.rate, budget.steps
    yield (
        f"examples  record-level DP (DP-SGD): the gradient of each example is clipped to norm {terms.clip:g}, and each "
        f"local step adds noise of {terms.noise:g} times that"
    )
    sampling = f"sampling  a step uses each example with a probability of at most {sampling_rate:.3g}"
    if budget.count_deviation is None:  # The charter states how many examples each member has at least.
        yield f"{sampling}: on average {training.batch_size} of at least {terms.samples_min} examples of a member"
    else:
        yield f"{sampling}, and on average at most about {training.batch_size} examples"
        yield f"count     each member counts its examples once, with noise of deviation {budget.count_deviation:.3g}"
    if training.steps_max is not None:
        yield (
            f"fitted    a member with many examples makes up to {counted(training.most_steps, 'step')} in a round, "
            f"with noise at which they cost no more than {steps_per_round}, and count as so many"
        )
    if unit == "person":
        yield "persons   each person counts as one example, and gives a step one of its rows"
    yield "protects  against everybody who sees what the member sends, even without secure aggregation"
    yield (
        f"budget    epsilon {budget.epsilon:g} at delta {budget.delta:g} for one {unit}: enough for "
        f"{counted(budget.max_rounds, 'round')} of {training.rounds}, with {counted(steps_per_round, 'step')} each"
    )
    all_steps = training.rounds * steps_per_round
    if not budget.allows(all_steps):
        epsilon = budget.spent(all_steps)
        yield f"{NO_LABEL}training stops then; all {training.rounds} rounds need epsilon = {epsilon:.4g}"


def _settings_for(budget: Budget, rounds: int) -> str:
    """Return the two settings of which either would let the budget last for so many rounds."""
    noise = noise_for(rounds, budget.epsilon, budget.delta)
    epsilon = epsilon_of(rounds * budget.rho, budget.delta)
    return f"noise = {noise:g}, or epsilon = {epsilon:.4g}"


def _describe_accuracy(charter: Charter) -> Iterator[str]:
    """Yield a line for the smallest and the largest group: how much of the average is noise."""
    noise = noise_of(charter)
    sizes = _extreme_group_sizes(charter)
    if noise is None or sizes is None:
        return
    for members in dict.fromkeys(sizes):  # only one line if both sizes are equal
        deviation = noise.deviation / math.sqrt(members)
        norm = deviation * math.sqrt(charter.model.parameters)
        ratio = noise.clip / norm
        yield (
            f"accuracy  an average of {members} members has noise of {deviation:.3g} in each parameter, with a norm of "
            f"{norm:.3g}; the norm of an update is at most {noise.clip:g}, {ratio:.2g} times that"
        )


def _extreme_group_sizes(charter: Charter) -> tuple[int, int] | None:
    """Return the sizes of the smallest and the largest set of members that sum together; None if there is none.

    Such a set is a group. If the members form a graph instead, it is a member with its neighbors.
    """
    if len(charter.members) < 2:
        return None
    if not charter.averaging.is_graph:
        return group_sizes(len(charter.members), charter.averaging)
    try:
        from p2pfl.gossip.overlay.topology import overlay_of  # Groups need no networkx.

        degrees = [degree for _, degree in overlay_of(charter).degree]
    except InvalidConfig:
        return None
    sums = sums_of(charter)
    return None if sums is None else (len(sums.smallest), 1 + max(degrees))


def describe_spent(spent: Spendings) -> Iterator[str]:
    """Yield lines: what a member has spent of its budgets, and what is left."""
    if (member := spent.member) is not None:
        rounds = counted(member.steps, "round")  # This budget is charged once in each round.
        yield f"spent     epsilon {member.epsilon:.4g} of {member.budget:g} (rho {spent.rho:.4g}) in {rounds}"
        # `any_member` is the larger epsilon for replacing the member's data by any other, instead of removing it.
        yield f"{NO_LABEL}hides whether its data was used; epsilon {spent.any_member:.4g} hides what the data was"
        yield from _describe_total(member)
        yield f"left      {counted(member.rounds_left, 'round')}"
    if (example := spent.example) is not None:
        steps = counted(example.steps, "local step")
        yield f"spent     epsilon {example.epsilon:.4g} of {example.budget:g} for one {spent.unit}, in {steps}"
        yield from _describe_total(example)
        yield f"left      {counted(example.rounds_left, 'round')}"


def _describe_total(spent: Spending) -> Iterator[str]:
    """Yield a line if earlier versions of the charter add to the epsilon that is spent under the present one."""
    if spent.uncovered:
        yield f"in all    NO LIMIT: this kind of DP does not cover the training under {named(spent.uncovered)}"
    elif spent.total != spent.epsilon:
        beyond = ", MORE THAN THE BUDGET of this one" if spent.total > spent.budget else ""
        yield f"in all    epsilon {spent.total:.4g} together with the earlier versions of the charter{beyond}"


def privacy_values(charter: BaseCharter, spent: Spendings | None) -> dict[str, Any]:
    """Return the values behind `describe_noise` and `describe_spent`, for JSON.

    Three keys are numbers of rounds: "agreed" is what the charter asks for, "bears" is the most that a budget allows,
    and "rounds" is what will be trained.
    """
    about = {"federation": charter.name, "version": charter.version, "hash": charter.hash().hex()}
    if not isinstance(charter, Charter):  # The charter has no training of its own.
        return about | {"agreed": 0, "rounds": 0, "members": None, "examples": None, "spent": None}
    noise = noise_of(charter)
    budget, examples = charter.budget, charter.example_budget
    terms = None if charter.privacy is None else charter.privacy.examples
    of_members = of_examples = None
    if noise is not None and budget is not None:
        of_members = {
            "noise": noise.multiplier,
            "clip": noise.clip,
            "deviation": noise.deviation,
            "colluders": charter.averaging.colluders,
            "survivors": min_survivors(charter),
            "epsilon": budget.epsilon,
            "delta": budget.delta,
            "bears": budget.max_rounds,
        }
    if terms is not None and examples is not None:
        of_examples = {
            "noise": terms.noise,
            "clip": terms.clip,
            "rate": examples.rate,
            "steps": examples.steps,
            "epsilon": examples.epsilon,
            "delta": examples.delta,
            "bears": examples.max_rounds,
        }
    return about | {
        "agreed": charter.training.rounds,
        "rounds": charter.rounds,
        "members": of_members,
        "examples": of_examples,
        "spent": None if spent is None else asdict(spent),
    }
