"""After a handshake has failed because the charters differ, the end that is ahead sends what the other lacks.

Each end sends the length of its offer in 4 bytes, big endian, and 0 if it has none. The offer follows, and the
connection ends. No stream is ever opened on it. Releases up to 0.6.0 hang up instead of sending a length.
"""

from typing import Protocol

from p2pfl.core.ids import PeerId
from p2pfl.node.libp2p.records import EARLY_PLAINTEXT, Channel

_LENGTH_BYTES = 4


class History(Protocol):
    """The versions of a member's charter. No method raises."""

    def offer(self, peer: PeerId, charter: bytes) -> bytes:
        """Return what a peer that runs under the charter with this hash lacks and may have; empty for nothing."""

    def admits(self, peer: PeerId, size: int) -> bool:
        """Return whether to read an offer of so many bytes now."""

    def take(self, peer: PeerId, offer: bytes) -> None:
        """Verify an offer, which anybody may have sent, and store its versions."""


async def pass_versions(channel: Channel, history: History, peer: PeerId, offer: bytes) -> None:
    """Send `offer`, or take the other end's if it is empty. The caller sets the time limit.

    Raises:
        IOException: the other end has hung up, as it also does when it has the offer.
    """
    await channel.write(len(offer).to_bytes(_LENGTH_BYTES, "big"))
    size = int.from_bytes(await channel.read(_LENGTH_BYTES), "big")
    if offer:
        for start in range(0, len(offer), EARLY_PLAINTEXT):
            await channel.write(offer[start : start + EARLY_PLAINTEXT])
        await channel.read(1)  # Closing first could discard what is still on its way.
    elif size and history.admits(peer, size):
        history.take(peer, await channel.read(size))
