"""The monotonic clock of a simulated peer.

There are two kinds of time: the network's *virtual* time, and what a peer's own clock shows. The peer's protocol sees
only the latter, which has an arbitrary origin, and which faults can make jump or run at another rate.
"""

import math


class Clock:
    """Converts between virtual time and what one peer's clock shows, both in seconds."""

    def __init__(self) -> None:
        self._since = 0.0
        """The virtual time since which it runs evenly."""
        self._shown_then = 0.0
        self._rate = 1.0
        """How many seconds it advances in a virtual second."""
        self._latest = -math.inf
        """What it showed last."""

    def restart(self, now: float, shown: float) -> None:
        """Let it show `shown` at the virtual time `now`, whatever it showed before. It keeps its rate."""
        self._since = now
        self._shown_then = shown
        self._latest = -math.inf

    def read(self, now: float, earliest: float = -math.inf) -> float:
        """Return what it shows at the virtual time `now`: at least `earliest`, and never less than before."""
        shown = self._shown_then + self._rate * (now - self._since)
        self._latest = max(self._latest, earliest, shown)
        return self._latest

    def virtual(self, shown: float) -> float:
        """Return the virtual time at which it shows `shown`."""
        return self._since + (shown - self._shown_then) / self._rate

    def skew(self, now: float, rate: float, jump: float) -> None:
        """Let it jump ahead by `jump` seconds, and from then on run `rate` seconds a second."""
        self._shown_then = self.read(now) + jump
        self._since = now
        self._rate = rate
