"""Members that reach only their neighbors learn the releases of all."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import trio
from trio.testing import MockClock

from p2pfl.core.errors import Unreachable
from p2pfl.node.consortium import releases
from p2pfl.node.consortium.releases import Heard, Releases
from tests.memory import MemoryLane
from tests.trio_tools import trio_test

NAMES = "abcde"
CHARTER = SimpleNamespace(members=[SimpleNamespace(name=name, peer_id=name) for name in NAMES])


def stream_end(peer, out, into):
    return SimpleNamespace(peer=peer, write=out.write, read_into=into.read_into, reset=out.reset)


def learned(monkeypatch, *phases, lies=()):
    """Return what a knows after each phase, which names the links and the older members. b passes on the `lies`."""
    links, old, handlers = [], set(), {}
    members = {name: Releases() for name in NAMES}
    monkeypatch.setattr(releases, "_release_of", AsyncMock(side_effect=lambda _, of: "0.4" if of in old else "0.5"))
    if lies:
        members["b"]._known = lambda: lies

    async def serve(me, nursery):
        async def open_stream(peer, _):
            if peer in old:
                raise Unreachable("no such protocol")
            there, back = MemoryLane(me, peer), MemoryLane(peer, me)
            nursery.start_soon(handlers[peer], stream_end(me, back, there))
            return stream_end(peer, there, back)

        transport = SimpleNamespace(
            identity=me, open_stream=open_stream, set_stream_handler=lambda _, handler: handlers.update({me: handler})
        )
        await members[me].keep(transport, CHARTER, lambda: {link.replace(me, "") for link in links if me in link})

    async def run():
        known = []
        async with trio.open_nursery() as nursery:
            for name in NAMES:
                nursery.start_soon(serve, name, nursery)
            for pairs, older in phases:
                links[:] = pairs.split()
                old.clear()
                old.update(older)
                await trio.sleep(20)  # virtual time
                known.append(members["a"].received)
            nursery.cancel_scope.cancel()
        return known

    return trio.run(run, clock=MockClock(autojump_threshold=0))


def test_an_older_member_far_away_is_known_and_so_is_its_upgrade(monkeypatch):
    before, _, after = learned(monkeypatch, ("ab bc cd de", "e"), ("ab bc cd", ""), ("ab bc cd de", ""))
    assert before == {"b": "0.5", "c": "0.5", "d": "0.5", "e": "0.4"}
    assert after == dict.fromkeys("bcde", "0.5")


def test_what_others_say_counts_only_for_members_that_were_not_reached(monkeypatch):
    lies = (*(Heard(name, 1, "0.1") for name in ("a", "c", "d", "stranger")), Heard("e", 4, "0.1"))
    assert learned(monkeypatch, ("ab ac", ""), lies=lies) == [{"b": "0.5", "c": "0.5", "d": "0.1"}]


@trio_test
async def test_who_is_no_member_gets_no_answer():
    stream = AsyncMock(peer="stranger")
    await Releases()._answer(stream)
    assert not stream.mock_calls
