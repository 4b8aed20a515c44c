"""Differential privacy of a single training example: how much a member's local steps reveal.

A local step releases the sum of a minibatch's gradients, each of L2 norm `clip` at most, plus noise. Each example is in
a minibatch independently of all others, with a probability of at most `rate`, and nobody knows which examples were
drawn (Poisson sampling). That reduces the cost of a step; `sampled_divergence` has the formula.

With `privacy.examples.rate`, two runs are *neighbors* if one member has one example more. The member also releases its
number of examples, once and with noise, and uses only that noisy count. With `samples_min` the number is public, and in
the neighboring run the example's gradient is zero in every step.

Renyi divergences of one order add up over the count and all steps, even if a step depends on earlier results (Mironov
2017, arXiv 1702.07476, proposition 1).
"""

import math
from bisect import bisect_left
from dataclasses import dataclass
from functools import cache, lru_cache

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.privacy import SAMPLING_ERROR, max_allowed
from p2pfl.core.privacy_account import conversion_cost
from p2pfl.core.terms import ExampleTerms, TrainingTerms

ORDERS = (*range(2, 129), 160, 192, 256, 384, 512, 768, 1024)
"""The orders of the Renyi divergences. Only whole orders have an exact formula. Epsilon is the minimum over all orders;
those above 128 matter only for a small epsilon, so a guessed selection is enough."""
COUNT_NOISE = 60.0
"""The deviation of the noise in a member's count of its examples, times epsilon. At epsilon 3 that is 20 examples, and
the steps need 0.3% more noise to pay for it."""
_MAX_PARAMETERS = 2**40
"""More values than any model has. `least_noise` allows for the sampling errors of so many."""


@lru_cache(maxsize=256)
def sampled_divergence(rate: float, noise: float) -> tuple[float, ...]:
    """Return, for each of `ORDERS`, the Renyi divergence between a step with an example and the step without it.

    For a whole order a it is log(A) / (a - 1) with

        A = sum over k from 0 to a of  binomial(a, k) (1 - rate)^(a - k) rate^k exp((k^2 - k) / (2 noise^2))

    (Mironov, Talwar and Zhang 2019, arXiv 1908.10530, section 3.3). The exponential is the k-th moment of the ratio of
    a shifted Gaussian to the unshifted one. It is the same for the discrete Gaussian, because k times a whole shift is
    whole. The divergence in the other direction is not larger: the proof is by a reflection, which maps whole numbers
    to whole numbers.

    Args:
        rate: the probability that an example is in a step, above 0 and at most 1.
        noise: the standard deviation, as a multiple of the sensitivity.
    """
    return tuple(max(0.0, log_moment(rate, noise, order)) / (order - 1) for order in ORDERS)


def log_moment(rate: float, noise: float, order: int) -> float:
    """Return log(A) of `sampled_divergence`: the divergence of one order, times the order minus 1."""
    if rate >= 1.0:
        return (order * order - order) / (2.0 * noise * noise)
    log_in, log_out = math.log(rate), math.log1p(-rate)
    terms: list[float] = [
        log_binomial + k * log_in + (order - k) * log_out + (k * k - k) / (2.0 * noise * noise)
        for k, log_binomial in enumerate(_log_binomials(order))
    ]
    largest = max(terms)
    return largest + math.log(math.fsum(math.exp(term - largest) for term in terms))


@cache
def _log_binomials(order: int) -> tuple[float, ...]:
    binomials = [1]
    for k in range(order):
        binomials.append(binomials[-1] * (order - k) // (k + 1))
    return tuple(math.log(binomial) for binomial in binomials)


def count_deviation(epsilon: float) -> float:
    """Return the standard deviation of the noise in a member's count of its examples, in examples."""
    return min(max(COUNT_NOISE / epsilon, 1.0), 2.0**24)  # within what the sampler can draw


@dataclass(frozen=True, slots=True)
class ExampleBudget:
    """How much the count and all local steps together may reveal of one example.

    Attributes:
        noise: the standard deviation of the noise in a step's sum of gradients, as a multiple of the sensitivity.
        epsilon: the limit.
        delta: the probability that the guarantee may fail.
        rate: the largest probability of any member that an example is in a step.
        steps: the local steps in a round.
        values: the length of the gradient.
        count_deviation: the standard deviation of the noise in the number of examples; None if that number is public.
        max_order: the highest order at which the divergences hold; see `p2pfl.core.fitted_noise`.
        overflow: what each step takes of delta for having a capacity; 0 if it has none. See `p2pfl.core.step_capacity`.
    """

    noise: float
    epsilon: float
    delta: float
    rate: float
    steps: int
    values: int
    count_deviation: float | None = None
    max_order: int = ORDERS[-1]
    overflow: float = 0.0

    @classmethod
    def of(cls, terms: ExampleTerms, training: TrainingTerms, values: int) -> ExampleBudget:
        """Return the budget that terms give to a model with this many values."""
        rate = terms.largest_rate(training.batch_size)
        deviation = None if terms.rate is None else count_deviation(terms.epsilon)
        return cls(terms.noise, terms.epsilon, terms.delta, rate, training.local_steps, values, deviation)

    @property
    def orders(self) -> tuple[int, ...]:
        """Those of `ORDERS` at which the divergences hold."""
        return tuple(order for order in ORDERS if order <= self.max_order)

    def divergences(self, steps: int) -> list[float]:
        """Return, for each of `ORDERS`, the Renyi divergence of the count and this many steps together.

        One example changes the count by 1. Under a discrete Gaussian of deviation d, that costs a / (2 d^2) at the
        order a (Canonne, Kamath and Steinke 2020, theorem 4). Above `max_order` the divergence counts as infinite.
        """
        count_rho = 0.0 if self.count_deviation is None else 1 / (2 * self.count_deviation**2)
        of_one_step = zip(ORDERS, sampled_divergence(self.rate, self.noise), strict=True)
        return [
            order * count_rho + steps * divergence if order <= self.max_order else math.inf
            for order, divergence in of_one_step
        ]

    def spent(self, steps: int) -> float:
        """Return the epsilon of the count and this many steps; infinity if their sampling errors exceed delta."""
        if steps <= 0 and self.count_deviation is None:
            return 0.0
        noise_values = steps * self.values + 1  # one more for the count
        # Each drawn value is within `SAMPLING_ERROR` of the exact noise in total variation. These distances add up, and
        # a distance d adds (1 + e^epsilon) d to delta. What is left of delta is for the exact noise.
        sampling_delta = (1.0 + math.exp(self.epsilon)) * noise_values * SAMPLING_ERROR
        delta = self.delta - sampling_delta - steps * self.overflow
        if delta <= 0:
            return math.inf
        divergences = zip(ORDERS, self.divergences(steps), strict=True)
        return max(0.0, min(divergence + conversion_cost(order, delta) for order, divergence in divergences))

    def allows(self, steps: int) -> bool:
        """Return whether this many local steps stay within the budget."""
        return self.spent(steps) <= self.epsilon

    @property
    def max_steps(self) -> int:
        """The largest number of local steps that the budget allows, up to 2^62."""
        # If n steps are the most allowed, the first refused number is n + 1. Its index in 1, 2, 3, ... is n.
        return bisect_left(range(1, 2**62), True, key=lambda steps: not self.allows(steps))

    @property
    def max_rounds(self) -> int:
        """The largest number of rounds that the budget allows."""
        return max_allowed(lambda rounds: self.allows(rounds * self.steps))


def least_noise(epsilon: float, delta: float, rate: float, steps: int) -> float:
    """Return the least `privacy.examples.noise` of three digits that pays for the noisy count and this many steps.

    Args:
        epsilon: the budget, above 0 and at most `p2pfl.core.terms.MAX_EPSILON`.
        delta: the probability that the guarantee may fail.
        rate: `privacy.examples.rate`.
        steps: the local steps of all rounds together.

    Raises:
        InvalidConfig: no noise below 1,000 is enough.
    """
    noises = [float(f"{digits}e{exponent}") for exponent in range(-4, 1) for digits in range(100, 1000)]

    def is_enough(noise: float) -> bool:
        budget = ExampleBudget(noise, epsilon, delta, rate, 1, _MAX_PARAMETERS, count_deviation(epsilon))
        return budget.allows(max(1, steps))

    place = bisect_left(noises, True, key=is_enough)
    if place == len(noises):
        raise InvalidConfig(
            f"epsilon = {epsilon:g} is too small for {steps} local steps with any noise; raise it, or lower the rounds"
        )
    return noises[place]
