"""How long an update may be, and how long it may look, where members prove the length of theirs."""

import math

from p2pfl.core.machine import Vector
from p2pfl.gossip.round.enrolled import Enrolled
from p2pfl.gossip.round.secure_sum import MaskTerms
from p2pfl.gossip.vectors import squared_distance, weighted_sum

SLACK = 1.75
"""How much longer than `training.clip_norm` an update may look. An honest one looks longer with a probability of about
1e-8. Its member then says nothing."""


def shortened(vector: Vector, base: Vector, longest: float) -> Vector:
    """Return a model, float32 [parameters], whose distance from the base is at most `longest`, as an L2 norm.

    Local steps are limited already. But a member that was late contributes the steps of several rounds.
    """
    distance = math.sqrt(squared_distance(vector, base))
    if distance <= longest:
        return vector
    share = longest / distance
    return weighted_sum([base, vector], [1.0 - share, share])


def longest_projection(masks: MaskTerms, enrolled: Enrolled) -> float:
    """Return how long the projection of an honest update can look, in words.

    See `p2pfl.crypto.masking.projections.length`.
    """
    terms = enrolled.terms
    step = masks.ring(len(enrolled.members)).step
    return SLACK * (terms.max_update / step + math.sqrt(terms.parameters))  # each word is rounded by less than 1
