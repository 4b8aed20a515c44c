"""A relay that does not train: it connects the members of a charter that cannot dial each other.

It sees who communicates, when and how much, and ciphertext. Members connect to it with libp2p's standard Noise, as to
relays of other implementations.
"""

import signal
from collections.abc import Callable, Sequence

import trio

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ids import PeerId
from p2pfl.node.disk.charter_file import load_any_charter
from p2pfl.node.disk.home import Home
from p2pfl.node.libp2p.host import Libp2pTransport
from p2pfl.node.monitoring.logs import logging_to
from p2pfl.node.network.addresses import relay_ids
from p2pfl.node.network.site import Site
from p2pfl.node.network.transport import IncomingLane, LaneKind


def run_relay(home: Home, ready: Callable[[PeerId, Sequence[str]], None]) -> None:
    """Relay connections between the members of a charter, until SIGINT or SIGTERM arrives.

    Args:
        home: the relay's folder.
        ready: called with the relay's peer id and the addresses at which it listens.

    Raises:
        InvalidConfig: something in the folder is wrong, or the charter does not name this relay.
        TransportError: the network cannot be used.
    """
    charter, identity = load_any_charter(home.charter_path), home.identity()
    if identity.peer_id in charter.roster():
        raise InvalidConfig(f"{home.path} is a member's folder: set relay = true in its peer.toml, and run its peer")
    if identity.peer_id not in relay_ids(charter.relays or ()):
        raise InvalidConfig(
            f'{home.charter_path}: relays does not name this relay; add "ADDRESS/p2p/{identity.peer_id}" before the '
            "members sign"
        )
    site = Site.of(home.config, home.path)
    transport = Libp2pTransport(identity.seed(), charter.roster(), None, relay=True, site=site)

    async def run() -> None:
        with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
            async with (
                transport.run(home.config.listen, _refuse_lane, lambda *_: None) as bound,
                trio.open_nursery() as nursery,
            ):
                nursery.start_soon(transport.keep_reachable, home.config.announce)
                ready(transport.identity, bound)
                await anext(signals)
                nursery.cancel_scope.cancel()

    with logging_to(home.config.logging, home.path):
        trio.run(run)


async def _refuse_lane(kind: LaneKind, lane: IncomingLane) -> None:
    """Take no part in rounds."""
    del kind
    await lane.reset()
