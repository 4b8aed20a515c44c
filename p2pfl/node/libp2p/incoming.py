"""Serves the lanes and streams that other peers open, after `host` has admitted them.

A *lane* is a one-way stream, which carries one kind of the rounds' messages. Two-way streams carry requests and their
answers.

A peer may have only a few of each kind: a further one resets the oldest. An error in a handler ends its stream only.
"""

import logging
from collections.abc import Awaitable, Callable

from p2pfl.core.errors import RemoteError, TransportError
from p2pfl.core.ids import PeerId
from p2pfl.node.libp2p.lanes import MuxedDuplexStream, StreamIncomingLane
from p2pfl.node.network.transport import (
    LaneHandler,
    LaneKind,
)

logger = logging.getLogger(__name__)


class IncomingStreams:
    """The lanes and two-way streams that are being served."""

    def __init__(self) -> None:
        self._lanes: dict[tuple[PeerId, LaneKind], StreamIncomingLane] = {}
        """Each member's newest lane of each kind."""
        self._streams: dict[tuple[PeerId, str], list[MuxedDuplexStream]] = {}
        """The two-way streams by peer and protocol, the oldest first."""

    async def serve_lane(self, kind: LaneKind, lane: StreamIncomingLane, on_lane: LaneHandler) -> None:
        """Have `on_lane` read a lane until it ends. The peer's older lane of this kind is reset."""
        peer = lane.peer
        older = self._lanes.get((peer, kind))
        self._lanes[peer, kind] = lane
        if older is not None:
            await older.reset()
        try:
            await on_lane(kind, lane)
        except TransportError as error:
            logger.debug("a %s lane of %s ended: %s", kind, peer, error)
        except Exception as error:  # noqa: BLE001 - an error in a handler must not end the host
            logger.warning("the handler of a %s lane of %s failed: %r", kind, peer, error)
        finally:
            if self._lanes.get((peer, kind)) is lane:
                del self._lanes[peer, kind]
            await lane.reset()  # without effect after a clean end

    async def serve_stream(
        self,
        protocol: str,
        stream: MuxedDuplexStream,
        handler: Callable[[MuxedDuplexStream], Awaitable[None]],
        at_once: int,
    ) -> None:
        """Have `handler` serve a stream until it ends. If the peer has more than `at_once` now, the oldest is reset."""
        peer = stream.peer
        streams = self._streams.setdefault((peer, protocol), [])
        streams.append(stream)
        if len(streams) > at_once:
            await streams.pop(0).reset()
        try:
            await handler(stream)
        except (RemoteError, TransportError) as error:
            logger.debug("a stream of %s ended: %s", peer, error)
        except Exception as error:  # noqa: BLE001 - an error in a handler must not end the host
            logger.warning("the handler of a stream of %s failed: %r", peer, error)
        finally:
            if stream in streams:
                streams.remove(stream)
            if not streams and self._streams.get((peer, protocol)) is streams:
                del self._streams[peer, protocol]
            await stream.reset()

    def clear(self) -> None:
        """Forget all lanes and streams, after the host has stopped."""
        self._lanes.clear()
        self._streams.clear()
