"""One member's part in a veto against stopping a training early.

Members decide when to stop from losses that they append to their vectors and average (`shared_losses.py`). Any member
can falsify these. So `StoppingTrainer` checks each decision against the member's own held-out examples. If they
contradict it, the member has an *objection*, and writes a *veto* into its vectors. A member that sees a veto in an
average writes one too, so that a liar cannot take it out again.
"""

import math
import secrets

from p2pfl.learning.trainers.shared_losses import VETO, SharedLosses
from p2pfl.learning.vector import Vector

OBJECTS = "this member objects to the end of training: the members' mean loss contradicts what it has seen itself"
VETOED = (
    "a member has vetoed the end of training: all rounds train, and in the last each member contributes the average "
    "that was best on its own held-out examples; either a member cheats, or the members' data differ widely"
)


class Veto:
    """Whether this member vetoes the stop. Once either attribute is set, it stays set.

    Attributes:
        has_objection: whether this member itself has found a reason for a veto.
        was_seen: whether an average has shown a veto.

    Args:
        shared: reads the values behind the model in a vector.
        clip: the largest absolute value that a masked sum can represent.
    """

    def __init__(self, shared: SharedLosses, clip: float) -> None:
        self.has_objection = False
        self.was_seen = False
        self._shared = shared
        self._clip = clip
        self._sent = 0.0
        """The value that this member last wrote at `VETO`."""

    @property
    def is_raised(self) -> bool:
        """Whether this member has to write a veto into every vector."""
        return self.has_objection or self.was_seen

    def read(self, vector: Vector, mixed: bool) -> bool:
        """Return whether the vector has a veto that the other members see too, and remember if it has."""
        # If the last round gave no average (not `mixed`), this member gets its own vector back. A veto that it wrote
        # there has reached nobody.
        is_undelivered = not mixed and not self.was_seen and math.isclose(vector[VETO], self._sent, rel_tol=1e-5)
        has_veto = self._shared.has_veto(vector) and not is_undelivered
        self.was_seen |= has_veto
        return has_veto

    def write(self, vector: Vector) -> None:
        """Write a veto into a vector, in place."""
        # The value is random, so that a liar cannot cancel it by adding the opposite.
        self._sent = self._clip * secrets.SystemRandom().uniform(0.05, 0.25)
        vector[VETO] = self._sent

    def notes(self) -> list[str]:
        """Return what the operator should know, the more important first."""
        return [note for note, applies in ((VETOED, self.was_seen), (OBJECTS, self.has_objection)) if applies]
