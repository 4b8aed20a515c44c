"""How much a member has spent of the privacy budgets in its charter, according to its ledger."""

from dataclasses import dataclass

from p2pfl.core.charter import Charter
from p2pfl.core.ids import PeerId
from p2pfl.node.disk.home import Home
from p2pfl.node.disk.run_files import STATE_FOLDER
from p2pfl.node.disk.upload_log import Spent, read_spent


@dataclass(frozen=True)
class Spending:
    """One privacy budget, and what is spent of it.

    Attributes:
        budget: the largest allowed epsilon.
        delta: the delta that both epsilons are for.
        epsilon: what is spent.
        steps: the number of uploads, or of local steps, that were charged.
        rounds_left: the number of training rounds that can still be paid for.
    """

    budget: float
    delta: float
    epsilon: float
    steps: int
    rounds_left: int


@dataclass(frozen=True)
class Spendings:
    """What a member has spent of each budget in its charter.

    Attributes:
        member: the budget for all of the member's data together; None without noise in the sums.
        rho: the cost of all uploads, in zCDP; None without noise in the sums.
        any_member: the epsilon for replacing all data of the member by any other data, instead of removing it.
        example: the budget for a single example; None without noise in the gradients.
    """

    member: Spending | None = None
    rho: float | None = None
    any_member: float | None = None
    example: Spending | None = None


def spendings(home: Home, charter: Charter) -> Spendings | None:
    """Return what a member has spent; None if the charter has no budgets, or if it does not list the member.

    Raises:
        InvalidConfig: the ledger is damaged, missing, or belongs to another peer or charter.
    """
    entry = charter.member(home.config.name)
    if entry is None or charter.privacy is None:
        return None
    return spendings_of(charter, read_spent(home.run_path / STATE_FOLDER, charter.hash(), PeerId(entry.peer_id)))


def spendings_of(charter: Charter, spent: Spent) -> Spendings:
    """Return the costs in a ledger as parts of a charter's budgets."""
    budget, examples = charter.budget, charter.example_budget
    member = example = rho = of_any = None
    if budget is not None:
        uploads = round(spent.rho / budget.rho)
        left = max(0, charter.rounds - uploads)
        member = Spending(budget.epsilon, budget.delta, budget.spent(spent.rho), uploads, left)
        rho, of_any = spent.rho, budget.spent(spent.rho, 4.0)
    if examples is not None:
        rounds = -(-spent.steps // examples.steps)
        left = max(0, charter.rounds - rounds)
        example = Spending(examples.epsilon, examples.delta, examples.spent(spent.steps), spent.steps, left)
    return Spendings(member, rho, of_any, example)
