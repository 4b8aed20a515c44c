"""How long the bytes of a message take in a simulated network, beside its latency.

Forwarders copy bytes as they come, so a payload takes up all its hops at once, and is as slow as the slowest.
"""

import math
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass

from p2pfl.core.wire import Message, encode_header
from p2pfl.simulation.events import EventQueue
from p2pfl.simulation.network.host import Direction
from p2pfl.simulation.network.spec import Conditions

_UP, _DOWN, _THROUGH = -3, -2, -1
_Port = tuple[int, int]
"""What payloads compete for: the two places of a hop; or a peer's place, with `_UP` for what it sends, `_DOWN` for what
it receives, or `_THROUGH` for what it forwards."""


def _throttles(direction: Direction) -> dict[_Port, float]:
    throttled = (peer for peer in direction.link.forwarders if peer.forwarding_rate < math.inf)
    return {(peer.place, _THROUGH): peer.forwarding_rate for peer in throttled}


class LinkBandwidth:
    """Each direction of each hop carries so many bytes a second. Only payloads take time."""

    def __init__(self, events: EventQueue, conditions: Conditions) -> None:
        self._events = events
        self._conditions = conditions
        self._payloads_until: dict[_Port, float] = defaultdict(float)

    def message_done(self, direction: Direction, message: Message) -> float:
        """Return when a message without a payload has passed that is sent now."""
        del direction, message
        return self._events.now

    def carry(self, direction: Direction, size: int, done: Callable[[], None]) -> None:
        """Begin a payload of `size` bytes, and call `done` when it has passed."""
        if self._conditions.edges is None:  # No other payload can be on the hop.
            self._events.add(self._events.now + size / self._conditions.bandwidth, done)
        else:
            self._events.add(self._occupy(self._payloads_until, direction, size), done)

    def update(self) -> None:
        """Take note that a connection has closed, or that an outage or a throttle has begun or ended."""

    def _ports(self, direction: Direction) -> dict[_Port, float]:
        """Return the ports that a direction's bytes pass, each with its bytes a second."""
        return dict.fromkeys(direction.hops, self._conditions.bandwidth) | _throttles(direction)

    def _occupy(self, busy_until: dict[_Port, float], direction: Direction, size: int) -> float:
        """Queue bytes at each port of a direction; return when they have passed all."""
        ports = self._ports(direction)
        for port, rate in ports.items():
            busy_until[port] = max(busy_until[port], self._events.now) + size / rate
        return max(busy_until[port] for port in ports)


class PeerBandwidth(LinkBandwidth):
    """Each peer sends so many bytes a second over all its links together, and receives as many.

    Payloads take turns. Small messages overtake them, as they do on real links, where they have a stream of their own,
    and delay the payloads that follow.
    """

    def __init__(self, events: EventQueue, conditions: Conditions) -> None:
        super().__init__(events, conditions)
        self._messages_until: dict[_Port, float] = defaultdict(float)

    def message_done(self, direction: Direction, message: Message) -> float:
        """See `LinkBandwidth`."""
        size = len(encode_header(message))
        direction.message_bytes += size
        self._occupy(self._payloads_until, direction, size)
        return self._occupy(self._messages_until, direction, size)

    def carry(self, direction: Direction, size: int, done: Callable[[], None]) -> None:
        """See `LinkBandwidth`."""
        self._events.add(self._occupy(self._payloads_until, direction, size), done)

    def _ports(self, direction: Direction) -> dict[_Port, float]:
        rates = self._conditions.rates
        goodput = self._conditions.overheads.goodput if self._conditions.overheads else 1.0
        ports = _throttles(direction)
        for sender, receiver in direction.hops:
            ports[sender, _UP] = goodput * (rates[sender][0] if rates else self._conditions.bandwidth)
            ports[receiver, _DOWN] = goodput * (rates[receiver][1] if rates else self._conditions.bandwidth)
        return ports


@dataclass
class _Flow:
    """A payload under way: the bytes that are `left`, and how many pass in a second."""

    direction: Direction
    done: Callable[[], None]
    left: float
    rate: float = 0.0


class FairBandwidth(PeerBandwidth):
    """Each peer has its own rates up and down. Its payloads share them by max-min fairness, much as under TCP.

    A payload rests during an outage, and is lost with its connection. Either frees its share for the others.
    """

    def __init__(self, events: EventQueue, conditions: Conditions) -> None:
        super().__init__(events, conditions)
        self._flows: list[_Flow] = []
        self._updated_at = 0.0
        self._next_end = 0
        """The number of the event that ends the next payload. Each change of the shares outdates the earlier ones."""

    def message_done(self, direction: Direction, message: Message) -> float:
        """See `LinkBandwidth`."""
        return super().message_done(direction, message) if self._conditions.shares_bandwidth else self._events.now

    def carry(self, direction: Direction, size: int, done: Callable[[], None]) -> None:
        """See `LinkBandwidth`."""
        self._flows.append(_Flow(direction, done, size * self._conditions.scale))
        self.update()

    def update(self) -> None:
        """See `LinkBandwidth`."""
        now = self._events.now
        self._flows = [flow for flow in self._flows if flow.direction.link.connected]
        for flow in self._flows:
            flow.left -= flow.rate * (now - self._updated_at)
            flow.rate = 0.0
        self._updated_at = now
        moving = [flow for flow in self._flows if flow.direction.link.out_until <= now]
        self._share(moving)
        self._next_end = self._events.next_number
        if moving:
            first = min(moving, key=lambda flow: flow.left / flow.rate)
            self._events.add(now + first.left / first.rate, self._end, first, self._next_end)

    def _share(self, flows: list[_Flow]) -> None:
        """Divide the narrowest port equally among its flows, then the narrowest of what is left, and so on."""
        ports = [self._ports(flow.direction) for flow in flows]
        free: dict[_Port, float] = {}
        users: dict[_Port, set[int]] = defaultdict(set)
        for index, rates in enumerate(ports):
            free |= rates
            for port in rates:
                users[port].add(index)
        while any(users.values()):
            share, narrowest = min((free[port] / len(indices), port) for port, indices in users.items() if indices)
            for index in list(users[narrowest]):
                flows[index].rate = share
                for port in ports[index]:
                    free[port] -= share
                    users[port].remove(index)

    def _end(self, flow: _Flow, number: int) -> None:
        if number == self._next_end:
            self._flows = [each for each in self._flows if each is not flow]
            self.update()
            flow.done()


def bandwidth_for(events: EventQueue, conditions: Conditions) -> LinkBandwidth:
    """Return the model of bandwidth that the conditions ask for."""
    if conditions.rates:
        return FairBandwidth(events, conditions)
    return (PeerBandwidth if conditions.shares_bandwidth else LinkBandwidth)(events, conditions)
