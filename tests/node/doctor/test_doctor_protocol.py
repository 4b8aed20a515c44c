"""The doctor's protocol: all questions are answered, within limits, and invalid messages are refused."""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

import msgpack
import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.core.errors import Malformed, RemoteError, StreamReset, TooLarge, TransportError, Unreachable
from p2pfl.core.ids import PeerId, Seconds
from p2pfl.core.wire import Versions
from p2pfl.node.monitoring import doctor_protocol as module
from p2pfl.node.monitoring.doctor_protocol import (
    MAX_ANSWER,
    MAX_QUESTIONS,
    MAX_TRANSFER,
    DialBack,
    DialResult,
    DialResults,
    DoctorServer,
    InfoRequest,
    MemberInfo,
    Transfer,
    ask_member,
)
from p2pfl.node.network.requests import decode, encode
from p2pfl.node.network.transport import DuplexStream
from tests.memory import MemoryLane
from tests.trio_tools import trio_test

ANT, BEE = PeerId("ant"), PeerId("bee")
INFO = MemberInfo("0.1.0", Versions(4, 5), 1000.0, bytes(32), "peer")
ADDRESS = "/ip4/192.0.2.1/tcp/4001"


class MemoryStream:
    """One end of a stream over memory."""

    def __init__(self, peer: PeerId, out: MemoryLane, into: MemoryLane) -> None:
        self.peer = peer
        self.write, self.read_into = out.write, into.read_into
        self._out, self._into = out, into

    async def close(self) -> None:
        await self._out.close()

    async def reset(self) -> None:
        await self._out.reset()
        await self._into.reset()


def streams() -> tuple[MemoryStream, MemoryStream]:
    """Both ends: the asking one's, the answering one's."""
    there, back = MemoryLane(ANT, BEE), MemoryLane(BEE, ANT)
    return MemoryStream(BEE, there, back), MemoryStream(ANT, back, there)


def server(dial: Callable[[PeerId, str, Seconds], Awaitable[None]] | None = None, **facts: Any) -> DoctorServer:
    async def lead(peer: PeerId, address: str, timeout: Seconds) -> None:
        await trio.lowlevel.checkpoint()

    return DoctorServer(lambda: replace(INFO, **facts), {ANT: (ADDRESS,)}, dial or lead)


async def asked(frames: bytes, of: DoctorServer | None = None) -> tuple[bytes, Exception | None]:
    """What is answered to these bytes and then the stream's end, and how the stream ended."""
    asking, answering = streams()
    await asking.write(frames)
    await asking.close()
    try:
        await (of or server()).serve(answering)
    except (RemoteError, TransportError) as error:
        return bytes(asking._into.buffer), error
    return bytes(asking._into.buffer), None


def frame(*fields: object) -> bytes:
    body = msgpack.packb(fields)
    return len(body).to_bytes(2, "big") + body


@trio_test
async def test_a_member_is_asked_everything_in_one_talk() -> None:
    tried = []

    async def dial(peer: PeerId, address: str, timeout: Seconds) -> None:
        await trio.lowlevel.checkpoint()
        tried.append((peer, address))
        raise Unreachable("no answer in 5 s")

    asking, answering = streams()
    answers = server(dial, clock=5000.0)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(answers.serve, answering)
        found = await ask_member(asking, lambda: 4000.0)
    assert found.info == replace(INFO, clock=5000.0)
    assert found.ahead == pytest.approx(1000, abs=1)
    assert found.dialed_back == (DialResult(ADDRESS, "no answer in 5 s"),)
    assert tried == [(ANT, ADDRESS)], "its addresses in the charter, and no others"
    assert found.bytes_per_second > 0
    assert answers.done == {ANT}


@trio_test
async def test_who_is_no_member_gets_no_answer() -> None:
    answers = DoctorServer(lambda: INFO, {BEE: ()}, server()._dial)
    assert await asked(frame(1, 0), answers) == (b"", None)


@pytest.mark.parametrize(
    ("frames", "kind"),
    [
        (b"\xff\xff", TooLarge),
        (b"\x00\x00", TooLarge),
        (b"\x00\x05\x00", StreamReset),
        (b"\x00", StreamReset),
        (b"\x00\x01\xc1", Malformed),
        (frame(2, 0), Malformed),
        (frame(1), Malformed),
        (frame(1, 3), Malformed),
        (frame(1, 0, 0), Malformed),
        (frame(1, 1), Malformed),
        (frame(1, 1, -1), Malformed),
        (frame(1, 1, True), Malformed),
        (frame(1, 1, "4"), Malformed),
        (frame(1, 1, MAX_TRANSFER + 1), TooLarge),
        (frame(1, 1, 100) + bytes(99), StreamReset),
        (frame(1, 2, ADDRESS), Malformed),
    ],
)
def test_what_is_no_question_costs_the_talk_and_gets_no_answer(frames: bytes, kind: type[Exception]) -> None:
    @trio_test
    async def run() -> None:
        answered, error = await asked(frames)
        assert (answered, type(error)) == (b"", kind)

    run()


@trio_test
async def test_a_talk_has_so_many_questions() -> None:
    answered, error = await asked(frame(1, 1, 0) * (MAX_QUESTIONS + 5))
    assert (answered, error) == (frame(1, 1, 0) * MAX_QUESTIONS, None)


def test_who_asks_too_much_waits_and_others_do_not() -> None:
    async def run() -> tuple[float, float]:
        answers, began = server(), trio.current_time()
        for _ in range(20):
            await asked(frame(1, 2), answers)
        patient = trio.current_time() - began
        answers._addresses = {BEE: ()}
        began = trio.current_time()
        there, back = MemoryLane(BEE, ANT), MemoryLane(ANT, BEE)
        stream = MemoryStream(BEE, back, there)
        await there.write(frame(1, 0))
        await there.close()
        await answers.serve(stream)
        return patient, trio.current_time() - began

    import trio.testing

    patient, other = trio.run(run, clock=trio.testing.MockClock(autojump_threshold=0))
    assert patient >= 20 * module.DIAL_COST / module.RATE - module.BURST - 2 * module.DIAL_COST
    assert patient > 0
    assert other == 0


def test_a_member_that_says_nothing_is_given_up() -> None:
    async def run() -> None:
        asking, _ = streams()
        with pytest.raises(TransportError, match="did not answer all questions in 60 s"):
            await ask_member(asking, lambda: 0.0)

    import trio.testing

    trio.run(run, clock=trio.testing.MockClock(autojump_threshold=0))


@trio_test
async def test_an_answer_to_another_question_is_refused() -> None:
    asking, answering = streams()
    await answering.write(frame(1, 1, 7))
    with pytest.raises(Malformed, match="answered another question"):
        await ask_member(asking, lambda: 0.0)


@pytest.mark.parametrize(
    "fields",
    [
        {"release": ""},
        {"release": "x" * 201},
        {"release": "0.1\x1b"},
        {"wire": Versions(-1, 4)},
        {"wire": Versions(5, 4)},
        {"wire": Versions(4, 2**16)},
        {"clock": float("nan")},
        {"clock": -1.0},
        {"charter": b"short"},
        {"serves": "nobody"},
    ],
    ids=str,
)
def test_facts_that_cannot_be_are_refused(fields: dict[str, Any]) -> None:
    with pytest.raises(Malformed):
        decode(encode(replace(INFO, **fields)), BEE, MemberInfo)


@pytest.mark.parametrize(
    ("message", "fields"),
    [
        (InfoRequest(), [0]),
        (Transfer(5), [1, 5]),
        (DialBack(), [2]),
        (INFO, [0, "0.1.0", 4, 5, 1000.0, bytes(32), "peer"]),
        (DialResults((DialResult(ADDRESS, "no"),)), [2, [[ADDRESS, "no"]]]),
    ],
)
def test_messages_have_the_bytes_of_the_releases(message, fields) -> None:
    assert encode(message) == msgpack.packb([1, *fields])
    assert decode(encode(message), BEE, type(message)) == message
    for wrong in (fields[:-1], [*fields, None], [*fields[:-1], 0.5]):
        with pytest.raises(Malformed):
            decode(msgpack.packb([1, *wrong]), BEE, type(message))


@trio_test
async def test_the_longest_reasons_fit_into_an_answer() -> None:
    async def dial(*_: object) -> None:
        raise Unreachable("a\x1b" + "\N{REPLACEMENT CHARACTER}" * 300)

    answered, _ = await asked(frame(1, 2), DoctorServer(lambda: INFO, {ANT: ["/" * 300] * 16}, dial))
    assert len(answered) <= MAX_ANSWER
    results = decode(answered[2:], BEE, DialResults).results
    assert [each.reason for each in results] == ["a" + "\N{REPLACEMENT CHARACTER}" * 199] * 8


@given(st.binary(max_size=80))
def test_any_bytes_are_read_or_refused(body: bytes) -> None:
    for expected in (module.QUESTIONS, [MemberInfo], [DialResults]):
        try:
            decode(body, BEE, *expected)
        except RemoteError:
            continue


def test_both_ends_are_talks() -> None:
    def takes(stream: DuplexStream) -> DuplexStream:
        return stream

    assert takes(streams()[0]).peer == BEE
