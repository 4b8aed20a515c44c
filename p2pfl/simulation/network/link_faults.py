"""What the faults of `p2pfl.simulation.faults` do to the links of a simulated network.

The network calls `disturb` whenever a fault begins or ends, and closes the connections that a new fault `breaks`.
Faults name peers by their *place*, their index in the network. A fault of any hop is one of the whole link.
"""

from collections.abc import Sequence

from p2pfl.simulation.faults import Cut, Delay, Duplicate, Fault, Freeze, Loss, Outage, Partition, Reorder, Tamper
from p2pfl.simulation.network.host import Direction, Hops, Link


def disturb(link: Link, faults: Sequence[Fault]) -> None:
    """Let a link behave as these faults say, and as no others do."""
    link.out_until = max((_holds_until(fault, link) for fault in faults), default=0.0)
    link.tampering = {each.how: each.until for each in faults if isinstance(each, Tamper) and _passes(link, each.peer)}
    for direction in link.directions:
        direction.loss = 0.0
        direction.delay = 0.0
        direction.duplicate = 0.0
        direction.reorder = 0.0
        direction.blocked = False
        for fault in faults:
            _add(fault, direction)


def breaks(fault: Fault, link: Link) -> bool:
    """Return whether a fault closes a link's connection when it begins. Most faults leave it standing."""
    if isinstance(fault, Tamper):
        return fault.how == "refuse" and _passes(link, fault.peer)
    is_two_way_cut = isinstance(fault, Cut) and not fault.one_way
    is_noticed_partition = isinstance(fault, Partition) and not fault.silent
    return (is_two_way_cut or is_noticed_partition) and any(_blocks(fault, each.hops) for each in link.directions)


def is_cut(first: int, second: int, faults: Sequence[Fault], now: float) -> bool:
    """Return whether these faults leave two peers no direct connection."""
    hops = ((first, second), (second, first))
    is_out = any(isinstance(each, Outage) and now < each.until and _crosses(hops, each.peers) for each in faults)
    return is_out or any(_blocks(each, hops) for each in faults)


def _passes(link: Link, place: int) -> bool:
    return any(peer.place == place for peer in link.forwarders)


def _holds_until(fault: Fault, link: Link) -> float:
    """Return until when a fault holds up all bytes of a link; 0 if it does not."""
    match fault:
        case Outage(peers=peers) if _crosses(link.directions[0].hops, peers):
            return fault.until
        case Freeze() if _passes(link, fault.peer):
            return fault.until
    return 0.0


def _crosses(hops: Hops, side: Sequence[int]) -> bool:
    return any((sender in side) != (receiver in side) for sender, receiver in hops)


def _add(fault: Fault, direction: Direction) -> None:
    match fault:
        case Cut() | Partition():
            direction.blocked = direction.blocked or _blocks(fault, direction.hops)
        case Loss() if _concerns(fault.peer, direction):
            direction.loss = 1 - (1 - direction.loss) * (1 - fault.rate)
        case Delay() if _concerns(fault.peer, direction):
            direction.delay += fault.seconds
        case Duplicate() if _concerns(fault.peer, direction):
            direction.duplicate = max(direction.duplicate, fault.rate)
        case Reorder() if _concerns(fault.peer, direction):
            direction.reorder = max(direction.reorder, fault.seconds)


def _concerns(peer: int | None, direction: Direction) -> bool:
    """Return whether a fault of this peer's links applies to a direction. None stands for all peers."""
    return peer is None or any(peer in hop for hop in direction.hops)


def _blocks(fault: Fault, hops: Hops) -> bool:
    match fault:
        case Cut(one_way=True):
            return (fault.sender, fault.receiver) in hops
        case Cut():
            return (fault.sender, fault.receiver) in hops or (fault.receiver, fault.sender) in hops
        case Partition(groups=groups):
            return any(_crosses(hops, group) for group in groups)
    return False
