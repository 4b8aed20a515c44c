"""The norm bound: no average takes a peer farther from its last one than a few honest steps.

Let C be the largest L2 norm of an honest member's update in a round, and L = 4 C the *norm bound* of a round. A peer
whose last average b is k rounds old adopts

    b + min(1, k L / |a - b|) (a - b)

in place of an average a. So whatever members contribute or sign, they move its model by at most L in a round. An
average that is more than four bounds away is *far*: it is almost certainly false, and moves the model by only k C / 4.

`group/bounds.py` and `overlay/bounds.py` apply this, together with `own_steps.py` (if the charter gives no C),
`statistics_bound.py` (for buffers such as those of batch norm) and `total_bound.py` (for a whole run).
"""

import math
from dataclasses import dataclass, replace

import numpy as np

from p2pfl.core.charter import Charter
from p2pfl.core.machine import Vector
from p2pfl.core.statements import MAX_GROUP
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE
from p2pfl.gossip.contribution import min_survivors, min_weight, noise_of
from p2pfl.gossip.statistics_bound import Statistics
from p2pfl.gossip.vectors import rough_distance, squared_distance, weighted_sum

STEPS = 4
"""L / C. With 1, honest averages would be clipped, too: members come from groups with other averages, and a member that
was late brings the steps of several rounds."""
FAR = 4.0
"""How many norm bounds away an average counts as far. Members that have adopted a clipped one are up to one bound away
from the others, and must not come under suspicion for it."""
FAR_SHARE = 1 / 16
"""The share of the bound by which a far average moves a model. One honest step undoes that. With 0, honest members
whose models are far apart would never meet again."""


@dataclass(frozen=True, slots=True)
class NormBound:
    """What the charter says of the steps of honest members.

    Attributes:
        step: C, the largest L2 norm by which a member moves its model in a round, with noise and rounding.
        values: how many values at the start of a vector are the model. Others, such as losses, are not limited.
        has_statistics: whether the first average brings statistics of the members' tables, each between -1 and 1.
        local_steps: the steps of a round, if the charter has no C, so that `OwnSteps` measures one; else 0.
        has_tracker: whether the second half of a vector is the tracker of gradient tracking. The algorithm's
            corrections would keep a false one for ever.
        statistics: where the vector holds values that are measured and not trained, which have a bound of their own;
            None if nowhere. They are the tables' statistics if `has_statistics`, and else `running` ones.
    """

    step: float
    values: int
    has_statistics: bool = False
    local_steps: int = 0
    has_tracker: bool = False
    statistics: Statistics | None = None

    @classmethod
    def of(cls, charter: Charter, step: float, values: int) -> "NormBound | None":
        """Return a charter's bound, for a `step` C that does not yet allow for noise and rounding; None if it is 0."""
        return cls._with_errors(charter, step, values) if step else None

    @classmethod
    def by_own_steps(cls, charter: Charter, values: int) -> "NormBound | None":
        """Return the bound of a charter without a C; None under noise, which would not hide the measured length."""
        if noise_of(charter) is not None:
            return None
        training = charter.training
        bound = cls._with_errors(charter, 0.0, values)
        algorithm = (training.options or {}).get("inner", training.algorithm)
        has_tracker = algorithm in ("k-gt", "gradient-tracking")
        return replace(bound, local_steps=training.local_steps, has_tracker=has_tracker)

    @classmethod
    def _with_errors(cls, charter: Charter, step: float, values: int) -> "NormBound":
        """Return the bound for a step that is longer by what rounding and noise add to an average."""
        averaging = charter.averaging
        noise = noise_of(charter)
        error = 0.0
        if averaging.masks == "on":
            members = min(len(charter.members), MAX_GROUP)
            deviation = 0.0 if noise is None else noise.deviation
            # Masked sums are in fixed point, with 32 bits for models or 16 bits for changes. `word` is the value of
            # their lowest bit. Dividing by the smallest weight, in units of 1 / WEIGHT_ONE, enlarges that error.
            word = max(averaging.clip / 2**31, (averaging.max_change or 0.0) / 2**15) * members
            rounding = word * WEIGHT_ONE / min_weight(averaging)
            error = rounding + deviation / math.sqrt(min_survivors(charter))  # in one value of an average
        return cls(step + error * math.sqrt(values), values, has_statistics=charter.task.all_member_rounds > 0)

    def radius(self, rounds: float) -> float:
        """Return k L for so many rounds."""
        return rounds * STEPS * self.step

    @property
    def running(self) -> Statistics | None:
        """The statistics that local steps change, such as those of batch norm. They are no part of a step's length."""
        return None if self.has_statistics else self.statistics

    def length(self, vector: Vector, base: Vector) -> float:
        """Return the L2 norm of the step between two vectors, float32 [parameters], to three digits.

        Running statistics do not count: undoing false ones is a long step, with which a liar would widen the bound.
        """
        weights = vector if self.running is None else self.running.replaced(vector, base)
        return rough_distance(weights[: self.values], base[: self.values])

    def without_tracker(self, limited: Vector) -> Vector:
        """Return an average that was beyond the bound with zeros for its tracker, which the trainer looks for."""
        half = len(limited) // 2
        return np.pad(limited[:half], (0, len(limited) - half)) if self.has_tracker else limited


def step_toward(average: Vector, last: Vector, radius: float, values: int | None = None) -> tuple[Vector, float]:
    """Return what a peer adopts of an average, and how many bounds that was away; see `clipped` for the arguments."""
    adopted, distance = clipped(average, last, radius, values)
    if distance > FAR:
        adopted, _ = clipped(adopted, last, FAR_SHARE * radius, values)
    return adopted, distance


def clipped(vector: Vector, center: Vector, radius: float, values: int | None = None) -> tuple[Vector, float]:
    """Move a vector into a ball. Members with equal arguments get equal bits.

    Args:
        vector: float32 [size].
        center: float32 [size].
        radius: an L2 norm above 0.
        values: how many values at the start count, and are moved; None for all.

    Returns:
        The vector in the ball, which is the same object if it was there; and its distance before, in radii.
    """
    distance = rough_distance(vector[:values], center[:values])
    if distance > 0.99 * radius:  # Near the edge, the quick estimate is not enough.
        distance = math.sqrt(squared_distance(vector[:values], center[:values]))
    if distance <= radius:
        return vector, distance / radius
    # Rounded down to 12 bits, because processors may add up the distance in another order.
    digits, exponent = math.frexp(radius / distance)
    share = math.ldexp(math.floor(digits * 4096), exponent - 12)
    moved = weighted_sum([center, vector], [1.0 - share, share])
    if values is not None:
        moved[values:] = vector[values:]
    return moved, distance / radius
