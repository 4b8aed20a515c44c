"""Works around faults of libp2p. Only this file uses libp2p's private attributes.

The workarounds suit the tested versions of libp2p. `tests/node/libp2p/test_libp2p_contract.py` has a test for each
of them; run and read these tests before you allow another version.
"""

import logging
from collections.abc import Callable, Mapping
from importlib.metadata import version
from typing import Any

import trio
from libp2p.abc import IMuxedConn, ISecureConn
from libp2p.custom_types import TProtocol
from libp2p.host.basic_host import BasicHost
from libp2p.network.connection import swarm_connection
from libp2p.network.stream.net_stream import NetStream
from libp2p.network.swarm import RetryConfig, Swarm
from libp2p.peer.id import ID
from libp2p.security.security_multistream import SecurityMultistream
from libp2p.stream_muxer.muxer_multistream import MuxerMultistream
from libp2p.stream_muxer.yamux.yamux import (
    PROTOCOL_ID,
)

from p2pfl.core.errors import InvalidConfig

logger = logging.getLogger(__name__)

TESTED_VERSIONS = ("0.8.1", "0.8.3")
"""The versions of libp2p that `pyproject.toml` allows. A later installation of another package can replace them."""

MAX_INCOMING_STREAMS = 32
"""Most incoming streams of a connection. A link needs two; identify and ping need one each for a moment."""

YAMUX = TProtocol(PROTOCOL_ID)
IDENTIFY_PUSH = TProtocol("/ipfs/id/push/1.0.0")


def verify_version() -> None:
    """Check that the installed version of libp2p was tested.

    Raises:
        InvalidConfig: the installed version was not tested.
    """
    installed = version("libp2p")
    if installed not in TESTED_VERSIONS:
        raise InvalidConfig(
            f"libp2p {installed} is installed, but p2pfl needs {' or '.join(TESTED_VERSIONS)}; "
            f"run pip install --no-deps libp2p=={TESTED_VERSIONS[0]}"
        )


def silence() -> None:
    """Keep log lines of libraries off the console. A handler of the logger `libp2p` still gets its warnings."""
    for name in ("libp2p", "multiaddr"):
        log = logging.getLogger(name)
        log.setLevel(logging.WARNING)
        log.propagate = False
        if not log.handlers:
            log.addHandler(logging.NullHandler())
    # libp2p's `swarm_connection` logs to the root logger, and its first line would add a console handler for the whole
    # process. So it gets a logger of its own in place of the module `logging`.
    swarm_connection.logging = logging.getLogger(swarm_connection.__name__)


class MuxerChoice(MuxerMultistream):
    """Negotiates a multiplexer, and creates the configured class. libp2p always creates its own yamux."""

    async def new_conn(self, conn: ISecureConn, peer_id: ID) -> IMuxedConn:
        """Negotiate a multiplexer for a connection.

        Raises:
            MultiselectError: no multiplexer is common.
        """
        protocol, muxer = await self._selector.select(conn, conn.is_initiator, self.negotiate_timeout)
        return self._annotate_connection(muxer(conn, peer_id), conn, protocol)


def harden(
    host: BasicHost,
    muxers: Mapping[TProtocol, Callable[[ISecureConn, ID], IMuxedConn]],
    security: SecurityMultistream,
) -> None:
    """Change a new host before it runs.

    It must not dial or refuse peers by itself, must not collect data about peers, and must survive errors in handlers.

    Args:
        host: the host.
        muxers: the multiplexers by protocol.
        security: negotiates the security transport.
    """
    network = host.get_network()
    network.upgrader.security_multistream = security
    network.upgrader.muxer_multistream = MuxerChoice(muxers)
    network.retry_config = RetryConfig(max_retries=0)
    network.set_resource_manager(None)  # its limits are for the whole host, so one peer could lock out all others
    network.set_stream_handler(_contained(network.common_stream_handler))
    _silence_auto_connector(network)
    _hold_accepted_sockets(network)
    # Do not ask peers to identify themselves: that takes a stream per connection, runs in trio's system tasks, and
    # stores any addresses that a peer claims. Answering such questions stays possible.
    host._schedule_identify = _do_nothing
    host.remove_stream_handler(IDENTIFY_PUSH)


def _silence_auto_connector(network: Swarm) -> None:
    connector = network.auto_connector
    connector.maybe_connect = _do_nothing_async
    connector.run_background_task = _do_nothing_async
    network._schedule_auto_connect = _do_nothing
    network.auto_connector.record_disconnect = _do_nothing  # it would store every peer that ever disconnected


def _hold_accepted_sockets(network: Swarm) -> None:
    """Leave an accepted socket to its multiplexer, which closes it after the last frame.

    libp2p 0.8.3 closes it as soon as the connection begins to close, and so cuts off what is still on its way.
    """
    upgrade = network._do_handle_inbound_connection

    async def upgrade_and_hold(*arguments: Any) -> None:
        if await upgrade(*arguments) is not None:
            await trio.sleep_forever()  # Our listener cancels this when the socket is closed.

    network._do_handle_inbound_connection = upgrade_and_hold


def _leave_to_handler(stream: NetStream) -> None:
    """Let only its handler, or the end of the host, end an incoming stream and the task that reads it.

    libp2p 0.8.3 cancels a connection's handlers 0.1 s after its end, although they may have data left to read. It also
    closes the stream of a handler that returns, although a relayed connection goes on over it.
    """
    stream.swarm_conn._nursery = stream.swarm_conn._task = None
    stream._keep_open = True


def _contained(handler: Any) -> Any:
    """Wrap the handler of all incoming streams: an error in it must reset the stream, and not stop the host."""

    async def contained(stream: NetStream) -> None:
        # A stream has no connection if that has just ended.
        if stream.swarm_conn is None or _incoming(stream) > MAX_INCOMING_STREAMS:
            await reset(stream)
            return
        _leave_to_handler(stream)
        try:
            await handler(stream)
        except BaseExceptionGroup as group:
            await reset(stream)
            _, fatal = group.split(Exception)
            if fatal is not None:
                raise fatal from None
        except Exception as error:  # noqa: BLE001 - see above; trio.Cancelled is not caught
            logger.debug("a stream of %s failed: %r", stream.muxed_conn.peer_id, error)
            await reset(stream)

    return contained


def _incoming(stream: NetStream) -> int:
    """Return how many streams the peer has opened on this stream's connection. Circuits have limits of their own."""
    our_parity = 1 if stream.muxed_conn.is_initiator else 0  # The end that dialed has the odd numbers.
    streams = (each.muxed_stream for each in stream.swarm_conn.streams)
    return sum(each.stream_id % 2 != our_parity and not getattr(each, "is_carried", False) for each in streams)


async def reset(stream: NetStream) -> None:
    """Reset a stream, even if cancelled."""
    with trio.CancelScope(shield=True), trio.move_on_after(1):
        await stream.reset()  # ignores errors


def _do_nothing(*_: Any, **__: Any) -> None:
    return None


async def _do_nothing_async(*_: Any, **__: Any) -> None:
    return None
