"""Makes a libp2p host listen at its addresses, and closes its connections at the end. `host.py` calls these functions.

`tcp` is always the host's `TcpTransport`, which owns the sockets. Addresses are multiaddresses, such as
`/ip4/0.0.0.0/tcp/4001`.
"""

from collections.abc import Sequence

import trio
from libp2p.host.basic_host import BasicHost
from multiaddr import Multiaddr

from p2pfl.core.errors import AddressInUse, InvalidConfig
from p2pfl.node.libp2p.dialing import close_quietly
from p2pfl.node.libp2p.tcp import TcpTransport, is_address_in_use, is_family_missing
from p2pfl.node.network.addresses import Address
from p2pfl.node.network.site import Site

GOODBYE_DEADLINE = 1.0
"""Longest time for closing connections cleanly, in seconds, before their sockets are closed. A guess."""


async def start_listening(host: BasicHost, tcp: TcpTransport, site: Site, listen: list[Address]) -> Sequence[str]:
    """Listen, and return the bound addresses. One of an IP version that the machine lacks is left out."""
    missing: list[str] = []
    for address in listen:
        if not address.is_ip or address.relay:
            raise InvalidConfig(f"{address}: listen on an IP address, such as /ip4/0.0.0.0/tcp/4001")
        if address.tls and site.certificate is None:
            raise InvalidConfig(f"{address}: TLS needs a certificate; set certificate in peer.toml")
        if await host.get_network().listen(Multiaddr(str(address))):
            continue
        error = tcp.bind_error
        if error is not None and is_address_in_use(error):
            raise AddressInUse(f"{address} is taken by another process: stop it, or listen on another port") from error
        if not is_family_missing(error, address):
            raise InvalidConfig(f"cannot listen on {address}: {error}") from error
        missing.append(str(address))
    if listen and len(missing) == len(listen):
        raise InvalidConfig(f"cannot listen on {', '.join(missing)}: this machine has no such addresses")
    return bound_addresses(tcp)


def bound_addresses(tcp: TcpTransport) -> list[str]:
    """Return the addresses at which the host listens."""
    return [str(address) for listener in tcp.listeners for address in listener.get_addrs()]


async def shut_down(host: BasicHost, tcp: TcpTransport) -> None:
    """Close all connections cleanly, then the sockets of those that did not react."""
    with trio.CancelScope(shield=True):
        with trio.move_on_after(GOODBYE_DEADLINE):
            await close_all(host.get_network().get_connections())
        tcp.abort_all()
        with trio.move_on_after(GOODBYE_DEADLINE):
            await host.close()


async def close_all(connections: Sequence[object]) -> None:
    """Close libp2p connections cleanly, all at the same time. The caller sets the time limit."""
    async with trio.open_nursery() as nursery:
        for connection in connections:
            nursery.start_soon(close_quietly, connection)
