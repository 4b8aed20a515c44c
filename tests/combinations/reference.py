"""What the manual's rules make of the sums that a job has had. It uses numpy, and nothing of p2pfl.

From the job it takes only what chance decides: who was in which sum, DP's random draws, and how far a site that was
away has caught up.
"""

from dataclasses import dataclass

import numpy as np

from tests.combinations.problem import (
    ADAM,
    CLIP_NORM,
    MIN_STEPS,
    MOMENTUM,
    NOISE,
    RATE,
    START,
    extrapolated,
    gradient_of,
    plain,
    within_range,
)


@dataclass(frozen=True)
class Turn:
    """One round of one site.

    Attributes:
        outcome: as in the trace.
        members: the sites in the round's sum.
        start: the model from which the script has trained; None if it has not.
        gradients: those of its steps.
        noise: what it has drawn for member-level DP, in units of the deviation.
    """

    outcome: str
    members: tuple[int, ...]
    start: np.ndarray | None
    gradients: list
    noise: np.ndarray | float = 0.0


class Sgd:
    momentum = 0.0

    def step(self, gradient):
        self.momentum = MOMENTUM * self.momentum + gradient
        return RATE * self.momentum


class Adam:
    def __init__(self):
        self.first, self.second = np.zeros((2, *START.shape))
        self.steps = self.taken_at = 0

    def step(self, gradient):
        beta1, beta2 = ADAM["betas"]
        self.steps += 1
        self.first = beta1 * self.first + (1 - beta1) * gradient
        self.second = beta2 * self.second + (1 - beta2) * gradient**2
        size = np.sqrt(self.second / (1 - beta2**self.steps)) + ADAM["eps"]
        return ADAM["lr"] * self.first / (1 - beta1**self.steps) / size

    def take_shape(self, seconds, weights, *, has_own_bias):
        """Take the shape of the second moments that the members of a sum have had."""
        if self.steps < self.taken_at + MIN_STEPS:
            return
        self.taken_at = self.steps
        for tensor in [np.s_[..., :-1]] if has_own_bias else [np.s_[..., :-1], np.s_[..., -1:]]:
            sent = (_relative(seconds[tensor].mean(axis)) ** 0.25 for axis in (2, 1))
            rows, columns = (_relative(np.average(each, 0, weights) ** 4) for each in sent)
            own = self.second[tensor]
            own[:] = np.maximum(own.mean() * np.outer(rows, columns), own / len(seconds))


def _relative(values):
    return values / values.mean(-1, keepdims=True)


def _clipped(model, base):
    return base + (model - base) * CLIP_NORM / max(CLIP_NORM, np.linalg.norm(model - base))


class Site:
    """`base` is its last average, `start` the model from which it trains next, and `sent` what it offers to a sum."""

    def __init__(self, number, row):
        self.number, self.row = number, row
        self.base = self.start = self.sent = START.astype(float)
        self.optimizer = Adam() if "adam" in row else Sgd()
        self.momentum = self.correction = 0.0
        self.rounds_without_sum = 0
        self.moments = None
        # Personal layers have `spectral` by default. On a ring, that takes shared moments, or a trial.
        has_default = "personal" in row and "exact" in row and "adam" in row
        self.extrapolates_own = ("spectral" in row or has_default) and "ring" in row
        self.starts_ahead = ("spectral" in row or ("personal" in row and "exact" in row)) and "ring" not in row
        self.common_start = None
        self.members = 0

    def start_ahead(self, round, turn, averages):
        """Make the outer step of `spectral` in groups. `averages` are those of the round before."""
        if round % 3 == 0 or round >= 0.8 * self.row.rounds:
            is_average = any(np.array_equal(self.start, self.with_own_bias(each)) for each in averages)
            has_fetched = "groups" not in self.row and is_average
            self.common_start = self.start if round == 0 or self.members or has_fetched else None
        elif self.members and self.common_start is not None:
            ahead = extrapolated(self.start, self.common_start, 2 * self.members)
            if turn.start is not None:  # Rounding decides whether a weight with a tiny update counts as unchanged.
                ahead = np.where(np.abs(self.start - self.common_start) < self.row.tolerance / 10, turn.start, ahead)
            self.start = self.common_start = ahead
        else:
            self.common_start = None
        self.members = 0

    def with_own_bias(self, model):
        return np.column_stack([model[:, :-1], self.sent[:, -1]]) if self.row.has_own_bias else model

    def train(self, round, turn):
        if self.moments is not None:
            self.optimizer.take_shape(*self.moments, has_own_bias=self.row.has_own_bias)
            self.moments = None
        model = self.start
        for noisy in turn.gradients:
            model = model - self.optimizer.step(noisy if "dp-sgd" in self.row else gradient_of(model, self.number))
        trained = model
        if self.rounds_without_sum < 2:
            model = model + self.correction
            self.correction = 0.9 * self.correction
        if self.extrapolates_own and round < self.row.join:
            model = within_range(extrapolated(model, self.start, 3), trained)
        self.sent = _clipped(model, self.start) if "member-dp" in self.row else model

    def upload(self, turn):
        if "member-dp" not in self.row:
            return self.sent
        return _clipped(self.sent, self.base) + turn.noise * NOISE * CLIP_NORM / np.sqrt(2)  # Two members are honest.

    def adopt(self, average, members):
        self.members = members
        gain = 0.5 if self.extrapolates_own else self.row.gain
        self.base = self.with_own_bias(average)
        self.correction = self.correction + 0.9 * gain * (self.base - self.sent)
        self.rounds_without_sum = 0
        self.start, self.momentum = self.row.outer_step(self.start, self.base, self.momentum)

    def miss(self, turn, average):
        """Go on after a round whose sum lacks this site. An update that may be in a sum is dropped."""
        kept = self.with_own_bias(self.base) if turn.outcome == "void" else self.sent
        if turn.outcome == "late":
            kept = self.with_own_bias(average + kept - self.base)
            self.base = self.with_own_bias(average)
        self.rounds_without_sum += 1
        self.start, self.momentum = self.row.outer_step(self.start, kept, self.momentum, is_missed=True)

    def come_back(self, turn, averages):
        """Go on as before, or from one of the averages made meanwhile, with or without the update that was kept."""
        self.moments = None
        self.members = 0
        choices = [(self.base, self.start)]
        for base in map(self.with_own_bias, averages):
            choices += [(base, base), (base, self.with_own_bias(base + self.start - self.base))]
        self.base, self.start = min(choices, key=lambda choice: np.abs(choice[1] - turn.start).max())


def replay(row, rounds, weights):
    """Return the sites' starts of each round, and their last averages before and after each round.

    `rounds` has the `Turn` of each site that was there, by its number. Both results are [rounds, sites, *START.shape].
    """
    sites = [Site(number, row) for number in range(row.sites)]
    starts, bases, made = [], [[site.base for site in sites]], []
    last_seen = dict.fromkeys(range(row.sites), -1)
    unspecified_until = dict.fromkeys(range(row.sites), 0)
    for round, turns in enumerate(rounds):
        for number, turn in turns.items():
            site = sites[number]
            if last_seen[number] < round - 1 and turn.start is not None:
                site.come_back(turn, [each for sums in made[last_seen[number] + 1 :] for each in sums.values()])
                if row.outer_step is not plain:  # No rule says which momentum it has now.
                    unspecified_until[number] = min(round + row.memory, row.join + 1)
            if round < unspecified_until[number] and turn.start is not None:
                site.start, site.momentum = turn.start, turn.start - site.base
            if round >= row.join:
                site.correction = 0.0
            last_seen[number] = round
            if site.starts_ahead:
                site.start_ahead(round, turn, made[-1].values() if made else ())
            site.train(round, turn)
        starts.append([site.start for site in sites])
        made.append(_average(row, sites, turns, weights))
        if round == row.join:
            for site in sites:
                site.start, site.momentum = site.base, 0.0
        bases.append([site.base for site in sites])
    return np.array(starts), np.array(bases)


def _average(row, sites, turns, weights):
    """Make a round's sums, and return their averages by their members."""
    averages = {}
    for members in {turn.members for turn in turns.values() if turn.outcome == "full"}:
        shares = [weights[number] for number in members]
        averages[members] = np.average([sites[number].upload(turns[number]) for number in members], 0, shares)
        if "adam" in row and "exact" in row:
            seconds = np.array([sites[number].optimizer.second for number in members])
            for number in members:
                sites[number].moments = seconds, shares
    for number, turn in turns.items():
        if turn.outcome == "full" or (turn.outcome == "late" and "fedavgm" in row):
            sites[number].adopt(averages[turn.members], len(turn.members))
        else:
            sites[number].miss(turn, averages.get(turn.members))
    return averages
