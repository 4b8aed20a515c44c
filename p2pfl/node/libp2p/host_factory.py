"""Builds a libp2p host with our channel, multiplexer and limits. Relays that are not members get standard Noise."""

import time
from collections.abc import Callable, Collection
from dataclasses import dataclass

from libp2p import new_host
from libp2p.abc import IMuxedConn, ISecureConn, ISecureTransport
from libp2p.crypto.ed25519 import create_new_key_pair
from libp2p.crypto.x25519 import create_new_key_pair as create_noise_key_pair
from libp2p.custom_types import TProtocol
from libp2p.host.basic_host import BasicHost
from libp2p.network.config import ConnectionConfig
from libp2p.peer.id import ID
from libp2p.security.noise.transport import PROTOCOL_ID as NOISE
from libp2p.security.noise.transport import Transport as NoiseTransport

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ids import PeerId
from p2pfl.crypto.suite import suite
from p2pfl.node.libp2p import guard
from p2pfl.node.libp2p.channel import ChannelTransport
from p2pfl.node.libp2p.choice import SecurityChoice
from p2pfl.node.libp2p.gate import Admitted, RosterGate
from p2pfl.node.libp2p.later_versions import History
from p2pfl.node.libp2p.tcp import CONNECTIONS_PER_PEER, TcpTransport
from p2pfl.node.network.transport import RefusalHandler

HANDSHAKE_DEADLINE = 10.0
"""Longest time for a connection's handshake, in seconds; libp2p's default."""
OPEN_DEADLINE = 10.0
"""Longest time for opening a stream, in seconds; libp2p's default."""
MAX_CONNECTIONS = 1 << 20
"""libp2p's limit on connections. Never reached, because `tcp` has separate limits for members and for others."""


@dataclass(frozen=True)
class ChannelTerms:
    """The terms that both ends of an encrypted channel must have in common.

    Attributes:
        suite: the cipher suite's name.
        charter: the charter's hash, 32 bytes.
        history: this end's versions of the charter, with which it helps or follows an end that has another one.
    """

    suite: str
    charter: bytes
    history: History | None = None


class HostFactory:
    """Holds a peer's key and the choice of protocols, and builds a host for each run of the transport.

    Args:
        private_key: the 32-byte seed of the peer's Ed25519 key.
        channel: the terms of our own channel; None for Noise.
        muxer: makes the stream multiplexer for an encrypted connection.
        relays: the relays that are no members.

    Attributes:
        identity: the peer's id, which follows from its key.

    Raises:
        InvalidConfig: the key has the wrong length, or the suite is not available.
    """

    def __init__(
        self,
        private_key: bytes,
        channel: ChannelTerms | None,
        muxer: Callable[[ISecureConn, ID], IMuxedConn],
        relays: Collection[PeerId],
    ) -> None:
        if len(private_key) != 32:
            raise InvalidConfig(f"an Ed25519 private key must have 32 bytes, got {len(private_key)}")
        self._key_pair = create_new_key_pair(private_key)
        self.identity = PeerId(str(ID.from_pubkey(self._key_pair.public_key)))
        self._channel = channel
        self._suite = None if channel is None else suite(channel.suite, clock=time.perf_counter)
        self._muxer = muxer
        self._relays = relays

    def build(self, tcp: TcpTransport, admitted: Admitted, on_refused: RefusalHandler) -> BasicHost:
        """Return a host over `tcp` that lets in the `admitted` peers, and reports all others to `on_refused`."""
        # multistream-select is not authenticated: an attacker can force any protocol listed here. So list one.
        security = self._security(admitted, on_refused)
        muxers = {guard.YAMUX: self._muxer}
        host = new_host(
            key_pair=self._key_pair,
            sec_opt=security,
            muxer_opt=muxers,
            connection_config=ConnectionConfig(
                min_connections=0,
                low_watermark=0,
                high_watermark=MAX_CONNECTIONS,
                max_connections=MAX_CONNECTIONS,
                max_connections_per_peer=CONNECTIONS_PER_PEER,
                inbound_upgrade_timeout=HANDSHAKE_DEADLINE,
                outbound_upgrade_timeout=HANDSHAKE_DEADLINE,
                outbound_stream_protocol_negotiation_timeout=OPEN_DEADLINE,
                inbound_stream_protocol_negotiation_timeout=OPEN_DEADLINE,
            ),
            transports=[tcp],
            disable_identify_address_discovery=True,
        )
        for_relays = {NOISE: self._noise(self._relays, on_refused)}
        guard.harden(host, muxers, SecurityChoice(security, on_refused, self._relays, for_relays))
        return host

    def _security(self, admitted: Admitted, on_refused: RefusalHandler) -> dict[TProtocol, ISecureTransport]:
        """Return the one way in which members' connections are encrypted: our channel, or standard Noise."""
        if self._suite is None or self._channel is None:
            return {NOISE: self._noise(admitted, on_refused)}
        channel = ChannelTransport(
            self._suite, self._key_pair, self._channel.charter, admitted, on_refused, history=self._channel.history
        )
        return {channel.protocol: channel}

    def _noise(self, roster: Collection[PeerId], on_refused: RefusalHandler) -> RosterGate:
        noise = NoiseTransport(self._key_pair, noise_privkey=create_noise_key_pair().private_key)
        return RosterGate(noise, self.identity, roster, on_refused)
