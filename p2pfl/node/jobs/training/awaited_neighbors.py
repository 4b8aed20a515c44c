"""Watches the neighbors for which a training peer waits before its first round.

A peer's *neighbors* are the members to which it keeps a connection. It begins when all are there, or when a time limit
has passed. `driving.py` runs both functions of this file as background tasks.
"""

from collections.abc import Callable

import trio

from p2pfl.core.ids import Round
from p2pfl.core.machine import TimerFired
from p2pfl.core.trace import State, Waiting
from p2pfl.gossip.group.start import START
from p2pfl.node.driver import Driver
from p2pfl.node.jobs.training.recorder import Recorder
from p2pfl.node.jobs.training.setup import Peer
from p2pfl.node.monitoring.status_file import StatusWriter

DROPOUT_SECONDS = 1.0
"""Seconds between two checks of who has dropped out."""


async def report_missing_neighbors(peer: Peer, recorder: Recorder, first_round: Round) -> None:
    """If the peer has not begun after one heartbeat interval, record for whom it waits, and how much longer."""
    plan = peer.plan
    await trio.sleep(plan.deadlines.heartbeat)
    missing = _missing_neighbors(peer, recorder.status)
    is_alone = len(missing) == len(peer.started.neighbors)
    # Once some neighbor is there, the peer waits for the rest only for `gather` seconds.
    longest_wait = plan.deadlines.start if is_alone else min(plan.deadlines.start, plan.gather)
    seconds_left = longest_wait - plan.deadlines.heartbeat
    if recorder.status.progress.state == State.LINKING and missing and seconds_left > 0:
        recorder.record(Waiting(first_round, missing, needed=0, seconds=seconds_left))


async def begin_without_dropouts(
    peer: Peer, status: StatusWriter, driver: Driver, dropped_out: Callable[[], set[str]]
) -> None:
    """End the wait early once all missing neighbors are in `dropped_out()`, the members that will never come."""
    await trio.sleep(DROPOUT_SECONDS)
    while status.progress.state in (State.STARTING, State.LINKING):
        missing = set(_missing_neighbors(peer, status))
        if missing and missing <= dropped_out():
            driver.feed(TimerFired(START))  # as if the time limit for the wait had passed
        await trio.sleep(DROPOUT_SECONDS)


def _missing_neighbors(peer: Peer, status: StatusWriter) -> tuple[str, ...]:
    members = status.progress.members
    return tuple(name for name in peer.started.neighbors if members.get(name) != "reachable")
