"""The timers of a protocol, on trio's clock. Its machine sets and cancels them by name, through `driver.py`."""

from collections.abc import Callable

import trio

from p2pfl.core.ids import Seconds
from p2pfl.core.machine import TimerFired


class Timers:
    """Any number of named timers, served by one task."""

    def __init__(self) -> None:
        self._due_at: dict[str, Seconds] = {}
        self._wait = trio.CancelScope()
        """Ends at the earliest timer, or before it: most timers are put off or cancelled long before they are due."""

    def set(self, key: str, at: Seconds) -> None:
        """Set a timer, or move it if it is set."""
        self._due_at[key] = at
        if at < self._wait.deadline:  # noqa: PLR1730 - setting it takes time, even to the same value
            self._wait.deadline = at

    def cancel(self, key: str) -> None:
        """Cancel a timer, if it is set."""
        self._due_at.pop(key, None)

    async def run(self, feed: Callable[[TimerFired], None]) -> None:
        """Pass each timer to `feed` when it is due, until cancelled."""
        while True:
            earliest = min(self._due_at.values(), default=float("inf"))
            with trio.move_on_at(earliest) as self._wait:
                await trio.sleep_forever()
            now = trio.current_time()
            for key in [key for key, at in self._due_at.items() if at <= now]:
                # The timers handled before this one may have cancelled or moved it.
                if self._due_at.get(key, float("inf")) <= now:
                    del self._due_at[key]
                    feed(TimerFired(key))
