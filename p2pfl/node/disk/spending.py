"""Computes a member's spent epsilons from its upload logs, for the present charter version and for all together.

Under member-level DP each upload costs `rho`, in zero-concentrated DP. Under record-level DP each local step costs.
"""

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

from p2pfl.core.charter import Charter
from p2pfl.core.example_privacy import ORDERS, ExampleBudget
from p2pfl.core.ids import PeerId
from p2pfl.core.noise_bypass import bypasses_local_noise
from p2pfl.core.privacy_account import best_epsilon
from p2pfl.core.total_epsilon import EVERY_UNIT, Part, Total, total_epsilon, unit_for
from p2pfl.node.disk.charter_file import load_any_charter
from p2pfl.node.disk.home import Home
from p2pfl.node.disk.person_file import person_of_run
from p2pfl.node.disk.run_files import STATE_FOLDER
from p2pfl.node.disk.upload_log import Spent, read_owner, read_spent
from p2pfl.node.disk.versions import earlier_runs, home_of_run

REPLACEMENT_FACTOR = 4.0
"""Replacing a member's data moves a sum twice as far as removing it, and the cost grows with the square of that."""


@dataclass(frozen=True)
class Spending:
    """One privacy budget, and what is spent of it.

    Attributes:
        budget: the largest allowed epsilon.
        delta: the delta that both epsilons are for.
        epsilon: what is spent.
        steps: the number of uploads, or of local steps, that were charged.
        rounds_left: the number of training rounds that can still be paid for.
        total: the epsilon of this and all earlier versions; infinite if one of them is `uncovered`.
        uncovered: the versions that trained without this kind of DP, without a bound, or for another unit.
    """

    budget: float
    delta: float
    epsilon: float
    steps: int
    rounds_left: int
    total: float = 0.0
    uncovered: tuple[str, ...] = ()


@dataclass(frozen=True)
class Spendings:
    """What a member has spent of each budget in its charter.

    Attributes:
        member: the budget of member-level DP; None without it.
        rho: the cost of all uploads, in zCDP; None without member-level DP.
        any_member: the epsilon for replacing all data of the member by any other data, instead of removing it.
        example: the budget of record-level DP (DP-SGD); None without it.
        unit: what `example` protects: `row`, or `person` if the training samples persons.
    """

    member: Spending | None = None
    rho: float | None = None
    any_member: float | None = None
    example: Spending | None = None
    unit: str = "row"


class _Version(NamedTuple):
    """The training under one version of the charter. `person` is the column by which it sampled."""

    charter: Charter
    spent: Spent
    person: str | None

    @property
    def name(self) -> str:
        return f"version {self.charter.version}"

    def of_sums(self) -> Part[float]:
        return Part(self.name, None if self.charter.budget is None else self.spent.rho)

    def of_steps(self) -> Part[tuple[ExampleBudget, int]]:
        budget = self.charter.example_budget
        if budget is None or bypasses_local_noise(self.charter):
            return Part(self.name, None)
        return Part(self.name, (budget, self.spent.steps), unit_for(self.person))


def spendings(home: Home, charter: Charter) -> Spendings | None:
    """Return what a member has spent; None if the charter has no budgets, or if it does not list the member.

    Raises:
        InvalidConfig: the upload log is damaged, missing, or belongs to another peer or charter.
    """
    entry = charter.member(home.config.name)
    if entry is None or charter.privacy is None:
        return None
    spent = read_spent(home.run_path / STATE_FOLDER, charter.hash(), PeerId(entry.peer_id))
    of_this_version = spendings_of(charter, spent)
    person = person_of_run(home, charter)
    versions = [_Version(charter, spent, person), *_earlier_versions(home, charter)]

    member = of_this_version.member
    if member is not None and (budget := charter.budget) is not None:
        # In zCDP, costs add up (Bun and Steinke 2016, arXiv 1605.02065).
        sums = [version.of_sums() for version in versions]
        member = _with_total(member, total_epsilon(sums, EVERY_UNIT, lambda rhos: budget.spent(sum(rhos))))
    example = of_this_version.example
    if example is not None and len(versions) > 1 and (example_budget := charter.example_budget) is not None:
        steps = [version.of_steps() for version in versions]
        add = partial(epsilon_of_steps, example_budget.delta)
        example = _with_total(example, total_epsilon(steps, unit_for(person), add))
    return replace(of_this_version, member=member, example=example, unit="row" if person is None else "person")


def _with_total(spending: Spending, total: Total) -> Spending:
    epsilon = math.inf if total.epsilon is None else total.epsilon
    return replace(spending, total=epsilon, uncovered=tuple(total.uncovered))


def epsilon_of_steps(delta: float, versions: Iterable[tuple[ExampleBudget, int]]) -> float:
    """Return the epsilon of so many local steps under each budget. Each version has its own noisy count."""
    totals = dict.fromkeys(ORDERS, 0.0)
    for budget, steps in versions:
        delta -= steps * budget.overflow
        for order, divergence in zip(ORDERS, budget.divergences(steps), strict=True):
            totals[order] += divergence
    return best_epsilon(totals, delta) if any(totals.values()) else 0.0


def _earlier_versions(home: Home, present: Charter) -> Iterator[_Version]:
    """Yield each earlier charter under which this member's peer has trained, and what it spent under it.

    Raises:
        InvalidConfig: an upload log is damaged.
    """
    for run in earlier_runs(home):
        home_then = home_of_run(home, run)  # None if the charter of that run is gone
        owner = read_owner(run / STATE_FOLDER)  # the charter's hash and the peer that the run's log belongs to
        # Release 0.1 did not keep every old charter. But its new versions kept all settings of privacy, so the present
        # charter can stand in.
        charter = present if home_then is None else load_any_charter(home_then.charter_path)
        if owner is not None and isinstance(charter, Charter) and charter.rounds:
            spent = read_spent(run / STATE_FOLDER, bytes.fromhex(owner.charter), PeerId(owner.peer))
            yield _Version(charter, spent, None if home_then is None else person_of_run(home_then, charter))


def spendings_of(charter: Charter, spent: Spent) -> Spendings:
    """Return what one upload log has spent of a charter's budgets, without regard to earlier versions."""
    budget = charter.budget
    example_budget = charter.example_budget
    parts = Spendings()
    if budget is not None:
        rho_per_upload = budget.rho
        uploads = round(spent.rho / rho_per_upload)
        left = max(0, charter.rounds - uploads)
        epsilon = budget.spent(spent.rho)
        member = Spending(budget.epsilon, budget.delta, epsilon, uploads, left, total=epsilon)
        any_member = budget.spent(spent.rho, REPLACEMENT_FACTOR)
        parts = Spendings(member, spent.rho, any_member)
    if example_budget is not None:
        steps_per_round = example_budget.steps
        rounds = -(-spent.steps // steps_per_round)  # rounded up
        left = max(0, charter.rounds - rounds)
        epsilon = example_budget.spent(spent.steps)
        example = Spending(example_budget.epsilon, example_budget.delta, epsilon, spent.steps, left, total=epsilon)
        parts = replace(parts, example=example)
    return parts
