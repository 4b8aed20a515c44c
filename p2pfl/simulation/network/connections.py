"""How the links of a simulated network connect and break. They behave like those of `p2pfl.node.network.links`.

Each connection begins with a Hello from both sides. Then each side's machine, its protocol logic, is told `LinkUp`.
When the connection breaks, each is told `LinkDown`, and the link is dialed again, with pauses that grow.

An event carries the `epoch` of its connection, and is ignored if there is a newer one by then. An event for a frozen
peer goes to its `backlog`, and runs when the peer goes on. In lists with an entry for each end of a link,
`direction.side` is the sender's, and `direction.receiver_side` the other.
"""

from p2pfl.core.machine import (
    Disconnect,
    DropLink,
    LinkDown,
    LinkUp,
    Received,
    Seek,
)
from p2pfl.core.wire import Hello
from p2pfl.simulation.events import EventQueue
from p2pfl.simulation.network.bandwidth import LinkBandwidth
from p2pfl.simulation.network.host import FIRST_PAUSE, Direction, Host, Link
from p2pfl.simulation.network.machines import Machines
from p2pfl.simulation.network.routes import Routes

# Copies of constants in `p2pfl.node.network`, which opens sockets and is not imported here. A test compares them.
LONGEST_PAUSE = 30.0
"""The most seconds between two dials of a link. The pause doubles from `FIRST_PAUSE` up to this."""
PENALTY = 60.0
"""Seconds for which a peer refuses one that has misbehaved."""
GRACE = 1.0
"""Seconds from the misbehavior until the peer closes the link to the offender."""
FLUSH_TIMEOUT = 5.0
"""Seconds for which a peer that has finished lets its last messages travel."""

NO_ANSWER = 10.0
"""Seconds until a connection is closed on which a Hello was lost: the timeout of a dial."""
_FLUSH_INTERVAL = 0.25
"""Seconds between two looks at whether the last messages of a finished peer have arrived."""


class Connections:
    """Opens and closes the connections of all links. `charter` is the hash that each Hello carries."""

    def __init__(
        self,
        events: EventQueue,
        machines: Machines,
        bandwidth: LinkBandwidth,
        routes: Routes,
        charter: bytes,
        first_dial: float | None,
    ) -> None:
        self._events = events
        self._machines = machines
        self._bandwidth = bandwidth
        self._routes = routes
        self._charter = charter
        self._first_dial = FIRST_PAUSE if first_dial is None else first_dial

    # Opening

    def start(self, peer: Host) -> None:
        """Dial all neighbors of a peer that has just started."""
        for direction in peer.outgoing.values():
            direction.link.pause = FIRST_PAUSE
            direction.link.lead_through(())  # Its last path was not at fault.
            self._dial_after(direction.link, self._first_dial)

    def seek(self, peer: Host, effect: Seek) -> None:
        """Dial a further peer, and keep that link from now on."""
        if effect.peer not in peer.outgoing:
            self._dial_after(self._routes.add_link(peer, effect.peer), FIRST_PAUSE)

    def resume(self, peer: Host) -> None:
        """Dial the links that a frozen peer has lost. Only its neighbors' dials have backed off meanwhile."""
        for direction in peer.outgoing.values():
            if not direction.link.connected:
                direction.link.pause = FIRST_PAUSE
                self._dial_after(direction.link, FIRST_PAUSE)

    def _dial_after(self, link: Link, pause: float) -> None:
        """Dial after a random time from half the `pause` to all of it. This cancels the link's pending dial."""
        link.dial = self._events.next_number  # `_dial` ignores events with another number.
        self._events.add(self._events.now + pause * link.draw.uniform(0.5, 1.0), self._dial, link, link.dial)

    def _dial(self, link: Link, number: int) -> None:
        first, second = link.ends
        if number != link.dial or link.connected or not (first.running and second.running):
            return  # A peer that starts later dials then.
        if first.frozen or second.frozen or not self._routes.find(link, self._events.now):
            link.pause = min(2 * link.pause, LONGEST_PAUSE)
            self._dial_after(link, link.pause)
        elif max(link.banned_until) > self._events.now:
            ban_left = max(link.banned_until) - self._events.now
            self._dial_after(link, 2 * ban_left)  # Doubled, because the dial may come after half the pause.
        else:
            self._connect(link)

    def _connect(self, link: Link) -> None:
        link.epoch += 1
        link.connected = True
        link.pause = FIRST_PAUSE
        for direction in link.directions:
            direction.clear()
        for direction in link.directions:
            direction.control_at = self._events.now + 2 * direction.draw_latency()
            hello = Hello(self._charter, direction.sender.round)
            self._events.add(direction.control_at, self._greet, direction, link.epoch, hello)

    def _greet(self, direction: Direction, epoch: int, hello: Hello) -> None:
        """Let the receiver take the Hello of a new connection."""
        link = direction.link
        side = direction.receiver_side
        receiver = direction.receiver
        if receiver.frozen:
            receiver.backlog.append((self._greet, (direction, epoch, hello)))
            return
        if not direction.is_open(epoch, self._events.now):
            return
        if direction.blocked:
            self._events.add(self._events.now + NO_ANSWER, self.close, link, epoch, "no answer")
            return
        self._tell_down(link, epoch, side, "replaced by a newer connection")
        self._machines.feed(receiver, Received(direction.sender.peer, hello))
        if direction.is_open(epoch, self._events.now) and receiver.running:
            link.up[side] = True
            self._machines.feed(receiver, LinkUp(direction.sender.peer))

    # Closing

    def close(self, link: Link, epoch: int, reason: str) -> None:
        """Close the connection. Each side learns it after a latency; then the link is dialed again."""
        if epoch == link.epoch and link.connected:
            link.connected = False
            self._bandwidth.update()
            for direction in link.directions:
                at = max(self._events.now, link.out_until) + direction.draw_latency()
                self._events.add(at, self._tell_down, link, epoch, direction.receiver_side, reason)
            self._dial_after(link, link.pause)

    def reset(self, peer: Host) -> None:
        """Close all connections of a peer, and those that it forwards."""
        for link in (*(direction.link for direction in peer.outgoing.values()), *self._routes.through(peer)):
            self.close(link, link.epoch, "connection reset")

    def disconnect(self, peer: Host, effect: Disconnect) -> None:
        """Close the link to a peer that misbehaved, and refuse that peer for a while."""
        direction = peer.outgoing.get(effect.peer)
        if direction is None or direction.link.banned_until[direction.side] > self._events.now:
            return
        link = direction.link
        link.banned_until[direction.side] = self._events.now + PENALTY
        if link.up[direction.side]:
            link.up[direction.side] = False
            down = LinkDown(effect.peer, effect.error.reason)
            self._events.add(self._events.now, self._machines.deliver, peer, peer.incarnation, down)
        self._events.add(self._events.now + GRACE, self.close, link, link.epoch, "closed by the neighbor")

    def drop(self, peer: Host, effect: DropLink) -> None:
        """Close a link that a machine takes for dead, and dial it again."""
        direction = peer.outgoing.get(effect.peer)
        if direction is None:
            return
        if direction.link.up[direction.side]:
            self._events.add(
                self._events.now, self._machines.deliver, peer, peer.incarnation, LinkDown(effect.peer, effect.reason)
            )
        self._close_from(direction, "closed by the neighbor", tell=True)
        self._dial_after(direction.link, direction.link.pause)

    def finish(self, peer: Host) -> None:
        """Close the links of a peer that has finished, each once everything on it has arrived."""
        for direction in peer.outgoing.values():
            direction.link.up[direction.side] = False
            if direction.link.connected:
                self._flush(direction, direction.link.epoch, self._events.now + FLUSH_TIMEOUT)

    def _flush(self, direction: Direction, epoch: int, latest: float) -> None:
        """Close the link if its messages have arrived or the time `latest` has come; else look again soon."""
        if not direction.undelivered or self._events.now >= latest:
            self.close(direction.link, epoch, "closed by the neighbor")
        else:
            self._events.add(self._events.now + _FLUSH_INTERVAL, self._flush, direction, epoch, latest)

    def crash(self, peer: Host, *, silent: bool) -> None:
        """Break the links of a peer that has crashed, and those that it forwards. If `silent`, nobody is told."""
        for direction in peer.outgoing.values():
            self._close_from(direction, "connection reset", tell=not silent)
        for link in self._routes.through(peer):
            if silent:  # Each end finds out by its heartbeats, and dials then.
                link.connected = False
                self._bandwidth.update()
                if not any(link.up):
                    self._dial_after(link, NO_ANSWER)
            else:
                self.close(link, link.epoch, "connection reset")

    def _close_from(self, direction: Direction, reason: str, *, tell: bool) -> None:
        """Close the connection from the sender's side. The receiver learns it if `tell`, and if it is reachable."""
        link = direction.link
        link.up[direction.side] = False
        if link.connected:
            link.connected = False
            self._bandwidth.update()
            if tell and not direction.blocked:
                at = max(self._events.now, link.out_until) + direction.draw_latency()
                self._events.add(at, self._tell_down, link, link.epoch, direction.receiver_side, reason)

    def _tell_down(self, link: Link, epoch: int, side: int, reason: str) -> None:
        """Tell the machine on one side that the link is down, if it was told that it is up."""
        peer, other = link.ends[side], link.ends[1 - side]
        if peer.frozen:
            peer.backlog.append((self._tell_down, (link, epoch, side, reason)))
        elif epoch == link.epoch and link.up[side]:
            link.up[side] = False
            self._machines.feed(peer, LinkDown(other.peer, reason))
