"""The *capacity* of a step of DP-SGD: a number of sampled examples that it almost never reaches, and what that costs.

Examples that take different places among a fixed number need fewer batches than those that draw theirs independently.
One example more leaves the others' places distributed as before, unless the others alone fill the capacity. That
*overflow* does not depend on the example, so its probability is added to delta. docs/design/noise.md has the proof.
"""

import math
from dataclasses import replace
from functools import lru_cache

from p2pfl.core.example_privacy import ExampleBudget
from p2pfl.core.privacy_account import MAX_OVERFLOW

OVERFLOW = 2.0**-80
"""The largest probability that a step's examples reach its capacity, over the coins and the noise in the count."""
_EXPONENTS = tuple(2.0 ** (step / 4) for step in range(-64, 17))
"""Chernoff's bound holds with each. The best of these is within a percent of the best margin."""


def step_capacity(count: int, rate: float, count_deviation: float) -> int:
    """Return a number of sampled examples that a step reaches with a probability of at most `OVERFLOW`.

    There are n <= count - Z examples, where Z is the count's noise, of the deviation d. For any t > 0, and with
    L = log(1 - rate + rate e^t), at least C of them are sampled with a probability of at most exp(n L - t C). Both t
    and L may depend on the count, so we use -Z L <= (15 / 32) (Z / d)^2 + (8 / 15) (d L)^2. The exponential of that
    first term has a mean of at most 4, because Z is sub-Gaussian.

    Args:
        count: the noisy number of examples, drawn for the very examples that are sampled.
        rate: the probability that an example is in a step. It may depend on `count`.
        count_deviation: d; 0 if the count is exact and public.
    """

    def enough(exponent: float) -> float:
        of_one = math.log1p(rate * math.expm1(exponent))  # L
        return (count * of_one + 8 / 15 * (count_deviation * of_one) ** 2 + math.log(4 / OVERFLOW)) / exponent

    return math.ceil(min(map(enough, _EXPONENTS)))


@lru_cache(maxsize=256)
def with_overflow(budget: ExampleBudget, most_steps: int) -> ExampleBudget:
    """Return the budget that also pays for overflows, if a member makes up to `most_steps` steps in a round.

    If they would take more than `MAX_OVERFLOW` of delta, or cost the job a step, the budget stays as it is. Its steps
    then have no capacity.
    """
    paying = replace(budget, overflow=OVERFLOW * math.ceil(most_steps / budget.steps))
    steps = budget.max_steps
    return paying if steps * paying.overflow <= MAX_OVERFLOW and paying.allows(steps) else budget
