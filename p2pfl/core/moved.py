"""Says how much of a member's own data is in the vector that it sends into a sum."""

from enum import IntEnum


class Moved(IntEnum):
    """What local steps have changed. A vector hides another in a sum only if it is at least as high in this order.

    The numbers are in adverts and checkpoints.
    """

    NOTHING = 0
    """The vector is the round's start, which others know."""
    STATISTICS = 1
    """Only buffers, Adam's moments or a held-out loss are new, as with a learning rate of 0."""
    PARAMETERS = 2
    """The member has trained."""
