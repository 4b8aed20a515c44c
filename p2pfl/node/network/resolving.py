"""Resolves the names in a member's addresses, in the order in which the results are best dialed (RFC 8305)."""

import socket
from collections import deque
from collections.abc import Callable
from dataclasses import replace

import dns.asyncresolver
import dns.exception
import trio

from p2pfl.core.errors import InvalidConfig, Unreachable
from p2pfl.core.ids import PeerId, Seconds
from p2pfl.node.network.addresses import Address, parse
from p2pfl.node.network.proxies import Proxy

RESOLUTION_DELAY = Seconds(0.05)
"""How long IPv4 addresses wait for the answer about IPv6 (RFC 8305, section 3)."""
PROXY_DELAY = Seconds(0.25)
"""How long a way through a proxy waits for direct ones: as long as a second attempt (RFC 8305, section 5)."""
MAX_RESOLVED = 16
"""Most addresses that a name may stand for; further ones are ignored. A guess: a peer has a few."""
MAX_DEPTH = 4
"""Most names after each other that stand for further names. A guess: bootstrap.libp2p.io has two."""
FAMILIES = {"dns": (socket.AF_INET6, socket.AF_INET), "dns4": (socket.AF_INET,), "dns6": (socket.AF_INET6,)}


class NameNotFound(Unreachable):
    """The name in an address could not be resolved."""


class Lookup:
    """The results for one address: IP addresses, and addresses through relays.

    Args:
        peer: the member to find. TXT records about other peers are ignored.
        proxy: the site's proxy. It resolves names itself.
        on_change: called for each result, and at the end.
    """

    def __init__(self, peer: PeerId, on_change: Callable[[], None], proxy: Proxy | None = None) -> None:
        self._peer = peer
        self._proxy = proxy
        self._on_change = on_change
        self._direct: dict[str, deque[Address]] = {"ip6": deque(), "ip4": deque()}
        """The results that were not taken yet, by family, but for those through the proxy."""
        self._proxied: deque[Address] = deque()
        self._next_kind = "ip6"
        self._count = 0
        """How many results there were, taken or not."""
        self._objections: list[str] = []
        self._error = Unreachable
        """What `run` raises, with `_objections` as its text, if there is no result."""
        self.is_over = False
        """Whether there will be no further results."""

    def __bool__(self) -> bool:
        """Return whether there is a result to `take`."""
        return any(self._direct.values()) or bool(self._proxied)

    def take(self) -> Address:
        """Remove and return the next result.

        IPv6 comes first, and the families take turns (RFC 8305, section 4). Ways through a proxy are last.
        """
        if not any(self._direct.values()):
            return self._proxied.popleft()
        kind = self._next_kind if self._direct[self._next_kind] else _OTHER[self._next_kind]
        self._next_kind = _OTHER[kind]
        return self._direct[kind].popleft()

    async def run(self, text: str) -> None:
        """Resolve an address.

        Raises:
            Unreachable: it has no result; the message says why.
        """
        try:
            await self._resolve(parse(text), MAX_DEPTH)
        except InvalidConfig as error:
            self._objections.append(str(error))
        self.is_over = True
        self._on_change()
        if not self._count:
            raise self._error("; ".join(dict.fromkeys(self._objections)) or "the name has no address")

    def _add(self, address: Address) -> None:
        if self._count < MAX_RESOLVED:
            self._count += 1
            queue = self._direct["ip4" if address.kind == "ip4" else "ip6"]
            (self._proxied if address.proxied else queue).append(address)
            self._on_change()

    async def _resolve(self, address: Address, depth: int) -> None:
        proxy = self._proxy
        # The proxy needs a host and a port of the member itself, which a relay's address and `dnsaddr` do not give.
        if proxy is None or address.relay or not address.port or not proxy.serves(address):
            await self._resolve_direct(address, depth)
        elif proxy.only:
            self._add(replace(address, proxied=True))
        else:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._resolve_direct, address, depth)
                # Not earlier than a second attempt, even if the name server does not answer.
                await trio.sleep(PROXY_DELAY)
                self._add(replace(address, proxied=True))

    async def _resolve_direct(self, address: Address, depth: int) -> None:
        if address.is_ip or address.relay:  # the name of a relay is resolved when the relay is dialed
            self._add(address)
        elif address.kind == "dnsaddr":
            await self._resolve_text(address, depth)
        else:
            first_done = trio.Event()
            async with trio.open_nursery() as nursery:
                for position, family in enumerate(FAMILIES[address.kind]):
                    nursery.start_soon(self._resolve_name, address, family, first_done, position == 0)

    async def _resolve_name(self, address: Address, family: int, first_done: trio.Event, is_first: bool) -> None:
        """Add a name's IP addresses of one family. The second family waits a little for `first_done`."""
        try:
            answers = await trio.socket.getaddrinfo(address.host, address.port, family, socket.SOCK_STREAM)
        except (OSError, UnicodeError) as error:  # the latter for a name that DNS cannot have
            reason = getattr(error, "strerror", None) or "it is not a host name"
            self._objections.append(f"the name {address.host} is not found: {reason}")
            self._error = NameNotFound
            answers = []
        if is_first:
            first_done.set()
        else:
            with trio.move_on_after(RESOLUTION_DELAY):
                await first_done.wait()
        kind = "ip6" if family == socket.AF_INET6 else "ip4"
        for ip in dict.fromkeys(str(sockaddr[0]) for *_, sockaddr in answers):
            host, _, zone = ip.partition("%")
            self._add(replace(address, kind=kind, host=host, zone=zone, name=address.name or address.host))

    async def _resolve_text(self, address: Address, depth: int) -> None:
        """Resolve a name by its TXT records (libp2p specs, addressing, "dnsaddr")."""
        if not depth:
            self._objections.append(f"{address}: too many names refer to each other")
            return
        try:
            answer = await dns.asyncresolver.resolve(f"_dnsaddr.{address.host}", "TXT")
        except (dns.exception.DNSException, OSError) as error:
            self._objections.append(f"no addresses are found for {address}: {error}")
            return
        async with trio.open_nursery() as nursery:
            for record in list(answer)[:MAX_RESOLVED]:
                text = b"".join(record.strings).decode("ascii", "replace")
                try:
                    listed = parse(text.removeprefix("dnsaddr="))
                except InvalidConfig:
                    continue  # for other transports, such as QUIC
                if listed.relay or listed.peer in (None, self._peer):
                    nursery.start_soon(self._resolve, listed, depth - 1)


_OTHER = {"ip4": "ip6", "ip6": "ip4"}
