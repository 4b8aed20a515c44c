"""Says which models are global: the initial one, the job's result, and averages that all members are meant to have.

Only these may be chosen as a best model. On a member's own non-IID data, its local weights or its star's average often
beat the job's result, although they are far worse on everybody's.
"""

from collections.abc import Mapping

import numpy as np

from p2pfl.core.ids import Round
from p2pfl.core.machine import Vector
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.last_average import LastAverage
from p2pfl.gossip.overlay.plan import Plan

KNOWN_GLOBAL = "is_global"
"""A key in the metadata of a best model's file. Up to 0.6.0, that file could have any model of the member."""


def is_global_after(plan: Plan | GroupPlan, rounds: int) -> bool:
    """Return whether all members are meant to have one model after so many rounds."""
    if not 0 < rounds < plan.rounds:
        return True
    if not isinstance(plan, GroupPlan):
        return plan.diameter == 1 and plan.min_weight == WEIGHT_ONE
    round = Round(rounds - 1)
    if plan.part(round).count < plan.parameters:  # The other parts keep each member's own training.
        return False
    return plan.collects(round) or any(len(group) == len(plan.roster) for group in plan.groups(round))


def holds_global(plan: Plan | GroupPlan, rounds: int, vector: Vector, last: LastAverage | None, *, mixed: bool) -> bool:
    """Return whether the vector that a member has after so many rounds is a global model.

    `last` is its last average, and `mixed` says whether its update went into that.
    """
    if not rounds:
        return True
    if last is None or last.rounds < rounds or not is_global_after(plan, rounds):
        return False
    return mixed or np.array_equal(vector, last.vector)  # A late member may keep its update on top of the average.


def is_stored_global(plan: Plan | GroupPlan, metadata: Mapping[str, str]) -> bool:
    """Return whether the file of a best model has a global one."""
    rounds = int(metadata["rounds"])
    is_amid_gossip = plan.diameter > 1 and 0 < rounds < plan.rounds  # Without masks, a graph has had no stars.
    return KNOWN_GLOBAL in metadata or (is_global_after(plan, rounds) and not is_amid_gossip)
