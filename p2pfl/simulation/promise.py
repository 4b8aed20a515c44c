"""The bounds that a charter promises for an average, even if members lie. `distance.py` checks simulated runs by them.

They are those of docs/design/secure-averaging.md. They are computed here a second time, independently of the code that
enforces them (`p2pfl.gossip.norm_bound`), so that a mistake there is noticed.

The *survivors* are the members whose updates are in a sum. Members sum either whole models, or their *changes* from a
*base*, the last average. A masked sum encodes each value as an integer of fixed size, a *word*. After the rounds with
training, members may average some more to end with the same model.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.ids import Round
from p2pfl.core.machine import Vector
from p2pfl.core.trace import RoundEnded

Values = NDArray[np.float64]

MAX_STEP_IN_NORMS = 4
"""In training, a peer's base moves by at most this many times `clip_norm` for each round."""
LIARS_UPDATE_IN_NORMS = 3.5
"""If members prove the lengths of their updates, a liar can still pass one of this many times `clip_norm`."""
ROUNDING = 1e-4
"""The allowance for the rounding errors of float32 in one value."""


class Range(NamedTuple):
    """The smallest and the largest value of each parameter, float64 [parameters] each."""

    low: Values
    high: Values


@dataclass(frozen=True)
class Upload:
    """What an honest member contributed to a sum: its weight, its model, and the base if it sent the change from it."""

    weight: float
    model: Values
    base: Vector | None


@dataclass(frozen=True)
class Promise:
    """The settings of a charter that bound its averages.

    Attributes:
        initial: the common initial model, float32 [parameters].
        members: how many members the consortium has.
        rounds: the number of rounds with local training.
        clip: the largest value that a masked sum of whole models represents; infinite without masks.
        change_clip: the same for a sum of changes, which has words of 16 bits.
        least_sum: the fewest members that a sum may have.
        least_weight: the smallest weight of a member, where the largest is 1.
        clip_norm: the largest L2 norm of an update; 0 for no limit.
        has_median: whether members take the median over the groups' averages.
        are_measured: whether members prove that no update is longer than `clip_norm`.
        means: the rounds in which members take the mean over the groups' averages.
        spare_rounds: the rounds after training that are kept for a graph's join, and have its masked sum.
    """

    initial: Vector
    members: int
    rounds: int
    clip: float
    change_clip: float
    least_sum: int
    least_weight: float = 1.0
    clip_norm: float = 0.0
    has_median: bool = False
    are_measured: bool = False
    means: frozenset[int] = frozenset()
    spare_rounds: int = 0

    def radius(self, round: Round) -> float:
        """Return how far from the initial model an average of this round may be: as far as honest members can lead it.

        After t rounds of training that is R = t C min((t + 1) / 2, N f). C is `clip_norm`, N is the number of members,
        and f is the largest share of one member in a sum. A median over groups doubles it. `p2pfl.gossip.total_bound`
        derives this: round k moves an average by at most k C, and each of the t N updates by at most f C.
        """
        if not self.clip_norm:
            return math.inf
        trained_rounds = min(round + 1, self.rounds)
        largest_share = 1 / (1 + (self.least_sum - 1) * self.least_weight)
        radius = trained_rounds * self.clip_norm * min((trained_rounds + 1) / 2, self.members * largest_share)
        if self.has_median:
            radius *= 2
        error_of_value = self.rounding(is_change=True) + ROUNDING  # in one round
        return radius + (round + 1) * math.sqrt(len(self.initial)) * error_of_value

    def rounding(self, *, is_change: bool) -> float:
        """Return the largest error of a value of an average, from the words in which it is summed."""
        if math.isinf(self.clip):
            return 0.0
        resolution = self.change_clip / 2**15 if is_change else self.clip / 2**31  # signed words of 16 or 32 bits
        # The sum must fit into a word, so each member may use only 1 / members of its range, in coarser steps. The
        # average is that sum divided by the weights, which enlarges the error. The factor 2 is a margin.
        return 2 * self.members * resolution / self.least_weight

    def largest_value(self, round: int, weight: float, *, is_change: bool) -> float:
        """Return the absolute value at which the contribution of a member with this weight is clipped."""
        if round >= self.rounds + self.spare_rounds:
            return math.inf  # The sums after training have no masks, so nothing is clipped.
        return (self.change_clip if is_change else self.clip) / weight

    def longest_checked_step(self, honest: int, survivors: int) -> float:
        """Return how far an average may be from the base, if members prove the lengths of their updates."""
        liars = survivors - honest
        return (honest + LIARS_UPDATE_IN_NORMS * liars) / survivors * self.clip_norm

    def range_of_average(
        self, ended: RoundEnded, honest: Sequence[Upload], survivors: int, range_of_round: Mapping[int, Range]
    ) -> Range:
        """Return where each value of an average may lie.

        Args:
            ended: the trace's record of the round.
            honest: the uploads of the honest survivors; at least one.
            survivors: the number of all survivors, liars included.
            range_of_round: by round, the range of the honest uploads in all groups.
        """
        models = np.stack([upload.model for upload in honest])  # [honest, parameters]
        base = honest[0].base
        error = self.rounding(is_change=base is not None) + 1e-5 * (1 + np.abs(models).max(axis=0))
        anywhere = Range(np.full_like(models[0], -math.inf), np.full_like(models[0], math.inf))
        is_after_training = ended.settling and ended.round >= self.rounds + self.spare_rounds

        # A mean over groups: other groups may have liars. The check `MeansComputed` covers these rounds.
        if ended.round in self.means:
            return anywhere
        # A median over groups stays within the range of all honest members.
        if self.has_median and not is_after_training:
            low, high = range_of_round[ended.round]
            return Range(low - error, high + error)
        # Members take the median of the uploads after training. An honest majority keeps it in its range.
        if is_after_training and 2 * len(honest) > survivors:
            return Range(models.min(axis=0) - error, models.max(axis=0) + error)
        # The ordinary case: all survivors are honest, and the average is their weighted mean.
        if len(honest) == survivors:
            weights = np.array([upload.weight for upload in honest])
            mean = weights @ models / weights.sum()
            return Range(mean - error, mean + error)
        # A liar is in the sum. Only the size of the masked words limits the average, and nothing does without masks.
        if is_after_training:
            return anywhere
        middle = np.zeros_like(models[0]) if base is None else base.astype(np.float64)
        largest = (self.clip if base is None else self.change_clip) / self.least_weight + error
        return Range(middle - largest, middle + largest)
