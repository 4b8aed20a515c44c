"""Runs the effects `Train`, `Persist` and `Compute` in threads, so that the network loop stays free."""

from collections.abc import Callable, Sequence
from typing import Protocol

import trio

from p2pfl.core.errors import P2pflError
from p2pfl.core.ids import Round
from p2pfl.core.machine import Bytes, Compute, Computed, Input, Key, Persisted, Train, Trained, Vector, WorkFailed
from p2pfl.core.trace import Event
from p2pfl.core.upload_log import Record
from p2pfl.learning.cpu_limit import usable_cores

THREADS = max(1, usable_cores() - 1)
"""Most computations at a time. The loop needs a core, too, and further threads only evict each other's cached data."""


WriteRecord = Callable[[Record], tuple[Vector, Bytes | None, Vector | None] | None]
"""Writes a record durably. For a checkpoint, it returns the base, the results and the update as they are stored."""


class Worker(Protocol):
    """Local training. Called in a worker thread, one call at a time."""

    def train(self, round: Round, vector: Vector, seconds: float, mixed: bool) -> tuple[Trained, Sequence[Event]]:
        """Make the local steps for a `Train` effect; return the result, and events for the trace.

        Raises:
            P2pflError: training failed.
        """


class WorkerThreads:
    """Runs one training, one write and several computations at a time.

    Args:
        feed: passes an input to the machine.
        fail: ends the peer with an error.
        computations: the most computations at a time; None for `THREADS`.
    """

    def __init__(
        self, feed: Callable[[Input], None], fail: Callable[[BaseException], None], computations: int | None
    ) -> None:
        self._feed = feed
        self._fail = fail
        self._training = trio.CapacityLimiter(1)
        self._disk = trio.CapacityLimiter(1)
        self._computing = trio.CapacityLimiter(computations or THREADS)

    @property
    def is_training(self) -> bool:
        """Whether a thread still makes local steps."""
        return self._training.borrowed_tokens > 0

    async def train(self, worker: Worker, effect: Train, emit: Callable[[Event], None]) -> None:
        """Make a round's local steps, and pass their events to `emit`. If cancelled, the thread goes on alone."""
        try:
            trained, events = await trio.to_thread.run_sync(
                worker.train,
                effect.round,
                effect.vector,
                effect.seconds,
                effect.mixed,
                limiter=self._training,
                abandon_on_cancel=True,  # type: ignore[call-arg]  # the stubs are older than trio
            )
        except P2pflError as error:
            self._feed(WorkFailed(error))
        except Exception as error:  # noqa: BLE001 - a bug, which ends the peer
            self._fail(error)
        else:
            for event in events:
                emit(event)
            self._feed(trained)

    async def persist(self, write: WriteRecord, key: Key, record: Record) -> None:
        """Write a record, and then tell the machine that the one with this `key` is durable."""
        try:
            # Not abandoned on cancellation: a write that has begun is finished before the peer ends.
            stored = await trio.to_thread.run_sync(write, record, limiter=self._disk)
        except Exception as error:  # noqa: BLE001 - without durable records the peer must stop
            self._fail(error)
        else:
            self._feed(Persisted(key) if stored is None else Persisted(key, *stored))

    async def compute(self, effect: Compute) -> None:
        """Do a computation, and pass its result to the machine."""
        done = await trio.to_thread.run_sync(computed, effect, limiter=self._computing, abandon_on_cancel=True)  # type: ignore[call-arg]
        self._feed(done)


def computed(effect: Compute) -> Computed | WorkFailed:
    """Do the work of an effect; return an error of ours as an input for the machine."""
    try:
        return Computed(effect.key, effect.work())
    except P2pflError as error:
        return WorkFailed(error)
