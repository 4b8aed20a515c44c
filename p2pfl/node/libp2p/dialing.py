"""Dials members, directly or through a relay, by racing their addresses.

This replaces libp2p's dialer, which remembers failed addresses and backs off before it tries them again.
"""

import errno
import logging
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from functools import lru_cache

import trio
from libp2p.abc import INetConn, INetwork, IRawConnection
from libp2p.host.basic_host import BasicHost
from libp2p.peer.id import ID
from libp2p.transport.exceptions import MuxerUpgradeFailure

from p2pfl.core.errors import InvalidConfig, NotAMember, RemoteError, TurnedAway, Unreachable, WrongCharter
from p2pfl.core.ids import PeerId, Seconds
from p2pfl.core.untrusted import MAX_MEMBERS
from p2pfl.node.libp2p.channel import Unlisted
from p2pfl.node.libp2p.circuits import Needs, expect_circuits, open_circuit, reserve
from p2pfl.node.libp2p.reasons import errno_in, explain, objection_in
from p2pfl.node.libp2p.tcp import TcpTransport
from p2pfl.node.libp2p.websocket import connect
from p2pfl.node.network.addresses import Address, parse
from p2pfl.node.network.interfaces import own_addresses
from p2pfl.node.network.racing import NO_WAY, NoRoute, Race
from p2pfl.node.network.site import Site

logger = logging.getLogger(__name__)

RELAY_DEADLINE = Seconds(10.0)
"""Time for connecting to a relay."""
RENEW_EVERY = 20.0
"""Seconds between renewals of a reservation. After a restart of the relay, a member cannot be reached for this long. A
guess."""
NO_ROUTE_ERRNOS = (errno.ENETUNREACH, errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
"""The errors with which a socket says that this machine cannot reach an IP address at all."""


class Dialer:
    """Dials members for a running host.

    Args:
        host: the libp2p host.
        tcp: opens its sockets.
        site: has the proxy through which connections leave.
        identity: this peer's id.
        roster: the members. Nobody is dialed but these and `relays`.
        relays: the relays that are not members.
        needs: how many bytes and seconds a relay must allow for each circuit.
        is_connected: returns whether there is an authenticated connection to a peer.
    """

    def __init__(
        self,
        host: BasicHost,
        tcp: TcpTransport,
        site: Site,
        identity: PeerId,
        roster: Collection[PeerId],
        relays: Collection[PeerId],
        needs: Needs,
        is_connected: Callable[[PeerId], bool],
    ) -> None:
        self._host = host
        self._tcp = tcp
        self._site = site
        self._identity = identity
        self._roster = roster
        self.turned_away: set[PeerId] = set()
        """The members that have answered the last attempt to connect, and refused this peer or its charter."""
        self.unlisted_by: set[PeerId] = set()
        """Those of them that say that this peer is no member."""
        self._relays = relays
        self._needs = needs
        self._is_connected = is_connected
        self._attempts: dict[PeerId, trio.Lock] = {}
        """For each peer, a lock that is held while `connect` dials it."""
        self.handshakes: Counter[PeerId] = Counter()
        """How many handshakes run with each peer."""

    async def connect(self, peer: PeerId, addresses: Sequence[str], timeout: Seconds) -> None:
        """Connect to a member, unless there is a connection; see `p2pfl.node.network.transport.Transport.connect`.

        An address that cannot be parsed counts as a failure, because it may come from another peer. Calls for the same
        member at the same time share one attempt.

        Raises:
            Unreachable: no address led to the member in time; the message gives the reason for each.
        """
        if self._is_connected(peer):
            return
        if peer == self._identity:
            raise Unreachable(f"{peer} is this peer itself")
        if peer not in self._roster and peer not in self._relays:
            raise Unreachable(f"{peer} is neither on the roster nor a relay of the charter")
        deadline = trio.current_time() + timeout
        attempt = self._attempts.setdefault(peer, trio.Lock())
        with trio.move_on_after(timeout) as waiting:
            await attempt.acquire()
        if waiting.cancelled_caught:
            raise Unreachable(f"{peer} does not answer: an earlier attempt still runs after {timeout:.3g} s")
        try:
            if self._is_connected(peer):
                return
            race = Race(peer, addresses, _Steps(self, peer), self._site.proxy)
            connection = await race.run(Seconds(max(0.0, deadline - trio.current_time())))
        finally:
            attempt.release()
        self.turned_away.discard(peer)
        self.unlisted_by.discard(peer)
        if connection is not None:
            return
        if any(isinstance(error, TurnedAway | NotAMember | WrongCharter) for error in race.failures().values()):
            self.turned_away.add(peer)
        if any(isinstance(error, Unlisted) for error in race.failures().values()):
            self.unlisted_by.add(peer)
        failures = [f"{address}: {_reason(error)}" for address, error in race.failures().items()]
        raise Unreachable(f"{peer} does not answer: {'; '.join(failures) or 'no address is known'}")

    async def probe(self, peer: PeerId, address: str, timeout: Seconds, *, keep: bool = False) -> None:
        """Test one address of a member by a new connection, even if there is one already. `p2pfl doctor` uses this.

        The new connection is closed again, unless `keep` is set or it leads through a relay.

        Raises:
            Unreachable: nobody answered there as this member.
            RemoteError: one side refused the other.
        """
        if peer == self._identity or peer not in self._roster:
            raise Unreachable("is this peer itself, or not on the roster")
        try:
            parsed = parse(address)
        except InvalidConfig as error:
            raise Unreachable(str(error)) from error
        if parsed.relay and parsed.peer == self._identity:
            # This peer is the relay. It cannot dial itself, but the address works if the member is connected to it.
            if not self._is_connected(peer):
                raise Unreachable("leads through this peer, which has no connection to it")
            return
        race = Race(peer, [address], _Steps(self, peer), self._site.proxy)
        connection = await race.run(timeout)
        if connection is None:
            raise race.failures()[address]
        if not keep and not parsed.relay:
            await close_quietly(connection)

    async def open(self, peer: PeerId, address: Address) -> IRawConnection:
        """Open a connection to a member's address, without a handshake.

        Raises:
            Unreachable: nobody answers there.
        """
        try:
            if address.relay:
                return await self._open_circuit(peer, address)
            return await connect(self._tcp, self._site, address)
        except Unreachable:
            raise
        except Exception as error:
            if address.is_ip and not address.relay and errno_in(error) in NO_ROUTE_ERRNOS:
                raise _no_route(4 if address.kind == "ip4" else 6) from error
            raise Unreachable(explain(error)) from error

    async def _open_circuit(self, peer: PeerId, address: Address) -> IRawConnection:
        if address.peer is None or address.peer in (self._identity, peer):
            raise Unreachable("leads through one of its own ends")
        await self.connect(address.peer, (str(address.of_relay),), RELAY_DEADLINE)
        return await open_circuit(self._host, address.peer, peer, self._needs)

    async def shake_hands(self, peer: PeerId, opened: IRawConnection) -> INetConn:
        """Encrypt a connection, and let libp2p use it.

        Raises:
            RemoteError: one side refused the other.
            Unreachable: the handshake failed for another reason.
        """
        self.handshakes[peer] += 1
        try:
            return await self._host.get_network().upgrade_outbound_raw_conn(opened, ID.from_base58(peer))
        except Exception as error:
            failure = TurnedAway if isinstance(error, MuxerUpgradeFailure) else Unreachable
            raise objection_in(error) or failure(explain(error)) from error
        finally:
            self.handshakes[peer] -= 1

    async def keep_reachable(self, addresses: Sequence[str]) -> None:
        """Keep reservations at the relays among this peer's own addresses; see `PeerTransport.keep_reachable`."""
        relays = {
            address.peer: str(address.of_relay)
            for address in map(parse, addresses)
            if address.relay and address.peer is not None
        }
        if not relays:
            return
        expect_circuits(self._host, lambda peer: peer in relays)
        while True:
            for relay, address in relays.items():
                try:
                    await self.connect(relay, (address,), RELAY_DEADLINE)
                    await reserve(self._host, relay, self._needs)
                except Unreachable as error:
                    logger.warning("not reachable through a relay: %s", error)
            await trio.sleep(RENEW_EVERY)


class _Steps:
    """The steps that a `Race` calls to connect to one member; implements `p2pfl.node.network.racing.Steps`."""

    def __init__(self, dialer: Dialer, peer: PeerId) -> None:
        self._dialer = dialer
        self._peer = peer

    async def open(self, address: Address) -> IRawConnection:
        return await self._dialer.open(self._peer, address)

    async def shake_hands(self, opened: IRawConnection) -> INetConn:
        return await self._dialer.shake_hands(self._peer, opened)

    async def close(self, connection: IRawConnection | INetConn) -> None:
        with trio.CancelScope(shield=True), trio.move_on_after(1):
            await close_quietly(connection)


def _no_route(version: int) -> Unreachable:
    """Return the error for an address of this IP version, 4 or 6, to which the machine has no route.

    It is a `NoRoute` if the machine lacks that version altogether. Then the failure says nothing about the member.
    """
    if own_addresses(version):
        return Unreachable(f"{NO_WAY} route to this address: is it a private one?")
    return NoRoute(f"{NO_WAY} IPv{version} connection")


def _reason(error: Exception) -> str:
    return error.reason if isinstance(error, RemoteError) else str(error)


def open_connections(network: INetwork, peer: PeerId) -> list[INetConn]:
    """Return the authenticated connections to a peer, whichever side dialed."""
    connections = network.connections.get(_libp2p_id(peer), [])
    return [each for each in connections if each.muxed_conn.is_established and not each.is_closed]


_libp2p_id = lru_cache(maxsize=MAX_MEMBERS)(ID.from_base58)


async def close_quietly(connection: IRawConnection | INetConn) -> None:
    """Close a libp2p connection, whatever it raises: its socket is closed in any case."""
    try:
        await connection.close()
    except Exception as error:  # noqa: BLE001
        logger.debug("a connection did not close cleanly: %r", error)
