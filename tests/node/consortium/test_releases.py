"""A standing peer asks the linked members for their release, and people are told who must upgrade."""

from types import SimpleNamespace

import trio
from trio.testing import MockClock

from p2pfl.core.errors import Unreachable
from p2pfl.node.consortium import releases

CHARTER = SimpleNamespace(members=[SimpleNamespace(name=name, peer_id=name) for name in "abcd"])


def test_a_member_is_asked_on_each_new_link_and_again_after_no_answer(monkeypatch):
    running, linked, asking = {"b": "0.10.0", "d": "0.10.0"}, {"b", "c"}, releases.Releases()

    async def release_of(_, peer):
        if peer not in running:
            raise Unreachable("no answer")
        return running[peer]

    async def known_after(seconds):
        await trio.sleep(seconds)  # virtual time
        return asking.received

    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(asking.keep, None, CHARTER, lambda: linked)
            assert await known_after(1) == {"b": "0.10.0"}
            linked.remove("b")
            assert await known_after(1) == {}
            running.update(b="0.11.0", c="0.11.0")
            linked.add("b")
            assert await known_after(releases.TIMEOUT_SECONDS) == {"b": "0.11.0", "c": "0.11.0"}
            nursery.cancel_scope.cancel()

    monkeypatch.setattr(releases, "_release_of", release_of)
    trio.run(main, clock=MockClock(autojump_threshold=0))
