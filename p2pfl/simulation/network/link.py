"""The state of the link between two simulated peers. `connections.py` and `lanes.py` change it as events happen.

A link lasts for the whole run, and has one *connection* after the other. Each of its two directions has two *lanes*:
the control lane for small messages, and the bulk lane for messages with a payload, such as a model.
"""

import math
import random
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field

from p2pfl.core.machine import Payload
from p2pfl.core.wire import Message
from p2pfl.simulation.chance import stream
from p2pfl.simulation.network.host import Host
from p2pfl.simulation.network.spec import Conditions

# Copies of constants in `p2pfl.node.network`, which opens sockets and is not imported here. A test compares them.
FIRST_PAUSE = 0.1
"""Seconds before a link is dialed for the first time."""
MAX_BULK = 4
"""How many payloads may wait on a link."""


@dataclass
class Direction:
    """One direction of a link: the messages under way from `sender` to `receiver`.

    Attributes:
        link: the link.
        side: the sender's index in `link.ends`.
        sender: the peer at one end.
        receiver: the peer at the other end.
        draw: the source of randomness for this direction.
        loss: the rate at which messages are lost. This and the next four values follow from the current faults.
        delay: seconds that each message takes longer.
        duplicate: the rate at which messages arrive twice.
        reorder: the longest random delay of a message in seconds, so that others overtake it.
        blocked: whether all messages are lost.
        control_at: when the last message on the control lane arrives. The next one does not overtake it.
        control: the number of messages on the control lane.
        queue: messages with payloads that wait for the bulk lane.
        busy: whether a message is on the bulk lane.
    """

    link: "Link"
    side: int
    sender: Host
    receiver: Host
    draw: random.Random
    loss: float = 0.0
    delay: float = 0.0
    duplicate: float = 0.0
    reorder: float = 0.0
    blocked: bool = False
    control_at: float = 0.0
    control: int = 0
    queue: deque[tuple[Message, Payload]] = field(default_factory=lambda: deque(maxlen=MAX_BULK))
    busy: bool = False

    @property
    def receiver_side(self) -> int:
        """The receiver's index in `link.ends`."""
        return 1 - self.side

    def draw_latency(self) -> float:
        """Draw the seconds that a message takes under the current faults."""
        seconds = self.draw.lognormvariate(self.link.log_latency, self.link.latency_spread) + self.delay
        return seconds + self.draw.uniform(0.0, self.reorder) if self.reorder else seconds

    def draw_loss(self) -> bool:
        """Draw whether a message that is sent now is lost."""
        if self.blocked or not self.link.connected:
            return True
        return self.loss > 0 and self.draw.random() < self.loss

    def is_open(self, epoch: int, now: float) -> bool:
        """Return whether the connection of this epoch still stands, and the receiver does not refuse the sender."""
        link = self.link
        return epoch == link.epoch and link.connected and link.banned_until[self.receiver_side] <= now

    def clear(self) -> None:
        """Drop all messages under way."""
        self.control = 0
        self.control_at = 0.0
        self.busy = False
        self.queue.clear()

    @property
    def undelivered(self) -> int:
        """How many messages are under way or queued."""
        return self.control + len(self.queue) + self.busy


class Link:
    """The link of two peers. Each side has its own view of whether the link is up.

    Attributes:
        ends: the two peers.
        directions: the direction from the first peer to the second, and back.
        log_latency: the mean of the logarithm of the seconds that a message takes.
        latency_spread: its standard deviation.
        epoch: the number of the current connection. Events that belong to an earlier connection are ignored.
        connected: whether there is a connection.
        up: for each side, whether its machine was told that the link is up.
        banned_until: for each side, the time until which it refuses the other.
        pause: seconds before the next dial.
        dial: the number of the event that dials next.
    """

    def __init__(self, first: Host, second: Host, conditions: Conditions, seed: int) -> None:
        self.ends = (first, second)
        names = f"{first.place}-{second.place}"
        self.draw = stream(seed, f"link/{names}")
        self.directions = (
            Direction(self, 0, first, second, stream(seed, f"way/{names}")),
            Direction(self, 1, second, first, stream(seed, f"way/{names}/back")),
        )
        self.log_latency = math.log(conditions.latency)
        self.latency_spread = conditions.spread
        self.epoch = 0
        self.connected = False
        self.up = [False, False]
        self.banned_until = [-math.inf, -math.inf]
        self.pause = FIRST_PAUSE
        self.dial = 0
        for direction in self.directions:
            direction.sender.outgoing[direction.receiver.peer] = direction


def links_between(peers: Sequence[Host], conditions: Conditions, seed: int) -> list[Link]:
    """Return a link for each two peers of which one names the other as a neighbor."""
    places = {peer.peer: peer.place for peer in peers}
    pairs = set()
    for peer in peers:
        for neighbor in peer.spec.neighbors:
            other = places[neighbor]
            pairs.add((min(peer.place, other), max(peer.place, other)))
    return [Link(peers[first], peers[second], conditions, seed) for first, second in sorted(pairs)]
