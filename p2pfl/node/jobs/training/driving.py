"""Runs a training peer's machine on the network, with its background tasks and the wait for its neighbors.

A signal stops the peer at the end of its round, or at once, but never while it saves its model.
"""

import math
import signal
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import trio

from p2pfl.core.charter import Charter
from p2pfl.core.ids import PeerId, Round
from p2pfl.core.machine import DroppedOut, TimerFired, WorkFailed
from p2pfl.core.trace import State, Waiting
from p2pfl.gossip.group.machine import START
from p2pfl.gossip.overlay.plan import Plan
from p2pfl.gossip.sharing.machine import GIVE_UP
from p2pfl.node.driver import Driver, Hooks
from p2pfl.node.jobs.training.recorder import Recorder
from p2pfl.node.jobs.training.run_metrics import metrics_publisher
from p2pfl.node.jobs.training.script.absence import watch_script
from p2pfl.node.jobs.training.script.checks import ScriptChecks
from p2pfl.node.jobs.training.script.task import link_of
from p2pfl.node.jobs.training.setup import Peer, TrainingMachine
from p2pfl.node.jobs.training.shared_statistics import after_statistics
from p2pfl.node.monitoring.status_file import StatusWriter
from p2pfl.node.network.discovery import address_signer
from p2pfl.node.network.transfers import read_meters
from p2pfl.node.peer_services import PeerServices
from p2pfl.node.worker_threads import Worker

POLL_SECONDS = 1.0

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class Ended(NamedTuple):
    """How a run ended.

    Attributes:
        is_training: whether a thread still makes local steps, because the peer was stopped in the middle of them. The
            caller should end the process rather than wait for it.
        has_next_charter: whether the peer was stopped to go on under the next charter.
        absent: the names of the members who were offline when the next charter took over.
    """

    is_training: bool
    has_next_charter: bool
    absent: frozenset[str]


async def drive(
    peer: Peer,
    machine: TrainingMachine,
    worker: Worker,
    hooks: Hooks,
    recorder: Recorder,
    *,
    first_round: Round,
    dropped_out: Callable[[], set[str]],
    checks: ScriptChecks | None = None,
) -> Ended:
    """Run the machine until it ends, a signal stops it, or the next charter takes over.

    `hooks` take the machine's events, models and checkpoints. `dropped_out` returns the members that will never come.
    `checks` are those of the peer's script, if it has one.
    """
    charter = peer.federation.charter
    config = peer.home.config
    addresses = peer.chartered_addresses()
    neighbors = neighbors_of(peer)
    driver = Driver(
        after_statistics(machine, peer.home.run_path),
        peer.transport,
        addresses,
        peer.plan.charter,
        worker,
        hooks,
        neighbors,
        # If this peer's addresses differ from those in the charter, it sends them signed. The latest record wins.
        moved=address_signer(charter, peer.signer.identity, config.announce),
        sequence=int(time.time()),
    )
    # The services answer diagnostic requests, and stop the driver when the members have signed a next charter.
    services = None
    if not peer.is_served:  # Otherwise `p2pfl serve` does both.
        services = PeerServices(
            peer.home, charter, peer.signer, peer.transport, neighbors, driver.stop, recorder.record_text
        )
    failure: Exception | None = None
    stop_asked = trio.Event()
    publish_metrics = await metrics_publisher(peer, recorder.metrics)
    names = {member.peer_id: member.name for member in charter.members}

    def stop() -> None:
        """Stop the machine. `p2pfl serve` resumes it after its next start, unless this member has left the job."""
        driver.stop(will_return=peer.is_served and peer.started.member not in dropped_out())

    async with trio.open_nursery() as nursery:
        nursery.start_soon(_stop_on_signal, stop, config.stop_seconds, stop_asked)
        if publish_metrics is not None:
            nursery.start_soon(publish_metrics)

        def on_listening(bound: Sequence[str]) -> None:
            """Start the tasks that need the network. `bound` are the addresses at which the peer listens."""
            recorder.status.listens(tuple(bound))
            nursery.start_soon(recorder.status.keep, lambda: read_meters(driver.meters, names, trio.current_time()))
            begin = partial(driver.feed, TimerFired(START))  # All machines have this key.
            awaited = _awaited_neighbors(peer, first_round)
            nursery.start_soon(awaited.watch, recorder.status, recorder.record, begin, dropped_out)
            if (link := link_of(peer.federation.task.task)) is not None:
                watch = partial(watch_script, lambda: link.is_awaited, charter.deadlines, driver)
                nursery.start_soon(watch, recorder.status, recorder.record, stop_asked)
            nursery.start_soon(report_dropouts, driver, charter, recorder.status, dropped_out)
            if checks is not None:
                checks.serve(nursery, end=lambda error: driver.feed(WorkFailed(error)))
            if services is not None:
                services.start(nursery, bound, driver.hint)

        try:
            await driver.run(config.listen, on_listening)
        except Exception as error:  # noqa: BLE001 - raised below: the nursery would wrap it in an exception group
            failure = error
        nursery.cancel_scope.cancel()
    if failure is not None:
        raise failure
    if services is None:
        return Ended(driver.is_training, has_next_charter=False, absent=frozenset())
    has_next_charter = services.watcher.has_next_charter and not stop_asked.is_set()
    return Ended(driver.is_training, has_next_charter, services.watcher.absent)


@dataclass(frozen=True)
class AwaitedNeighbors:
    """Whom a peer awaits, and how long. Times are in seconds.

    Attributes:
        names: its neighbors.
        round: its first round.
        alone: how long its machine waits while no neighbor is there.
        in_company: how long it waits otherwise.
        after_first: the wait is ended so long after the first neighbor has come; infinite if the machine decides.
        quiet: a shorter wait is not reported.
    """

    names: tuple[str, ...]
    round: int
    alone: float
    in_company: float
    after_first: float
    quiet: float

    async def watch(
        self,
        status: StatusWriter,
        record: Callable[[Waiting], None],
        begin: Callable[[], None],
        dropped_out: Callable[[], set[str]],
    ) -> None:
        """Record who is missing whenever that changes. Call `begin` if time is up, or none of them will ever come."""
        began = alone_at = trio.current_time()
        reported: tuple[str, ...] = ()
        while True:
            await trio.sleep(POLL_SECONDS)
            if status.progress.state not in (State.STARTING, State.LINKING):
                return
            now = trio.current_time()
            missing = tuple(name for name in self.names if status.progress.members.get(name) != "reachable")
            if missing == self.names:
                alone_at = now
                deadline = began + self.alone
            else:
                deadline = min(began + self.in_company, alone_at + self.after_first)
            if now >= alone_at + self.after_first or (missing and set(missing) <= dropped_out()):
                begin()
            elif missing != reported and began + self.quiet <= now < deadline:
                reported = missing
                record(Waiting(self.round, missing, needed=0, seconds=deadline - now))


def _awaited_neighbors(peer: Peer, first_round: Round) -> AwaitedNeighbors:
    agreed = peer.federation.charter.deadlines
    start = peer.plan.deadlines.start  # `Peer.prepare` lengthens it for a script.
    alone = peer.federation.charter.start_timeout if agreed.training is not None and first_round == 0 else start
    return AwaitedNeighbors(
        names=tuple(peer.started.neighbors),
        round=first_round,
        alone=alone,
        in_company=min(alone, peer.plan.gather),
        after_first=agreed.start if start > agreed.start else math.inf,
        quiet=agreed.heartbeat,
    )


def neighbors_of(peer: Peer) -> Collection[PeerId]:
    """Return the members to which a peer keeps links from the start."""
    plan = peer.plan
    if isinstance(plan, Plan):  # Averaging over a graph: the plan has a weight for each neighbor.
        return plan.weights
    return {plan.roster[place] for place in plan.neighbors}


async def report_dropouts(
    driver: Driver, charter: Charter, status: StatusWriter, dropped_out: Callable[[], set[str]]
) -> None:
    """While the machine waits, tell it who will never come. That lowers its quorum, and cancels an evaluation."""
    while True:
        await trio.sleep(POLL_SECONDS)
        progress = status.progress
        names = dropped_out() if progress.waiting else set()
        if peers := frozenset(PeerId(member.peer_id) for member in charter.members if member.name in names):
            driver.feed(DroppedOut(peers))
            if progress.state == State.EVALUATING:
                driver.feed(TimerFired(GIVE_UP))


async def _stop_on_signal(stop: Callable[[], None], patience: float, asked: trio.Event) -> None:
    """Let the peer leave at the end of its round; at a second signal, or after `patience` seconds, at once."""
    try:
        with trio.open_signal_receiver(*STOP_SIGNALS) as signals:
            await anext(signals)
            asked.set()
            stop()
            with trio.move_on_after(patience):
                await anext(signals)
            stop()
            await trio.sleep_forever()
    finally:
        # The model is saved next, and a signal must not interrupt that.
        for each in STOP_SIGNALS:
            signal.signal(each, signal.SIG_IGN)


@contextmanager
def restoring_signal_handlers() -> Iterator[None]:
    """Put the handlers of `STOP_SIGNALS` back when the context ends: `_stop_on_signal` leaves the signals ignored."""
    before = {each: signal.getsignal(each) for each in STOP_SIGNALS}
    try:
        yield
    finally:
        for each, handler in before.items():
            signal.signal(each, handler)
