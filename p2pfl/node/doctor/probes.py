"""Visits the other members, dialing them as a peer would.

If this member's peer is not running, the doctor also listens at its addresses, so that others can dial back and their
doctors get answers.
"""

import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace

import trio

from p2pfl.core.charter import BaseCharter, Charter, Member
from p2pfl.core.errors import RemoteError, TransportError
from p2pfl.core.ids import PeerId, Seconds
from p2pfl.core.wire import MAX_ADDRESSES
from p2pfl.crypto.identity import Identity
from p2pfl.node.disk.home import Home
from p2pfl.node.disk.port_lock import LOOK, has_peer, has_served
from p2pfl.node.doctor.findings import Environment
from p2pfl.node.libp2p.circuits import Needs
from p2pfl.node.libp2p.forwarding import ForwardingTerms
from p2pfl.node.libp2p.host import Libp2pTransport
from p2pfl.node.libp2p.host_factory import ChannelTerms
from p2pfl.node.monitoring import reach
from p2pfl.node.monitoring.doctor_messages import MemberInfo
from p2pfl.node.monitoring.doctor_protocol import PROTOCOL, Answers, DoctorServer, ask_member
from p2pfl.node.monitoring.paths import present_paths
from p2pfl.node.network.addresses import relay_ids
from p2pfl.node.network.site import Site
from p2pfl.node.network.transport import IncomingLane, LaneKind

DIAL_TIMEOUT = Seconds(10.0)
"""Time-out for each address. A peer gives the same time to all addresses of a member together."""
MAX_AT_ONCE = 8
"""Members visited at the same time. With more, they would slow each other's speed measurement. A guess."""
RETRY = 2.0
"""Seconds between two visits to a member that does not answer yet. A guess."""
LINGER = 3 * (DIAL_TIMEOUT + RETRY)
"""Seconds that a doctor stays once it has found some members only through others. Their searches pass through it."""


@dataclass(frozen=True)
class Visit:
    """The result of visiting one member.

    Attributes:
        failures: the error for each address that failed.
        answers: the member's answers; None if it gave none.
        fault: why it gave none, if it could be dialed.
        is_reached_by_others: whether a chain of other members' connections has led to it.
        path: the forwarders through which this member's running peer, or else the doctor, is connected to it.
        may_be_forwarded: whether a chain has led to it, and this member's peer would use that, but has not tried.
    """

    failures: Mapping[str, Exception]
    answers: Answers | None = None
    fault: Exception | None = None
    is_reached_by_others: bool = False
    path: tuple[str, ...] = ()
    may_be_forwarded: bool = False


class Visits:
    """Visits to all other members of a charter or a draft.

    Args:
        home: this member's folder.
        charter: the charter. It need not be signed yet, because signatures do not change its hash.
        identity: this member's key.
        environment: the clock and the versions to use.
        listens: whether to listen during the visits.
        peer_runs: whether this member's peer runs, and so listens itself.
    """

    def __init__(
        self,
        home: Home,
        charter: BaseCharter,
        identity: Identity,
        environment: Environment,
        *,
        listens: bool,
        peer_runs: bool,
    ) -> None:
        self._home = home
        self._charter = charter
        self._environment = environment
        self._listens = listens
        self._peer_runs = peer_runs
        self._uses_forwarding = bool(charter.forwarding) and home.config.forwarding
        self._others = [member for member in charter.members if member.peer_id != identity.peer_id]
        # The doctor connects just as the peer will: with the charter's cipher suite, if that is to encrypt the channel.
        has_suite_channel = charter.security.channel == "suite"
        terms = ChannelTerms(charter.security.suite, charter.hash()) if has_suite_channel else None
        self._transport = Libp2pTransport(
            identity.seed(),
            charter.roster(),
            terms,
            relay=home.config.relay,
            relays=relay_ids(charter.relays or ()),
            needs=_relay_needs(charter),
            site=Site.of(home.config, home.path),
            forwarding=ForwardingTerms.of(charter, home.config, is_visit=True),
        )
        addresses = {PeerId(member.peer_id): member.addresses for member in self._others}
        self._server = DoctorServer(self._info, addresses, self._transport.probe)
        self._reach = reach.Reach(self._transport, charter.roster())
        self._reached: set[PeerId] = set()
        self._visits: dict[str, Visit] = {}
        self._limit = trio.CapacityLimiter(MAX_AT_ONCE)

    @property
    def results(self) -> Mapping[str, Visit]:
        """The last visit to each member, by name."""
        reached = {member.name for member in self._others if member.peer_id in self._reached}
        paths = present_paths(self._home).through
        # A standing peer dials all members, so it has a path wherever one works. `p2pfl peer` dials only some.
        has_tried = self._peer_runs and has_served(self._home)
        return {
            name: replace(
                visit,
                is_reached_by_others=name in reached,
                path=() if visit.answers and not visit.path else paths.get(name, visit.path),
                may_be_forwarded=name in reached and self._uses_forwarding and not has_tried,
            )
            for name, visit in self._visits.items()
        }

    async def make(self, wait: float, tell: Callable[[str], None]) -> None:
        """Visit every member once; then wait for the missing ones.

        Args:
            wait: how long to keep visiting members who did not answer, and to answer those who have not visited us yet,
                in seconds; 0 to visit each member once.
            tell: called with a line that names the missing members, whenever they change.

        Raises:
            TransportError: the network cannot be used at all.
        """
        listen = self._home.config.listen if self._listens else ()
        async with self._transport.run(listen, _ignore_lane, _ignore_refusal):
            self._transport.set_stream_handler(PROTOCOL, self._server.serve)
            self._transport.set_stream_handler(reach.PROTOCOL, self._reach.serve)
            async with trio.open_nursery() as nursery:
                if self._listens:
                    nursery.start_soon(self._transport.keep_reachable, self._home.config.announce)
                await self._visit_all(self._others)
                if wait:
                    with trio.move_on_after(wait) as scope:
                        if self._listens:
                            nursery.start_soon(self._cancel_when_peer_starts, scope, tell)
                        await self._wait_for_missing(tell)
                nursery.cancel_scope.cancel()

    async def _cancel_when_peer_starts(self, scope: trio.CancelScope, tell: Callable[[str], None]) -> None:
        """End the wait as soon as this member's peer starts, because the doctor occupies its port."""
        while not has_peer(self._home):
            await trio.sleep(LOOK)
        tell("waiting no longer: this member's peer starts, and needs the port")
        scope.cancel()

    async def _wait_for_missing(self, tell: Callable[[str], None]) -> None:
        reported: list[str] = []
        leaves_at = math.inf
        while missing := [member.name for member in self._others if not self._is_done(member)]:
            visits = self.results
            if all(visits[name].path for name in missing):
                return
            if all(visits[name].may_be_forwarded and visits[name].answers is None for name in missing):
                leaves_at = min(leaves_at, trio.current_time() + LINGER)
                if trio.current_time() >= leaves_at:
                    return
            if missing != reported:
                tell(f"waiting for {', '.join(missing)}")
                reported = missing
            await trio.sleep(RETRY)
            await self._visit_all([each for each in self._others if self._visits[each.name].answers is None])

    def _is_done(self, member: Member) -> bool:
        """Return whether a member has answered us, and needs no more answers from us.

        A running peer asks no questions. A doctor does, and must still find us here.
        """
        answers = self._visits[member.name].answers
        if answers is None:
            return False
        has_asked_all_questions = PeerId(member.peer_id) in self._server.done
        return answers.info.serves == "peer" or has_asked_all_questions

    async def _visit_all(self, members: list[Member]) -> None:
        async with trio.open_nursery() as nursery:
            for member in members:
                nursery.start_soon(self._visit, member)
        self._reached |= await self._reach.connected()  # It asks nobody if all are connected to this member.
        # Only peers forward, and doctors do not.
        has_forwarder = any(each.answers and each.answers.info.serves == "peer" for each in self._visits.values())
        if self._uses_forwarding and has_forwarder:
            async with trio.open_nursery() as nursery:
                for member in members:
                    if member.peer_id in self._reached and not self._transport.is_connected(PeerId(member.peer_id)):
                        nursery.start_soon(self._visit_through_others, member)

    async def _visit_through_others(self, member: Member) -> None:
        peer = PeerId(member.peer_id)
        async with self._limit:
            with suppress(RemoteError, TransportError):
                await self._transport.connect(peer, member.addresses, DIAL_TIMEOUT)
                self._visits[member.name] = await self._ask(peer, failures={})

    async def _visit(self, member: Member) -> None:
        async with self._limit:
            self._visits[member.name] = await self._dial_and_ask(member)

    async def _dial_and_ask(self, member: Member) -> Visit:
        """Try each address of a member, and ask the questions on the first connection that works."""
        peer = PeerId(member.peer_id)
        failures: dict[str, Exception] = {}
        connected = False
        for address in member.addresses[:MAX_ADDRESSES]:
            if connected and self._peer_runs:
                break  # the member allows only a few connections, and our running peer needs some of them
            try:
                await self._transport.probe(peer, address, DIAL_TIMEOUT, keep=not connected)
                connected = True
            except (RemoteError, TransportError) as error:
                failures[address] = error
        if not connected and not self._transport.is_connected(peer):  # The member may have dialed us instead.
            return Visit(failures)
        return await self._ask(peer, failures)

    async def _ask(self, peer: PeerId, failures: Mapping[str, Exception]) -> Visit:
        names = {member.peer_id: member.name for member in self._others}
        path = tuple(names[hop] for hop in self._transport.path_to(peer))
        try:
            stream = await self._transport.open_stream(peer, PROTOCOL)
            try:
                return Visit(failures, await ask_member(stream, self._environment.now), path=path)
            finally:
                await stream.reset()
        except (RemoteError, TransportError) as error:
            return Visit(failures, fault=error, path=path)

    def _info(self) -> MemberInfo:
        """Return what this doctor says about itself when another member's doctor asks."""
        environment = self._environment
        return MemberInfo(
            environment.release, environment.wire, environment.now(), self._charter.hash(), serves="doctor"
        )


def _relay_needs(charter: BaseCharter) -> Needs:
    """Return what a connection through a relay must carry: the float32 values of one round, for as long as it lasts."""
    if not isinstance(charter, Charter):  # The charter has no training of its own.
        return Needs()
    values = charter.model.parameters * charter.training.traits.vectors
    return Needs(data=4 * values, seconds=charter.deadlines.round)


async def _ignore_lane(kind: LaneKind, lane: IncomingLane) -> None:
    """Leave the messages of a running peer unread: a doctor takes no part in rounds."""
    del kind, lane
    await trio.sleep_forever()


def _ignore_refusal(who: str, reason: str) -> None:
    """Report no refused connections: a visit that fails for that reason says so itself."""
    del who, reason
