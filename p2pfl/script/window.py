"""Ends a script's round between two steps when `training.window` is over.

All ranks must make the same number of steps, or their collective operations would hang. So rank 0's clock decides.
"""

from collections.abc import Callable, Mapping
from time import monotonic
from typing import Protocol, runtime_checkable

from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.node.jobs.training.script.values import Values
from p2pfl.script.warning import Mistake

IGNORES_WINDOW = Mistake(
    "window-ignored",
    "{round} went on beyond training.window = {seconds:g} s, so the others wait or go on without this member",
    "train in `for batch in federation.batches(loader)`, which ends in time",
)


@runtime_checkable
class Ranks(Protocol):
    """What a `Link` has in addition if several ranks share it."""

    @property
    def is_first_rank(self) -> bool:
        """Whether this process is rank 0."""

    @property
    def rank(self) -> int:
        """The number of this process, from 0."""

    def decide(self, own: bool) -> bool:
        """Return rank 0's value. All ranks call it together."""

    def gather(self, own: Values) -> list[Values]:
        """Return the values of each rank. All ranks call it together."""

    def share(self, tensors: Mapping[str, RawTensor], load: Callable[[Mapping[str, RawTensor]], None]) -> None:
        """Let each rank `load` rank 0's tensors. All ranks call it together."""


class Window:
    """The time of one round, which begins now, or with the first call of `begin`.

    Args:
        seconds: `training.window`; 0 for no limit.
        ranks: None if the script is one process.
    """

    def __init__(self, seconds: float, ranks: Ranks | None) -> None:
        self._seconds = seconds
        self._ranks = ranks
        self._began = monotonic()
        self._last_asked = self._began
        self._has_begun = False

    def begin(self) -> None:
        """Note that the script begins to train. Until now it has validated and saved the previous round's model."""
        if not self._has_begun:
            self._has_begun = True
            self._began = self._last_asked = monotonic()

    def is_over(self) -> bool:
        """Return whether no further step may begin. All ranks call it after each step."""
        if not self._seconds:
            return False
        self._last_asked = monotonic()
        is_over = self._last_asked - self._began >= self._seconds
        return is_over if self._ranks is None else self._ranks.decide(is_over)

    def is_ignored(self) -> bool:
        """Return whether the script has worked for more than a whole window since it last called `is_over`."""
        return 0 < self._seconds < monotonic() - self._last_asked
