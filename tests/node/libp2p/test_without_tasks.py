"""Small messages that bypass the tasks of their lanes arrive once and in order, and meet the same limits."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from p2pfl.core.ids import PeerId, Round
from p2pfl.core.wire import Chunk, Hello, Message, Part, Ping, Update, encode_header
from p2pfl.node.libp2p.frames import DATA, INITIAL_WINDOW, encode
from p2pfl.node.libp2p.lanes import StreamIncomingLane
from p2pfl.node.libp2p.limits import Limits
from p2pfl.node.libp2p.socket_connection import SocketConnection
from p2pfl.node.libp2p.streams import YamuxStream
from p2pfl.node.libp2p.yamux import YamuxConnection
from p2pfl.node.network.budget import SLICE, Allowance
from p2pfl.node.network.discovery import Directory
from p2pfl.node.network.framing import whole_frame
from p2pfl.node.network.links import Links
from p2pfl.node.network.transport import LaneKind
from tests.memory import MemoryNetwork, MemoryTransport
from tests.node.libp2p.channels import PEER, channel, socket_pair
from tests.node.network.watched import CHARTER, PEERS, Watch
from tests.trio_tools import trio_test

HELLO, PING = Hello(CHARTER, Round(0)), Ping(CHARTER, Round(0))
UPDATE = whole_frame(Update(CHARTER, Round(0), 4, 0.0, False), memoryview(b"abcd"), b"", 5)


@asynccontextmanager
async def streams() -> AsyncIterator[tuple[YamuxStream, YamuxStream]]:
    async with socket_pair() as (one, other, _, _), trio.open_nursery() as nursery:
        limits = Limits(window=INITIAL_WINDOW)
        ends = [YamuxConnection(channel(raw, is_initiator=raw is one), PEER, limits) for raw in (one, other)]
        for end in ends:
            nursery.start_soon(end.start)
            await end.event_started.wait()
        pair = await ends[0].open_stream(), await ends[1].accept_stream()
        await wait_all_tasks_blocked()
        yield pair
        nursery.cancel_scope.cancel()


class EvenRounds(Watch):
    """Accepts the payloads of even rounds."""

    def __init__(self) -> None:
        super().__init__()
        self.payloads: list[Any] = []

    def offer(self, peer: PeerId, message: Message) -> bool:
        return message.round % 2 == 0

    def bulk(self, peer: PeerId, message: Message, payload: Any) -> None:
        self.payloads.append(payload)


@asynccontextmanager
async def reading(kind: LaneKind) -> AsyncIterator[tuple[YamuxStream, EvenRounds]]:
    watch, directory = EvenRounds(), Directory(PEERS[0], CHARTER, {PEERS[1]: ()}, None)
    watch.links = Links(MemoryTransport(MemoryNetwork(), PEERS[0]), directory, lambda: HELLO, watch, ())
    async with streams() as (writer, reader), trio.open_nursery() as nursery:
        stream: Any = SimpleNamespace(muxed_stream=reader, muxed_conn=reader.muxed_conn, reset=reader.reset)
        nursery.start_soon(watch.links.accept, kind, StreamIncomingLane(PEERS[1], stream))
        if kind is LaneKind.CONTROL:
            await writer.write(encode_header(HELLO))
        await wait_all_tasks_blocked()
        watch.heard.clear()
        yield writer, watch
        nursery.cancel_scope.cancel()


async def write_in_pieces(writer: YamuxStream, data: bytes, size: int) -> None:
    for begin in range(0, len(data), size):
        await writer.write(data[begin : begin + size])
        await wait_all_tasks_blocked()


@pytest.mark.parametrize("follows", [b"", b"later"])
@pytest.mark.parametrize("room", [0, 7])
@trio_test
async def test_what_a_full_socket_leaves_is_sent_next(room: int, follows: bytes) -> None:
    async with streams() as (writer, reader):
        send = SocketConnection.send_now
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(SocketConnection, "send_now", lambda self, data: send(self, data[:room]))
            assert writer.send_now(b"first")
        assert not writer.send_now(b"never")
        await writer.write(follows)
        received = memoryview(bytearray(5 + len(follows)))
        await reader.receive_into(received)
        assert received == b"first" + follows


@trio_test
async def test_nothing_is_sent_beyond_the_window_or_the_end() -> None:
    async with streams() as (writer, _):
        await writer.write(bytes(INITIAL_WINDOW - 3))
        assert [writer.send_now(b"ab"), writer.send_now(b"cd")] == [True, False]
        await writer.close()
        await wait_all_tasks_blocked()
        assert not writer.send_now(b"e")


@pytest.mark.parametrize("size", [1, 39, 40, 41, 100, 10_000])
@trio_test
async def test_messages_arrive_in_order_wherever_they_are_cut(size: int) -> None:
    pings = [Ping(CHARTER, Round(number)) for number in range(40)]
    async with reading(LaneKind.CONTROL) as (writer, watch):
        await write_in_pieces(writer, b"".join(map(encode_header, pings)), size)
        assert [message for _, message in watch.heard] == pings


@pytest.mark.parametrize("beyond", [-1, 0, 1, 50_000])
@trio_test
async def test_accepted_payloads_arrive_through_several_windows(beyond: int) -> None:
    payloads = [memoryview(bytes([number]) * 20_000) for number in range(40)]
    frames = [
        whole_frame(Chunk(CHARTER, Round(number), bytes(32), Part.UPLOAD, 0, len(payload)), payload, b"", 5)
        for number, payload in enumerate(payloads)
    ]
    async with reading(LaneKind.BULK) as (writer, watch):
        await write_in_pieces(writer, b"".join(frames), len(frames[0]) + beyond)
        assert watch.payloads == payloads[::2]


@pytest.mark.parametrize(
    ("kind", "data", "reason"),
    [
        (LaneKind.CONTROL, bytes(2), "no header"),
        (LaneKind.CONTROL, b"\0\1\xc1", "not valid msgpack"),
        (LaneKind.CONTROL, UPDATE, "wrong kind"),
        (LaneKind.BULK, encode_header(PING), "wrong kind"),
        (LaneKind.BULK, b"\1\0" + bytes(256), "at most 200"),
        (LaneKind.BULK, UPDATE[:-32] + bytes(32), "does not match its digest"),
    ],
)
@trio_test
async def test_nothing_arrives_behind_an_invalid_message(kind: LaneKind, data: bytes, reason: str) -> None:
    valid = UPDATE if kind is LaneKind.BULK else encode_header(PING)
    async with reading(kind) as (writer, watch):
        await writer.write(valid + data + valid)
        await watch.until(lambda: bool(watch.faults))
        assert reason in watch.faults[0][1]
        assert len(watch.heard + watch.payloads) == 1


@trio_test
async def test_a_banned_neighbor_is_not_heard() -> None:
    async with reading(LaneKind.CONTROL) as (writer, watch):
        watch.links.ban(PEERS[1], "lied")
        await write_in_pieces(writer, encode_header(PING), 100)
        assert not watch.heard
        assert writer.is_over


@trio_test
async def test_other_tasks_run_during_a_flood() -> None:
    async with reading(LaneKind.CONTROL) as (writer, watch):
        assert writer.send_now(encode_header(PING) * 500)
        await watch.changed.wait()
        assert len(watch.heard) <= 2 * SLICE


@trio_test
async def test_a_large_payload_right_behind_its_header_is_not_copied(monkeypatch: pytest.MonkeyPatch) -> None:
    placed, note = list[int](), YamuxStream.buffer_filled
    monkeypatch.setattr(YamuxStream, "buffer_filled", lambda self, size: [placed.append(size), note(self, size)])
    # So small that all records arrive with one system call.
    monkeypatch.setattr("p2pfl.node.libp2p.yamux.OWN_RECORD", 1000)
    header = encode_header(Chunk(CHARTER, Round(0), bytes(32), Part.UPLOAD, 0, 1000))
    async with reading(LaneKind.BULK) as (writer, watch):
        records = [encode(DATA, 0, 1, len(header)) + header, encode(DATA, 0, 1, 1000), bytes(1000)]
        await writer.muxed_conn.secured_conn.write_vec(records)
        await wait_all_tasks_blocked()
        assert (watch.payloads, placed) == ([bytes(1000)], [1000])


def test_the_turn_of_other_tasks_does_not_lift_the_limit() -> None:
    allowance, taken = Allowance(rate=1.0, burst=100.0), 0
    while allowance.has_room(1.0) and taken < 1000:
        allowance.note(1.0)
        allowance.charge_early(0.0)
        taken += 1
    assert 100 <= taken <= 100 + SLICE
