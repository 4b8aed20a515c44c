"""The keep-alive of a connection, without I/O."""

from dataclasses import dataclass


@dataclass
class Pulse:
    """Decides when to ping a silent peer, and when to treat it as dead. All times are in seconds."""

    idle: float
    """Silence after which the peer is pinged."""
    answer: float
    """Silence after a ping that makes it dead."""
    heard: float
    """When something was last received."""
    asked: float | None = None
    """When the peer was pinged, if nothing has come since."""

    @property
    def deadline(self) -> float:
        """Time of the next check."""
        return self.heard + self.idle if self.asked is None else self.asked + self.answer

    def hear(self, now: float) -> None:
        """Record that something was received."""
        self.heard = now
        self.asked = None

    def is_dead(self, now: float) -> bool:
        """Return whether a ping was not answered in time."""
        return self.asked is not None and now >= self.deadline

    def is_due(self, now: float) -> bool:
        """Return whether to ping the peer now."""
        return self.asked is None and now >= self.deadline
