"""Resolves one address of a member, and hands out the results while the lookup still runs.

IPv6 and IPv4 alternate, as in RFC 8305. Routes through the site's proxy come last.
"""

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
"""The address families to ask for, by the kind of an address; the preferred one first."""
_OTHER_FAMILY = {"ip4": "ip6", "ip6": "ip4"}


class NameNotFound(Unreachable):
    """The name in an address could not be resolved."""


class Lookup:
    """The results for one address: IP addresses, and addresses through relays.

    Args:
        peer: the member to find. TXT records about other peers are ignored.
        on_change: called for each result, and at the end.
        proxy: the site's proxy. It resolves names itself.
    """

    def __init__(self, peer: PeerId, on_change: Callable[[], None], proxy: Proxy | None = None) -> None:
        self._peer = peer
        self._proxy = proxy
        self._on_change = on_change
        self._direct: dict[str, deque[Address]] = {"ip6": deque(), "ip4": deque()}
        """The results that were not taken yet, by family."""
        self._proxied: deque[Address] = deque()
        """The same for results that are dialed through the proxy."""
        self._next_family = "ip6"
        self._result_count = 0
        """How many results there were, taken or not."""
        self._problems: list[str] = []
        self._error_class = Unreachable
        """What `run` raises, with `_problems` as its text, if there is no result."""
        self.is_over = False
        """Whether there will be no further results."""

    @property
    def has_result(self) -> bool:
        """Whether there is a result to `take`."""
        return any(self._direct.values()) or bool(self._proxied)

    def take(self) -> Address:
        """Remove and return the next result.

        IPv6 comes first, and the families take turns (RFC 8305, section 4). Ways through a proxy are last.
        """
        if not any(self._direct.values()):
            return self._proxied.popleft()
        kind = self._next_family if self._direct[self._next_family] else _OTHER_FAMILY[self._next_family]
        self._next_family = _OTHER_FAMILY[kind]
        return self._direct[kind].popleft()

    async def run(self, text: str) -> None:
        """Resolve an address.

        Raises:
            Unreachable: the address cannot be resolved; the message says why.
        """
        try:
            await self._resolve(parse(text), MAX_DEPTH)
        except InvalidConfig as error:
            self._problems.append(str(error))
        self.is_over = True
        self._on_change()
        if not self._result_count:
            raise self._error_class("; ".join(dict.fromkeys(self._problems)) or "the name has no address")

    def _add(self, address: Address) -> None:
        if self._result_count < MAX_RESOLVED:
            self._result_count += 1
            if address.proxied:
                self._proxied.append(address)
            elif address.kind == "ip4":
                self._direct["ip4"].append(address)
            else:  # also a relay that is given by its name
                self._direct["ip6"].append(address)
            self._on_change()

    async def _resolve(self, address: Address, depth_left: int) -> None:
        """Add the results for an address: direct ones, one through the proxy, or both."""
        proxy = self._proxy
        # The proxy needs a host and a port of the member itself, which a relay's address and `dnsaddr` do not give.
        has_own_port = bool(address.port) and not address.relay
        if proxy is None or not has_own_port or not proxy.serves(address):
            await self._resolve_direct(address, depth_left)
        elif proxy.only:
            self._add(replace(address, proxied=True))
        else:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._resolve_direct, address, depth_left)
                # Not earlier than a second attempt, even if the name server does not answer.
                await trio.sleep(PROXY_DELAY)
                self._add(replace(address, proxied=True))

    async def _resolve_direct(self, address: Address, depth_left: int) -> None:
        if address.is_ip or address.relay:  # the name of a relay is resolved when the relay is dialed
            self._add(address)
        elif address.kind == "dnsaddr":
            await self._resolve_dnsaddr(address, depth_left)
        else:
            preferred_answered = trio.Event()
            async with trio.open_nursery() as nursery:
                for position, family in enumerate(FAMILIES[address.kind]):
                    is_preferred = position == 0
                    nursery.start_soon(self._resolve_name, address, family, preferred_answered, is_preferred)

    async def _resolve_name(
        self, address: Address, family: int, preferred_answered: trio.Event, is_preferred: bool
    ) -> None:
        """Add a name's IP addresses of one family. The other family waits a little for the preferred one."""
        try:
            answers = await trio.socket.getaddrinfo(address.host, address.port, family, socket.SOCK_STREAM)
        except (OSError, UnicodeError) as error:  # the latter for a name that DNS cannot have
            reason = getattr(error, "strerror", None) or "it is not a host name"
            self._problems.append(f"the name {address.host} is not found: {reason}")
            self._error_class = NameNotFound
            answers = []
        if is_preferred:
            preferred_answered.set()
        else:
            with trio.move_on_after(RESOLUTION_DELAY):
                await preferred_answered.wait()
        kind = "ip6" if family == socket.AF_INET6 else "ip4"
        for ip in dict.fromkeys(str(sockaddr[0]) for *_, sockaddr in answers):
            host, _, zone = ip.partition("%")
            self._add(replace(address, kind=kind, host=host, zone=zone, name=address.name or address.host))

    async def _resolve_dnsaddr(self, address: Address, depth_left: int) -> None:
        """Resolve a name by its TXT records (libp2p specs, addressing, "dnsaddr")."""
        if not depth_left:
            self._problems.append(f"{address}: too many names refer to each other")
            return
        try:
            answer = await dns.asyncresolver.resolve(f"_dnsaddr.{address.host}", "TXT")
        except (dns.exception.DNSException, OSError) as error:
            self._problems.append(f"no addresses are found for {address}: {error}")
            return
        async with trio.open_nursery() as nursery:
            for record in list(answer)[:MAX_RESOLVED]:
                text = b"".join(record.strings).decode("ascii", "replace")
                try:
                    listed = parse(text.removeprefix("dnsaddr="))
                except InvalidConfig:
                    continue  # for other transports, such as QUIC
                # In an address through a relay, `peer` is the relay's id.
                is_of_another_peer = not listed.relay and listed.peer not in (None, self._peer)
                if not is_of_another_peer:
                    nursery.start_soon(self._resolve, listed, depth_left - 1)
