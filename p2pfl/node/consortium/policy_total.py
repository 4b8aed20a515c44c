"""The privacy limit on all trainings that policies approve on one dataset, and how much of it is used.

Charges add up over jobs. They are in the ledger, so they outlive a deleted job and come back after a restore.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass

from p2pfl.core.example_privacy import conversion_cost
from p2pfl.core.ledger import Approve
from p2pfl.core.verdict import SAFE_DELTA
from p2pfl.gossip.consortium.ledger import Ledger
from p2pfl.gossip.consortium.participants import proposal_of
from p2pfl.node.consortium.dataset_names import names_of
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.jobs.kind import Family, family_of

CHARGE = "divergences"
"""The key in the conditions of a policy's approval that has the job's Renyi divergences, by order."""
CHARGED_ORDERS = (2, 3, 4, 5, 6, 8, 10, 12, 16, 24, 32, 48, 64, 128, 256)
"""A charge has all of these, because the operator may change the total, and with it the order that counts."""


@dataclass(frozen=True)
class PolicyTotal:
    """The limit on all trainings that policies approve on a data set.

    Proposers choose later jobs after they have seen earlier ones. So the divergences are added at one order, which
    follows from the limit alone (Feldman and Zrnic 2021, arXiv 2008.11193).

    Attributes:
        epsilon: the limit, at `SAFE_DELTA`.
        charges: the divergences of each training that policies have approved, by order.
        unbounded: how many further trainings they have approved, which no noise bounds.
    """

    epsilon: float
    charges: tuple[Mapping[int, float], ...] = ()
    unbounded: int = 0

    @property
    def order(self) -> int:
        """The order that leaves room for the most Gaussian noise, whose divergence is proportional to the order."""
        return max(CHARGED_ORDERS, key=lambda order: self._allowed(order) / order)

    @property
    def used(self) -> float:
        """The share of the limit that is used; above 1 if it is exceeded."""
        return sum(map(self.share_of, self.charges))

    def share_of(self, divergences: Mapping[int, float]) -> float:
        """Return the share of the limit that one job takes."""
        return divergences.get(self.order, math.inf) / self._allowed(self.order)

    def _allowed(self, order: int) -> float:
        return self.epsilon - conversion_cost(order, SAFE_DELTA)


def policy_total(file: LedgerFile, dataset: str) -> PolicyTotal | None:
    """Return the total of the policies for trainings on a data set; None if none of them has one."""
    names = names_of(file, dataset)
    policies = [policy for policy in file.home.config.approve if policy.dataset in names and policy.has_total]
    if not policies:
        return None
    charges, unbounded = file.derived(_policy_charges, file.me, frozenset(names))
    return PolicyTotal(min(policy.training_epsilon for policy in policies), charges, unbounded)


def _policy_charges(ledger: Ledger, me: str, names: frozenset[str]) -> tuple[tuple[Mapping[int, float], ...], int]:
    """Return `charges` and `unbounded` of the `PolicyTotal` of a data set with these names."""
    charges = []
    unbounded = 0
    for job in ledger.proposals():
        approval = job.first(Approve, me)
        if approval is None or approval.policy is None or approval.dataset not in names:
            continue
        if isinstance(charge := approval.conditions.get(CHARGE), dict):
            charges.append({int(order): float(str(divergence)) for order, divergence in charge.items()})
        elif family_of(proposal_of(job).kind) is Family.TRAINING:
            unbounded += 1
    return tuple(charges), unbounded
