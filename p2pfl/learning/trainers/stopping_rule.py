"""When a federation stops training early: once the members' mean held-out loss has not fallen for some rounds.

`losses` has that loss by the number of rounds trained. All members read the same from their average, and decide alike.
"""

from dataclasses import dataclass

from p2pfl.learning.trainers.shared_losses import LARGEST_LOSS


@dataclass(frozen=True)
class Stopping:
    """When to stop.

    Attributes:
        patience: the number of rounds without a lower held-out loss after which no more steps are made.
        rounds: the number of rounds with training.
        clip: the largest absolute value that a masked sum can represent.
    """

    patience: int
    rounds: int
    clip: float = LARGEST_LOSS

    def is_last(self, round: int) -> bool:
        """Return whether this is the last round with training."""
        return round == self.rounds - 1

    def is_over(self, round: int, losses: dict[int, float]) -> bool:
        """Return whether the losses show that patience is over."""
        return bool(losses) and self._is_patience_over(round, losses, max(losses))

    def may_be_over(self, round: int, losses: dict[int, float]) -> bool:
        """Return whether the others may have stopped because of an average that this member lacks."""
        return bool(losses) and self._is_patience_over(round, losses, round - 1)

    def _is_patience_over(self, round: int, losses: dict[int, float], latest: int) -> bool:
        """Return whether the lowest loss is `patience` rounds older than `latest`. In the last round, one is enough."""
        best_round = min(losses, key=lambda each: (losses[each], each))
        patience = 1 if self.is_last(round) else self.patience
        return latest - best_round >= patience
