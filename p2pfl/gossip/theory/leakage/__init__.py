"""What sums of updates reveal: how many colluders isolate one peer's update, and how well fewer estimate it.

Anyone who reads a sum of updates has one linear equation in them. Colluders combine the equations that each of them
reads with their own updates. They know the update of an honest peer u exactly if the unit vector e_u lies in the span
of these rows. The analysis assumes no noise, no prior knowledge of updates, and participants that follow the protocol;
`p2pfl.gossip.round.rules.max_colluders` covers participants that lie. Ways of averaging differ only in the sums that
they produce, so one search covers all of them.
"""

from p2pfl.gossip.theory.leakage.colluders import (
    MAX_GUESSES,
    MAX_SETS,
    Estimate,
    Isolation,
    best_estimate,
    isolating_set,
    lying_colluders,
    rounds_until_isolated,
    worst_cosine,
)
from p2pfl.gossip.theory.leakage.row_space import PRIME
from p2pfl.gossip.theory.leakage.sums import Sum, clear_sums, group_sums, neighborhood_sums

__all__ = [
    "MAX_GUESSES",
    "MAX_SETS",
    "PRIME",
    "Estimate",
    "Isolation",
    "Sum",
    "best_estimate",
    "clear_sums",
    "group_sums",
    "isolating_set",
    "lying_colluders",
    "neighborhood_sums",
    "rounds_until_isolated",
    "worst_cosine",
]
