"""The doctor tells a member that others connect from one that is gone."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from p2pfl.core.charter import BaseCharter
from p2pfl.core.errors import StreamReset, Unreachable, WrongCharter
from p2pfl.node.doctor.findings import Environment, Level
from p2pfl.node.doctor.member_checks import member_findings
from p2pfl.node.doctor.probes import Visit
from p2pfl.node.monitoring.reach import LENGTH_BYTES, IndirectMembers, Reach, Reached
from p2pfl.node.network.requests import encode, write_frame
from tests.memory import MemoryLane
from tests.pump import charter_for
from tests.trio_tools import trio_test

ROSTER = "abcdef"


def stream_end(peer, out, into):
    return SimpleNamespace(peer=peer, write=out.write, read_into=into.read_into, reset=out.reset)


async def search(links, silent="", old="", busy=""):
    """Return whom the member a finds, and who was asked."""
    asked = []

    def reach_of(me):
        async def open_stream(peer, _):
            asked.append(peer)
            if peer in old:
                raise Unreachable("no such protocol")
            if peer in busy and asked.count(peer) == 1:
                raise StreamReset("another search took its place")
            there, back = MemoryLane(me, peer), MemoryLane(peer, me)
            if peer not in silent:
                nursery.start_soon(reach_of(peer).serve, stream_end(me, back, there))
            return stream_end(peer, there, back)

        def is_connected(peer):
            return {me, peer} in map(set, links.split())

        return Reach(SimpleNamespace(identity=me, is_connected=is_connected, open_stream=open_stream), ROSTER)

    async with trio.open_nursery() as nursery:
        connected = await reach_of("a").connected()
    return "".join(sorted(connected)), asked


@trio_test
async def test_a_search_follows_chains_and_asks_nobody_twice():
    assert await search("ab bc cd de ef") == ("abcdef", list("bcde"))
    assert await search("ab bc cd de ea") == ("abcde", list("bcde"))
    assert await search("ab ac ad ae af") == ("abcdef", [])


@pytest.mark.parametrize(
    ("links", "silent", "old", "expected"), [("ab bc cd de", "d", "", "abcd"), ("ab bc cd de ef fa", "", "b", "abcdef")]
)
def test_a_silent_or_older_member_hides_only_those_behind_it(links, silent, old, expected):
    connected, _ = trio.run(search, links, silent, old, clock=MockClock(autojump_threshold=0))
    assert connected == expected


def test_a_standing_peer_follows_who_is_behind_its_neighbors(monkeypatch):
    charter = charter_for(4, 1)
    me, neighbor, *_ = charter.roster()
    answer = AsyncMock()
    monkeypatch.setattr(Reach, "_ask", answer)
    indirect = IndirectMembers()

    async def watch():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(indirect.keep, SimpleNamespace(identity=me, is_connected=neighbor.__eq__), charter)
            for places in [(2, 3), (3,), ()]:
                answer.return_value = Reached(places)
                await trio.sleep(31)
                assert indirect.names == {charter.names()[place] for place in places}
            nursery.cancel_scope.cancel()

    trio.run(watch, clock=MockClock(autojump_threshold=0))


def test_a_search_that_collides_with_another_asks_again():
    connected, _ = trio.run(search, "ab bc cd", "", "", "c", clock=MockClock(autojump_threshold=0))
    assert connected == "abcd"


@trio_test
async def test_a_stream_stays_open_until_the_answer_is_read():
    there, back = MemoryLane("a", "b"), MemoryLane("b", "a")
    reach = Reach(SimpleNamespace(identity="b", is_connected=lambda _: False), ROSTER)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(reach.serve, stream_end("a", back, there))
        await write_frame(there, encode(Reached(())), LENGTH_BYTES)
        await wait_all_tasks_blocked()
        assert nursery.child_tasks
        await there.reset()


@trio_test
async def test_who_is_no_member_gets_no_answer():
    stream = AsyncMock(peer="stranger")
    await Reach(SimpleNamespace(), ROSTER).serve(stream)
    assert not stream.mock_calls


@pytest.mark.parametrize(
    ("topology", "is_reached", "error", "of_neighbor", "of_other"),
    [
        ("ring", True, Unreachable, Level.FAIL, Level.OK),
        ("ring", False, Unreachable, Level.FAIL, Level.WARN),
        ("ring", True, WrongCharter, Level.FAIL, Level.FAIL),
        ("groups", True, Unreachable, Level.FAIL, Level.FAIL),
        (None, True, Unreachable, Level.OK, Level.OK),
        (None, False, Unreachable, Level.FAIL, Level.FAIL),
    ],
)
def test_only_a_link_that_is_needed_fails(topology, is_reached, error, of_neighbor, of_other):
    charter = charter_for(4, 1, topology=topology or "groups")
    if topology is None:
        charter = BaseCharter(name="standing", members=charter.members)
    visits = dict.fromkeys(charter.names()[1:], Visit({"address": error("no")}, is_reached_by_others=is_reached))
    findings = member_findings(charter, visits, Environment(), in_force=True)
    assert [each.level for each in findings] == [of_neighbor, of_other, of_neighbor]
