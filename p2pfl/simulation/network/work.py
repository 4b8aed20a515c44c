"""What takes a simulated peer time: training, computing, and writing to its disk.

A peer's machine, its protocol logic, asks for each by an effect, and gets the answer as an input. Training and
computing are really done at once, but the answer is delivered only after the virtual time that they would take. It is
dropped if the peer has crashed by then. Its `incarnation`, a number that changes with each crash, shows that.
"""

import math
from dataclasses import replace

from p2pfl.core.errors import P2pflError, RoundFailed
from p2pfl.core.machine import (
    Compute,
    Computed,
    Input,
    Persist,
    Persisted,
    Train,
    Trained,
    WorkFailed,
)
from p2pfl.core.moved import Moved
from p2pfl.core.upload_log import Checkpoint, Record
from p2pfl.simulation.events import EventQueue
from p2pfl.simulation.faults import TRAINING_FAILED
from p2pfl.simulation.network.host import Host
from p2pfl.simulation.network.machines import Machines
from p2pfl.simulation.network.spec import Conditions


class Work:
    """Carries out the effects `Train`, `Compute` and `Persist` for all peers."""

    def __init__(self, events: EventQueue, machines: Machines, conditions: Conditions) -> None:
        self._events = events
        self._machines = machines
        self._conditions = conditions

    def train(self, peer: Host, effect: Train) -> None:
        """Train at once, and deliver the result when the peer's one worker would have finished."""
        begins = max(self._events.now, peer.worker_free_at)
        answer: Input
        steps = 1
        try:
            if peer.fails:
                raise RoundFailed(f"{TRAINING_FAILED}, as a fault of the simulation says")
            vector, loss, steps = peer.spec.train(
                peer.peer, effect.round, effect.vector, effect.seconds / peer.slowness, effect.mixed
            )
            spec = peer.spec
            answer = Trained(
                effect.round, vector, loss, steps, spec.ended_in(), spec.reach(), spec.moved(), spec.drops_kept()
            )
            if peer.is_idle:
                unchanged = Trained(effect.round, effect.vector.copy(), None, steps, moved=Moved.NOTHING)
                answer = replace(unchanged, drops_kept=spec.drops_kept())
        except P2pflError as error:
            answer = WorkFailed(error)
            peer.fails = False
        if overheads := self._conditions.overheads:
            begins += self._values(effect.vector.nbytes) * overheads.update_seconds
        peer.worker_free_at = begins + steps * peer.spec.step_seconds * peer.slowness
        self._events.add(peer.worker_free_at, self._machines.deliver, peer, peer.incarnation, answer)

    def compute(self, peer: Host, effect: Compute) -> None:
        """Compute at once, and deliver the result after a time that grows with the size of the work."""
        answer: Input
        try:
            answer = Computed(effect.key, effect.work())
        except P2pflError as error:
            answer = WorkFailed(error)
        begins = max(self._events.now, peer.stalled_until)
        if overheads := self._conditions.overheads:
            begins = max(begins, peer.core_free_at)
            seconds = self._values(effect.size) * overheads.mask_seconds * peer.slowness
            peer.core_free_at = begins + seconds
        else:
            seconds = effect.size / self._conditions.compute * peer.slowness
        self._events.add(begins + seconds, self._machines.deliver, peer, peer.incarnation, answer)

    def persist(self, peer: Host, effect: Persist) -> None:
        """Begin to write a record. It is on the disk after the earlier writes and a random time for the fsync."""
        begins = max(self._events.now, peer.disk_free_at, peer.stalled_until)
        seconds = peer.draw.lognormvariate(math.log(self._conditions.fsync), self._conditions.spread)
        if (overheads := self._conditions.overheads) and isinstance(effect.record, Checkpoint):
            seconds += self._values(effect.record.base.nbytes) * overheads.checkpoint_seconds
        peer.disk_free_at = begins + seconds
        peer.writing.append(effect.record)
        self._events.add(peer.disk_free_at, self._end_write, peer, peer.incarnation, effect)

    def _values(self, size: int) -> float:
        """Return how many values of float32 so many bytes stand for."""
        return size / 4 * self._conditions.scale

    def _end_write(self, peer: Host, incarnation: int, effect: Persist) -> None:
        if peer.incarnation == incarnation:
            record = peer.writing.popleft()
            self.write(peer, record)
            # Like a real peer, the machine gets the stored model of a checkpoint back, and can drop its own copy.
            checkpoint = peer.disk.checkpoint if isinstance(record, Checkpoint) else None
            base = checkpoint.base if checkpoint else None
            self._machines.deliver(peer, incarnation, Persisted(effect.key, base))

    def write(self, peer: Host, record: Record) -> None:
        """Put a record on a peer's disk now, and tell the checks of the invariants."""
        peer.disk.write(record)
        for check in self._machines.checks:
            check.durable(peer, record)
