"""The timers of simulated peers.

A peer's machine, its protocol logic, sets a timer under a key, for a time on the peer's own clock. When that time has
come, the machine gets the input `TimerFired`.
"""

from p2pfl.core.machine import (
    CancelTimer,
    SetTimer,
    TimerFired,
)
from p2pfl.simulation.events import EventQueue
from p2pfl.simulation.network.host import Host, Timer
from p2pfl.simulation.network.machines import Machines


class Timers:
    """Sets and fires the timers of all peers, which are kept in `Host.timers`."""

    def __init__(self, events: EventQueue, machines: Machines) -> None:
        self._events = events
        self._machines = machines

    def set(self, peer: Host, effect: SetTimer) -> None:
        """Set a timer, in place of any earlier one with its key."""
        self._schedule(peer, effect.key, float(effect.at))

    def cancel(self, peer: Host, effect: CancelTimer) -> None:
        """Cancel a timer, if it is set."""
        peer.timers.pop(effect.key, None)

    def reschedule(self, peer: Host) -> None:
        """Schedule all timers of a peer again, after its clock has changed or its process was frozen."""
        for key, (due, _) in sorted(peer.timers.items(), key=lambda item: item[1]):
            self._schedule(peer, key, due)

    def _schedule(self, peer: Host, key: str, due: float) -> None:
        """Set a timer for the time `due` on the peer's own clock.

        Events cannot be taken out of the queue. So a timer remembers the number of its latest event, and `_fire`
        ignores the others.
        """
        number = self._events.next_number
        peer.timers[key] = Timer(due, number)
        self._events.add(peer.clock.virtual(due), self._fire, peer, key, number)

    def _fire(self, peer: Host, key: str, number: int) -> None:
        if key not in peer.timers or peer.frozen:  # It was canceled, or is rescheduled when the freeze ends.
            return
        due, latest_number = peer.timers[key]
        if latest_number == number:  # Else the timer was set again, and a later event fires it.
            del peer.timers[key]
            self._machines.feed(peer, TimerFired(key), earliest=due)
