"""Asks each linked member for its release of p2pfl, as `p2pfl doctor` does.

An answer is only a claim. It tells people who must upgrade, and changes no job's terms.
"""

from collections.abc import Callable
from contextlib import suppress

import trio

from p2pfl.core.charter import BaseCharter, Member
from p2pfl.core.errors import RemoteError, TransportError
from p2pfl.core.ids import PeerId
from p2pfl.node.monitoring import doctor_protocol
from p2pfl.node.network.transport import PeerTransport

POLL_SECONDS = 0.2
TIMEOUT_SECONDS = 20.0
"""For one answer; after that, the member is asked again."""


class Releases:
    """Asks on each new link, since an upgrade restarts the member's peer.

    Attributes:
        received: the release that each linked member has named.
    """

    def __init__(self) -> None:
        self.received: dict[str, str] = {}

    async def keep(self, transport: PeerTransport, charter: BaseCharter, linked: Callable[[], set[str]]) -> None:
        """Ask until cancelled. `linked` returns the names of the connected members."""
        asked: set[str] = set()

        async def ask(member: Member) -> None:
            with trio.move_on_after(TIMEOUT_SECONDS):
                with suppress(RemoteError, TransportError):
                    release = await _release_of(transport, PeerId(member.peer_id))
                    self.received[member.name] = release
                    return
                await trio.sleep_forever()
            asked.discard(member.name)

        async with trio.open_nursery() as nursery:
            while True:
                connected = linked()
                self.received = {name: release for name, release in self.received.items() if name in connected}
                for member in charter.members:
                    if member.name in connected and member.name not in asked:
                        nursery.start_soon(ask, member)
                asked = set(connected)
                await trio.sleep(POLL_SECONDS)


async def _release_of(transport: PeerTransport, peer: PeerId) -> str:
    stream = await transport.open_stream(peer, doctor_protocol.PROTOCOL)
    try:
        return (await doctor_protocol.ask_info(stream)).release
    finally:
        await stream.reset()
