"""A peer's waits for its neighbors and for its own script, in virtual time."""

import math
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock

from p2pfl.core.machine import LinkDown, LinkUp
from p2pfl.core.terms import Deadlines
from p2pfl.core.trace import LinkChanged, State, StateChanged, Waiting
from p2pfl.node.driver import Driver, Hooks
from p2pfl.node.jobs.training.driving import AwaitedNeighbors
from p2pfl.node.jobs.training.script.absence import watch_script
from p2pfl.node.jobs.training.script.messages import Evaluate, Evaluated, packed
from p2pfl.node.monitoring.status_file import STATUS_FILE, StatusWriter
from p2pfl.script.links.peer_link import PeerLink
from tests.memory import MemoryNetwork, MemoryTransport
from tests.node.drivers import AddOne, nowhere
from tests.pump import charter_for


def in_virtual_time(scenario):
    trio.run(scenario, clock=MockClock(autojump_threshold=0))


class LinkLog:
    """A machine that only notes what happens to its link."""

    def __init__(self):
        self.changes = []

    def handle(self, input, now):
        if isinstance(input, LinkUp | LinkDown):
            self.changes.append(type(input))
        return []


@asynccontextmanager
async def linked_pair(tmp_path, deadlines):
    """Yield the script and status of one peer, and the link as the other peer sees it."""
    charter = charter_for(2, 4)
    network = MemoryNetwork()
    status = StatusWriter(tmp_path / STATUS_FILE)
    status.note(StateChanged(State.TRAINING, 0))
    script = SimpleNamespace(is_missing=False)
    hooks = Hooks(print, print, nowhere)
    one, other = charter.roster()
    seen = LinkLog()
    own = Driver(LinkLog(), MemoryTransport(network, one), {other: ("memory",)}, charter.hash(), AddOne(), hooks)
    remote = Driver(seen, MemoryTransport(network, other), {one: ("memory",)}, charter.hash(), AddOne(), hooks)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(own.run, ["memory"])
        nursery.start_soon(remote.run, ["memory"])
        nursery.start_soon(watch_script, lambda: script.is_missing, deadlines, own, status, status.note, trio.Event())
        await trio.sleep(5)
        yield script, status, seen.changes
        nursery.cancel_scope.cancel()


def test_a_peer_without_its_script_is_absent_until_that_returns(tmp_path):
    async def scenario():
        async with linked_pair(tmp_path, Deadlines(training=7200)) as (script, status, changes):
            script.is_missing = True
            await trio.sleep(19)
            assert changes == [LinkUp]
            assert status.progress.wait_text() == "waits for this member's script"
            await trio.sleep(200)
            assert changes == [LinkUp, LinkDown]
            script.is_missing = False
            await trio.sleep(5)
            assert changes == [LinkUp, LinkDown, LinkUp]
            assert status.progress.wait_text() == ""

    in_virtual_time(scenario)


@pytest.mark.parametrize(("training", "state"), [(None, State.TRAINING), (7200, State.AVERAGING)])
def test_it_keeps_its_links_under_an_old_charter_and_during_a_sum(tmp_path, training, state):
    async def scenario():
        async with linked_pair(tmp_path, Deadlines(training=training)) as (script, status, changes):
            status.note(StateChanged(state, 0))
            script.is_missing = True
            await trio.sleep(100)
            assert changes == [LinkUp]

    in_virtual_time(scenario)


@pytest.mark.parametrize(("after_first", "until"), [(math.inf, "02:00"), (300, "00:15")])
def test_the_wait_at_the_start_names_who_is_still_missing(tmp_path, after_first, until):
    async def scenario():
        status = StatusWriter(tmp_path / STATUS_FILE, now=trio.current_time)
        status.note(StateChanged(State.LINKING, 0))
        awaited = AwaitedNeighbors(("b", "c"), 0, alone=7200, in_company=7200, after_first=after_first, quiet=5)
        begun = trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(awaited.watch, status, status.note, begun.set, set)
            await trio.sleep(610)
            assert status.progress.wait_text() == "waits for b, c to start, until 1970-01-01 02:00 UTC"
            status.note(LinkChanged("b", up=True))
            await trio.sleep(290)
            assert status.progress.wait_text() == f"waits for c to start, until 1970-01-01 {until} UTC"
            assert not begun.is_set()
            await trio.sleep(20)
            assert begun.is_set() == (after_first == 300)
            status.note(StateChanged(State.TRAINING, 0))

    in_virtual_time(scenario)


def test_a_waiting_script_prints_each_change_once(tmp_path, capsys):
    status = StatusWriter(tmp_path / STATUS_FILE, now=lambda: 0.0)
    awaited = [("b", "c"), ("b", "c"), ("c",), ()]

    def is_silent_for(seconds):
        status.note(Waiting(0, awaited.pop(0), 3, 7200, training=True))
        status.write()
        return bool(awaited)

    channel = SimpleNamespace(send=len, is_silent_for=is_silent_for, receive=lambda: packed(Evaluate()))
    link = PeerLink(SimpleNamespace(home=lambda: SimpleNamespace(run_path=tmp_path), connect=lambda: channel))
    link.connect()
    link.exchange(Evaluated({}), load=len)
    assert capsys.readouterr().err.splitlines() == [
        f"p2pfl.join: waits for {names} to train in round 1, until 1970-01-01 02:00 UTC" for names in ("b, c", "c")
    ]
