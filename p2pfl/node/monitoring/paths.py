"""Through whom a peer reaches the other members. It writes that to a file, for commands, jobs and the web UI.

Links between others are their own claims. So this changes reports and warnings, and nothing else.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import combinations
from pathlib import Path
from typing import Protocol, runtime_checkable

from pydantic import Field, ValidationError

from p2pfl.core.charter import BaseCharter
from p2pfl.core.errors import P2pflError
from p2pfl.core.ids import PeerId
from p2pfl.core.settings import Settings
from p2pfl.node.disk.home import Home
from p2pfl.node.disk.port_lock import has_peer
from p2pfl.node.disk.store import write_quickly

PATHS_FILE = "paths.json"
POLL_SECONDS = 1.0
FORWARDER_CAN_ALWAYS = "a forwarder sees sizes and times, and can make the members behind it absent"
FORWARDER_CAN = f"{FORWARDER_CAN_ALWAYS} or suspended, which lets it estimate their updates"
ADD_A_LINK = "for a second path, have a port opened between the two sides, or use a relay"


@runtime_checkable
class KnowsPaths(Protocol):
    """A transport that owns its connections, unlike that of a job's process."""

    identity: PeerId
    is_connected: Callable[[PeerId], bool]
    path_to: Callable[[PeerId], tuple[PeerId, ...]]
    member_links: Callable[[], set[tuple[PeerId, PeerId]]]


class Paths(Settings):
    """A peer's view of the network, by members' names.

    Attributes:
        through: for each member that is connected through others, the forwarders, from this peer outward.
        broken: the last path to a member that has ended or was replaced, until that member connects directly.
        links: the direct links among all members.
        splits: for each member whose loss would split the network, those that would be cut off from this peer; for
            this peer itself, from the largest part.
        me: this peer's member.
    """

    through: dict[str, tuple[str, ...]] = Field(default_factory=dict)
    broken: dict[str, tuple[str, ...]] = Field(default_factory=dict)
    links: frozenset[tuple[str, str]] = frozenset()
    splits: dict[str, tuple[str, ...]] = Field(default_factory=dict)
    me: str = ""

    def forwarded_pairs(self, members: Collection[str]) -> list[tuple[str, str]]:
        """Return the pairs of these members that have a shortest path through this peer."""
        neighbors = _neighbors(self.links)
        from_me = _distances(neighbors, self.me)
        hops = {name: _distances(neighbors, name) for name in members if from_me.get(name)}
        return [
            (one, other) for one, other in combinations(hops, 2) if hops[one][other] == from_me[one] + from_me[other]
        ]

    def lines_for(self, members: Iterable[str]) -> list[str]:
        """Return the last and the present path to each of these members. The last one has often caused a fault."""
        return [
            f"the path to {name} {verb} through {', '.join(paths[name])}"
            for name in members
            for verb, paths in (("led", self.broken), ("leads", self.through))
            if name in paths
        ]

    def cut_off(self, me: str, staying: Collection[str]) -> list[str]:
        """Return those of the staying members that this one is connected to only through members that leave."""
        kept = [link for link in self.links if all(end in staying for end in link)]
        lost = _part_of(_neighbors(self.links), me) - _part_of(_neighbors(kept), me)
        return sorted(lost.intersection(staying)) if me in staying else []

    def split_lines(self) -> list[str]:
        """Return a line for each member whose loss would split the network."""
        return [f"the loss of {name} would cut off {', '.join(cut)}" for name, cut in self.splits.items()]


def advice_to_connect(charter: BaseCharter) -> str:
    """Return what to do about a member that others are connected to, while this peer is not."""
    step = "set forwarding=true with `p2pfl change`"
    if charter.forwarding:
        step = "check that no member on the way has forwarding = false in peer.toml"
    return f"{step}; or have a port opened at one end"


def last_paths(folder: Path) -> Paths:
    """Return what the peer of a member's folder last knew, even if it has ended since."""
    with suppress(OSError, ValidationError):  # The file is not synced, so a crash can lose or damage it.
        return Paths.model_validate_json((folder / PATHS_FILE).read_bytes())
    return Paths()


def present_paths(home: Home) -> Paths:
    """Return the paths of a member's running peer; none if it does not run."""
    return last_paths(home.path) if has_peer(home) else Paths()


async def keep_paths(folder: Path, charter: BaseCharter, transport: object) -> None:
    """Keep the file in a member's folder up to date, until cancelled. Without forwarding, remove an earlier one."""
    import trio  # noqa: PLC0415 - commands that only read the file start faster without it

    if not (charter.forwarding and isinstance(transport, KnowsPaths)):
        with suppress(OSError):
            (folder / PATHS_FILE).unlink()
        return
    names = {PeerId(member.peer_id): member.name for member in sorted(charter.members, key=lambda each: each.name)}
    written = last_paths(folder)
    known_links: set[tuple[str, str]] = set()
    splits: dict[str, tuple[str, ...]] = {}
    while True:
        links = {(names[one], names[other]) for one, other in transport.member_links()}
        if links != known_links:
            known_links, splits = links, splits_of(links, names[transport.identity])
        paths = Paths(splits=splits, links=frozenset(links), me=names[transport.identity])
        for peer, name in names.items():
            hops = tuple(names[hop] for hop in transport.path_to(peer))
            if transport.is_connected(peer):
                if not hops:
                    continue
                paths.through[name] = hops
            newest_first = (hops, written.through.get(name), written.broken.get(name))
            if ended := [path for path in newest_first if path and path != paths.through.get(name)]:
                paths.broken[name] = ended[0]
        if paths != written:
            with suppress(OSError, P2pflError):  # A report must not end the peer.
                write_quickly(folder / PATHS_FILE, paths.model_dump_json().encode())
                written = paths
        await trio.sleep(POLL_SECONDS)


def splits_of(links: Collection[tuple[str, str]], me: str) -> dict[str, tuple[str, ...]]:
    """Return `Paths.splits`: the articulation points of this member's component. A standing peer has no networkx."""
    neighbors = _neighbors(links)
    connected = _part_of(neighbors, me)
    splits = {}
    for lost in sorted(connected):
        parts = list(_components(neighbors, connected - {lost}))
        if len(parts) > 1:
            kept = max(parts, key=lambda part: (me in part, len(part)))
            splits[lost] = tuple(sorted(connected - kept - {lost}))
    return splits


def _neighbors(links: Iterable[tuple[str, str]]) -> dict[str, set[str]]:
    neighbors: dict[str, set[str]] = defaultdict(set)
    for one, other in links:
        neighbors[one].add(other)
        neighbors[other].add(one)
    return neighbors


def _distances(neighbors: Mapping[str, set[str]], start: str) -> dict[str, int]:
    distances = {start: 0}
    reached = [start]
    for member in reached:  # The list grows meanwhile.
        for neighbor in neighbors[member] - distances.keys():
            distances[neighbor] = distances[member] + 1
            reached.append(neighbor)
    return distances


def _part_of(neighbors: Mapping[str, set[str]], member: str) -> set[str]:
    return next(part for part in _components(neighbors, {member, *neighbors}) if member in part)


def _components(neighbors: Mapping[str, set[str]], members: set[str]) -> Iterator[set[str]]:
    unseen = set(members)
    while unseen:
        part = [min(unseen)]
        unseen.remove(part[0])
        for member in part:  # The list grows meanwhile.
            reached = neighbors[member] & unseen
            unseen -= reached
            part.extend(reached)
        yield set(part)
