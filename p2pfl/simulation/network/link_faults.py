"""What the faults of `p2pfl.simulation.faults` do to the links of a simulated network.

The network calls `disturb` whenever a fault begins or ends, and closes the connections that a new fault `breaks`.
Faults name peers by their *place*, their index in the network.
"""

from collections.abc import Sequence

from p2pfl.simulation.faults import Cut, Delay, Duplicate, Fault, Loss, Partition, Reorder
from p2pfl.simulation.network.host import Direction, Link


def disturb(link: Link, faults: Sequence[Fault]) -> None:
    """Let a link behave as these faults say, and as no others do."""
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
    is_two_way_cut = isinstance(fault, Cut) and not fault.one_way
    is_noticed_partition = isinstance(fault, Partition) and not fault.silent
    return (is_two_way_cut or is_noticed_partition) and any(_blocks(fault, each) for each in link.directions)


def _add(fault: Fault, direction: Direction) -> None:
    match fault:
        case Cut() | Partition():
            direction.blocked = direction.blocked or _blocks(fault, direction)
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
    return peer is None or peer in (direction.sender.place, direction.receiver.place)


def _blocks(fault: Fault, direction: Direction) -> bool:
    sender = direction.sender.place
    receiver = direction.receiver.place
    match fault:
        case Cut(one_way=True):
            return (sender, receiver) == (fault.sender, fault.receiver)
        case Cut():
            return {sender, receiver} == {fault.sender, fault.receiver}
        case Partition(groups=groups):
            return any((sender in group) != (receiver in group) for group in groups)
    return False
