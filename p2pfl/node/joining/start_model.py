"""The members agree on the model with which they begin under a charter that continues an earlier one.

Each brings the model along that it had at the end of its last round. Usually all have the same. A member that missed
the last rounds, or that is new, takes over the others' model.
"""

import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager

import trio

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig, P2pflError, RemoteError, TransportError
from p2pfl.core.ids import PeerId
from p2pfl.core.trace import State
from p2pfl.crypto.identity import Identity
from p2pfl.node.disk.home import Home
from p2pfl.node.disk.run_files import START_FILE
from p2pfl.node.disk.start_file import Start, start_in, start_path
from p2pfl.node.disk.store import write_quickly
from p2pfl.node.joining.exchange import DIAL_SECONDS, ignore_lane, ignore_refusal, transport_under, unwrapped
from p2pfl.node.joining.protocol import PROTOCOL, DraftServer, fetch_file, fetch_start
from p2pfl.node.monitoring.status_file import STATUS_FILE, Progress
from p2pfl.node.network.transport import DuplexStream

RETRY = 0.5
"""Seconds between two rounds of questions. A guess."""
PATIENCE = 30.0
"""How long to wait for members who do not answer, in seconds, once enough have the same model. A guess: the others
change to the new charter at the end of the same round."""
LINGER = 5.0
"""How long to stay for members who have answered and not yet asked, in seconds. A guess: running peers never ask."""


def agreed_start(
    home: Home,
    charter: Charter,
    identity: Identity,
    veterans: Collection[str],
    absent: Collection[str],
    tell: Callable[[str], None],
) -> None:
    """Agree with the other members on the model to begin with, and write it into the run folder. Does it only once.

    Args:
        home: the member, under the new charter.
        charter: that charter.
        identity: the member's key.
        veterans: the members of the earlier charter, whose peers change to this one now; empty if that is not known.
        absent: those of them who were away when this peer changed. Nobody waits for them if others have a model.
        tell: called with a line when others are missing.

    Raises:
        P2pflError: nobody has a model, or the network cannot be used.
    """
    if (home.run_path / START_FILE).exists():
        return
    with unwrapped():
        trio.run(_Handover(home, charter, identity, veterans, absent, tell).agree)


class _Handover:
    def __init__(
        self,
        home: Home,
        charter: Charter,
        identity: Identity,
        veterans: Collection[str],
        absent: Collection[str],
        tell: Callable[[str], None],
    ) -> None:
        self._home, self._charter, self._tell = home, charter, tell
        self._others = {PeerId(member.peer_id): member for member in charter.members}
        del self._others[identity.peer_id]
        # New members have no model, so nobody needs to wait for them.
        self._awaited = {peer for peer, member in self._others.items() if not veterans or member.name in veterans}
        self._absent = {peer for peer, member in self._others.items() if member.name in absent}
        self._transport = transport_under(home, charter, identity)
        self._starts: dict[PeerId, Start] = {}

    async def agree(self) -> None:
        run, failure = self._home.run_path, None
        async with self._transport.run(self._home.config.listen, ignore_lane, ignore_refusal):
            server = DraftServer(lambda: None, lambda: start_path(run), self._charter)
            self._transport.set_stream_handler(PROTOCOL, server.serve)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._transport.keep_reachable, self._home.config.announce)
                try:
                    await self._settle(start_in(start_path(run)))
                    await self._linger(server)
                except P2pflError as error:  # raised below, outside the nursery, which would put it into a group
                    failure = error
                nursery.cancel_scope.cancel()
        if failure is not None:
            self._note(outcome="failed", reason=str(failure))
            raise failure

    async def _settle(self, own: Start) -> None:
        """Ask the others until all have answered, or enough have and the rest takes too long; then take the model."""
        began, told = trio.current_time(), False
        while True:
            await self._ask_all()
            chosen, votes = self._choice(own)
            waited = trio.current_time() - began
            # More members than may collude must have the model, unless the others cannot be asked.
            is_enough = votes > self._charter.averaging.colluders
            missing = self._awaited - self._starts.keys() - (self._absent if is_enough else set())
            if not missing or (is_enough and waited > PATIENCE):
                break
            if waited > self._charter.deadlines.start:
                if chosen.rounds >= 0:
                    break
                raise TransportError("no member with the trained model answers; start the peer again when they run")
            if not told:
                told = True
                names = sorted(self._others[peer].name for peer in missing)
                patience = PATIENCE if is_enough else self._charter.deadlines.start
                who = f"version {self._charter.version}: waits at most {patience:g} s for {', '.join(names)}"
                self._tell(f"{who}, to agree on the model to begin with")
                self._note(waiting=tuple(names), waits_until=time.time() + patience)
            await trio.sleep(RETRY)
        await self._take(own, chosen)

    async def _linger(self, server: DraftServer) -> None:
        """Stay until the others have asked too. Else they wait while this peer loads its data, and miss rounds."""
        with trio.move_on_after(LINGER):
            is_known = False
            while not is_known:
                is_known = self._starts.keys() <= server.know_start
                await trio.sleep(RETRY)  # also for the last answer to arrive

    def _note(self, **values: object) -> None:
        """Write the status file, as the running peer will."""
        now, charter = time.time(), self._charter.hash().hex()
        progress = Progress(written_at=now, started_at=now, charter=charter, state=State.LINKING)
        text = progress.model_copy(update=values).model_dump_json(indent=1)
        write_quickly(self._home.run_path / STATUS_FILE, text.encode())

    def _choice(self, own: Start) -> tuple[Start, int]:
        """Return the model to begin with, and how many have it: the latest one that more members have than collude."""
        votes = Counter([own, *self._starts.values()])
        del votes[Start()]
        if not votes:
            return Start(), 0
        return max(votes.items(), key=lambda item: (item[1] > self._charter.averaging.colluders, item[0], item[1]))

    async def _ask_all(self) -> None:
        async with trio.open_nursery() as nursery:
            for peer in self._others.keys() - self._starts.keys():
                nursery.start_soon(self._ask, peer)

    async def _ask(self, peer: PeerId) -> None:
        try:
            async with self._stream_to(peer) as stream:
                self._starts[peer] = await fetch_start(stream)
        except (RemoteError, TransportError):
            return  # it still runs under the earlier charter, or not at all

    async def _take(self, own: Start, chosen: Start) -> None:
        target, source = self._home.run_path / START_FILE, start_path(self._home.run_path)
        if chosen.rounds < 0:
            return  # nobody has trained yet: all begin with the charter's initial model
        if chosen == own and source is not None:
            source.replace(target)
            return
        until = trio.current_time() + self._charter.deadlines.start
        while True:
            # Those who have it may be starting their peers now, which closes their connections for a moment.
            for peer in [peer for peer, start in self._starts.items() if start == chosen]:
                try:
                    async with self._stream_to(peer) as stream:
                        await fetch_file(stream, START_FILE, target, chosen.sha256)
                        return
                except (RemoteError, TransportError, InvalidConfig) as error:
                    if trio.current_time() > until:
                        raise TransportError(f"cannot get the model to begin with: {error}") from error
            await trio.sleep(RETRY)

    @asynccontextmanager
    async def _stream_to(self, peer: PeerId) -> AsyncIterator[DuplexStream]:
        await self._transport.connect(peer, self._others[peer].addresses, DIAL_SECONDS)
        stream = await self._transport.open_stream(peer, PROTOCOL)
        try:
            yield stream
        finally:
            await stream.reset()
