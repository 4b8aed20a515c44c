"""The wait of a training peer for its neighbors, before its first round: reports it, and ends it early."""

from collections.abc import Callable
from dataclasses import dataclass

import trio

from p2pfl.core.trace import State, Waiting
from p2pfl.node.monitoring.status_file import StatusWriter

POLL_SECONDS = 1.0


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
