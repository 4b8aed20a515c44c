"""Compares the members' scripts and local modules by salted hashes. A difference only gives a warning.

A peer exchanges hashes with its neighbors whenever a script connects. A file counts if both have it; no name is sent.
On a graph, a peer passes on whose file differs from its own, and neighbors with its version of that file do likewise.
"""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Annotated, ClassVar

import trio
from pydantic import Field

from p2pfl.core.charter import Charter
from p2pfl.core.ids import PeerId
from p2pfl.core.text import printable
from p2pfl.node.jobs.training.hash_exchange import HashExchange, salted
from p2pfl.node.jobs.training.script.messages import MAIN, MAX_CODE_FILES
from p2pfl.node.network.requests import Hash
from p2pfl.node.network.transport import PeerTransport

PROTOCOL = "/p2pfl/code/1"
DIFFERS = (
    "this member's code differs from that of {members} in {files}; if one is an old version, update it and start that "
    "script again; if they are meant to differ, give p2pfl.join compare_code=False"
)
WAIT_SECONDS = 3.0
"""How long a script's first round waits for answers. Later ones still give their warning."""
MAX_PASSED_ON = 512
_FILES_SHOWN = 8


@dataclass(frozen=True)
class CodeHashes:
    """The request and its answer.

    Attributes:
        pairs: for each file the hash of its name, and that of its content.
        differing: the hash of a name, and a member with another version than the sender, by its rank among the ids.
    """

    kind: ClassVar[int] = 1
    pairs: Annotated[tuple[tuple[Hash, Hash], ...], Field(max_length=MAX_CODE_FILES)]
    differing: Annotated[tuple[tuple[Hash, int], ...], Field(max_length=MAX_PASSED_ON)]


class SameCode:
    """Finds the members with other code, and names each to `warn` once for each script. Only trio's thread uses it."""

    def __init__(
        self, charter: Charter, transport: PeerTransport, neighbors: Collection[PeerId], warn: Callable[[str], None]
    ) -> None:
        self._salted = partial(salted, charter, PROTOCOL)
        self._exchange = HashExchange(transport, PROTOCOL, CodeHashes, self._message, self._take)
        self._neighbors = neighbors
        self._warn = warn
        members = sorted(charter.members, key=lambda member: member.peer_id)
        self._names = [member.name for member in members]
        self._places = {PeerId(member.peer_id): place for place, member in enumerate(members)}
        self._distant = {place for peer, place in self._places.items() if peer not in (*neighbors, transport.identity)}
        self._news = trio.Event()
        self.give({}, "")

    def give(self, digests: Mapping[str, str], script: str) -> None:
        """Take a new script's `Hello.code` and its name."""
        self._own = {self._salted(key): self._salted(key, digest) for key, digest in digests.items()}
        self._files = {self._salted(key): f"the script {script}" if key == MAIN else key for key in digests}
        self._differing: set[tuple[bytes, int]] = set()
        self._named: set[int] = set()
        self._has_asked = False

    def serve(self, nursery: trio.Nursery) -> None:
        """Answer others from now on. The transport must run."""
        self._nursery = nursery
        self._exchange.transport.set_stream_handler(PROTOCOL, self._exchange.answer)
        nursery.start_soon(self._pass_on)

    async def compare(self) -> None:
        """Ask the neighbors, and warn of the differences."""
        answered = trio.Event()

        async def ask() -> None:
            await self._ask_neighbors()
            answered.set()

        self._nursery.start_soon(ask)
        with trio.move_on_after(WAIT_SECONDS):
            await answered.wait()
        self._has_asked = True
        self._tell()

    async def _ask_neighbors(self) -> None:
        if not self._own:
            return
        async with trio.open_nursery() as nursery:
            for peer in self._neighbors:
                nursery.start_soon(self._exchange.ask, peer)

    async def _pass_on(self) -> None:
        """Tell the neighbors of new differences. These only grow, so the telling ends."""
        while True:
            await self._news.wait()
            self._news = trio.Event()
            await self._ask_neighbors()

    def _message(self) -> CodeHashes:
        return CodeHashes(tuple(self._own.items()), tuple(sorted(self._differing)[:MAX_PASSED_ON]))

    def _take(self, peer: PeerId, message: CodeHashes) -> None:
        is_equal = {file: content == self._own[file] for file, content in message.pairs if file in self._own}
        differing = {(file, self._places[peer]) for file in is_equal if not is_equal[file]}
        # A neighbor speaks for itself, so that nobody can slander it.
        differing |= {
            (file, place) for file, place in message.differing if is_equal.get(file) and place in self._distant
        }
        if differing - self._differing:
            self._differing |= differing
            self._news.set()
            if self._has_asked:
                self._tell()

    def _tell(self) -> None:
        files_by_place: dict[int, list[str]] = {}
        for file, place in self._differing:
            if place not in self._named:
                files_by_place.setdefault(place, []).append(self._files[file])
        self._named.update(files_by_place)
        members_by_files: dict[str, list[str]] = {}
        for place, files in sorted(files_by_place.items()):
            more = f" and {len(files) - _FILES_SHOWN} more" if len(files) > _FILES_SHOWN else ""
            members_by_files.setdefault(", ".join(sorted(files)[:_FILES_SHOWN]) + more, []).append(self._names[place])
        for shown, members in members_by_files.items():
            self._warn(DIFFERS.format(members=", ".join(sorted(members)), files=printable(shown)))
