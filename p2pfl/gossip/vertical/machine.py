"""Runs one member's side of a vertical job, and carries its bytes to the other members.

That side is a *script*: a generator that yields steps, such as "write these bytes to a member", "read so many bytes" or
"compute this" (`script.py`). The machine does no I/O. Its *driver* passes each input to `handle`, and carries out the
effects that come back: it sends messages, runs tasks in threads, and writes to the disk.

All members have links to each other. Between each two, bytes travel in two *streams*, one for each direction, cut into
*pieces* (`stream.py`). Each member also sends a `Status`, which confirms pieces and says whether its script still runs.

Each process has a random name, its *incarnation*. The hash of all members' incarnations is the id of the *attempt*, one
run of all scripts. After a crash a member has a new incarnation, so all begin a new attempt with new scripts. No secret
is ever saved, so none can serve twice. A link that breaks only delays an attempt.

For each input, the machine
1. notes what has happened,
2. runs the script until it has to wait,
3. sends each member its status, if that has changed or a tick has passed, and the next pieces of its stream,
4. and finishes if no member's script is running any more.
"""

import hashlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np

from p2pfl.core.errors import Malformed, P2pflError, RemoteError, RoundFailed, Unreachable
from p2pfl.core.ids import PeerId, Round, Seconds
from p2pfl.core.machine import (
    AcceptBulk,
    BulkOffered,
    BulkReceived,
    Compute,
    Computed,
    Disconnect,
    Effect,
    Finish,
    Input,
    LinkDown,
    LinkUp,
    Persist,
    Persisted,
    Received,
    RefuseBulk,
    Send,
    SendBulk,
    SetTimer,
    Started,
    StopRequested,
    TimerFired,
    WorkKey,
)
from p2pfl.core.text import elapsed_text
from p2pfl.core.upload_log import Record
from p2pfl.core.wire import JobMessage, Message
from p2pfl.gossip.vertical.messages import DATA, DATA_HEADER, STATUS, State, Status, decode_status
from p2pfl.gossip.vertical.script import Keep, Progress, Read, Script, Step, Work, Write
from p2pfl.gossip.vertical.stream import Incoming, Outgoing

INCARNATION_BYTES = 16
ATTEMPT_BYTES = 16
NO_ATTEMPT = bytes(ATTEMPT_BYTES)
"""Stands for the attempt's id until the incarnations of all members are known."""
TICK = 2.0
"""Seconds after which a status is sent again, and deadlines are looked at."""
RESEND = 60.0
"""Seconds without a confirmation after which pieces count as lost, although the link seems to be up."""
FAREWELL = 10.0
"""Seconds for which a member that has failed stays, so that the others hear of it."""
MAX_INCARNATIONS = 10
"""How many processes of one member may take part before the job fails, by default."""
MAX_WORK = 16
"""Most tasks that are given to the driver at once. A new attempt waits for them."""
IN_A_THREAD = 1 << 30
"""A size of a `Compute` that is so large that the driver always takes a thread."""


@dataclass
class _Other:
    """What this member knows of another one.

    Attributes:
        incarnations: all that it has shown, the present one last.
        attempt, state: as in its last `Status`.
        written: how many bytes its script has written for this member in all. It says so only when that has ended.
        heard_at: when that status came.
        progressed_at: when a piece was last sent to it, or confirmed by it.
        sent_status: the last status that it was sent; None if the next one is to be sent even if it is the same.
    """

    name: str
    incarnations: list[bytes] = field(default_factory=list)
    attempt: bytes = b""
    state: State = State.RUNNING
    written: int = 0
    is_linked: bool = False
    heard_at: float = 0.0
    progressed_at: float = 0.0
    sent_status: Status | None = None
    outgoing: Outgoing = field(default_factory=Outgoing)
    incoming: Incoming = field(default_factory=Incoming)


@dataclass
class _StepTasks:
    """The tasks of the step for which the script waits. A `Work` step has any number, and a `Keep` step has one.

    Attributes:
        begun: how many were given to the driver.
        results: those that the driver has returned, by the task's index.
    """

    begun: int = 0
    results: dict[int, Any] = field(default_factory=dict)


class ScriptMachine:
    """Runs a script until those of all members have returned.

    It finishes with `Unreachable` if a member is silent for `patience` seconds, and with `RoundFailed` if one gives up.

    Args:
        charter: the hash of the job's charter.
        others: the names of the other members.
        incarnation: `INCARNATION_BYTES` random bytes, new in each process.
        script: makes this member's script, anew for each attempt.
        max_incarnations: how many processes of another member may take part.

    Attributes:
        result: what the script has returned.
        error: why this member has given up.
    """

    def __init__(
        self,
        charter: bytes,
        others: Mapping[PeerId, str],
        incarnation: bytes,
        script: Callable[[], Script[Any]],
        patience: float,
        progress: Progress = lambda *_: None,
        *,
        max_incarnations: int = MAX_INCARNATIONS,
    ) -> None:
        self.result: Any = None
        self.error: P2pflError | None = None
        self._charter = charter
        self._incarnation = incarnation
        self._new_script = script
        self._patience = patience
        self._progress = progress
        self._max_incarnations = max_incarnations
        self._others = {peer: _Other(name) for peer, name in others.items()}
        self._by_name = {other.name: other for other in self._others.values()}

        # The attempt and its script
        self._attempt = NO_ATTEMPT
        self._state = State.RUNNING
        self._script: Script[Any] | None = None
        """This attempt's script; None before it has begun, and after it has ended."""
        self._step: Step | None = None
        """What the script has last yielded, and waits for."""
        self._tasks = _StepTasks()
        self._tasks_at_driver = 0
        """How many tasks the driver has not answered, those of earlier attempts included."""
        self._last_sender = ""
        """The member whose bytes the script has read last. It is named if the script finds the protocol broken."""

        # The end
        self._leave_at = float("inf")
        """When this member finishes without waiting for the others any longer."""
        self._is_finished = False

    def handle(self, input: Input, now: Seconds) -> list[Effect]:
        """See `p2pfl.core.machine.Machine`."""
        if isinstance(input, BulkOffered):
            is_next = self._is_next_piece(input.peer, input.message)
            return [AcceptBulk() if is_next else RefuseBulk("is not the next piece")]
        if self._is_finished:
            return []
        effects: list[Effect] = []
        try:
            effects += self._note(input, now)
            effects += self._advance()
        except P2pflError as error:
            self._fail(error, now)
        effects += self._messages(now)
        if self._have_all_ended() or now >= self._leave_at:
            self._is_finished = True
            effects.append(Finish(self.error))
        return effects

    def _have_all_ended(self) -> bool:
        if self._state == State.RUNNING:
            return False
        return all(self._has_ended(other) for other in self._others.values())

    def _has_ended(self, other: _Other) -> bool:
        """Return whether a member's script is done or has failed, in the present attempt."""
        return other.attempt == self._attempt and other.state != State.RUNNING

    # 1. Noting what has happened

    def _note(self, input: Input, now: float) -> list[Effect]:
        match input:
            case Started():
                for other in self._others.values():
                    other.heard_at = now
                return [SetTimer("tick", Seconds(now + TICK))]
            case LinkUp(peer) | LinkDown(peer):
                other = self._others[peer]
                other.is_linked = isinstance(input, LinkUp)
                other.sent_status = None
                other.outgoing.rewind()  # Unconfirmed pieces may be lost, so they are sent again.
            case Received(peer, JobMessage(topic=topic, body=body)):
                status = decode_status(body) if topic == STATUS else None
                if status is None:
                    return [Disconnect(peer, Malformed("sent a message that is no status", peer))]
                self._note_status(self._others[peer], status, now)
            case BulkReceived(peer, message, payload) if self._is_next_piece(peer, message):
                self._others[peer].incoming.add(payload)
            case Computed(WorkKey(chunk=int(index)), result):
                self._note_result(index, result)
            case Persisted():  # The only task of a `Keep` step is done.
                self._note_result(0, None)
            case TimerFired():
                self._tick(now)
                return [SetTimer("tick", Seconds(now + TICK))]
            case StopRequested():
                self._leave_at = now
                self.error = self.error or P2pflError("stopped before the end; the job begins again with the peer")
        return []

    def _note_result(self, index: int, result: object) -> None:
        self._tasks_at_driver -= 1
        # A new script begins only when the driver has no task left. So a result is for this script, if there is one.
        if self._script is not None:
            self._tasks.results[index] = result

    def _note_status(self, other: _Other, status: Status, now: float) -> None:
        if status.incarnation in other.incarnations[:-1]:  # a late status of a process that has crashed since
            return
        other.heard_at = now
        if status.incarnation not in other.incarnations and self._state != State.FAILED:
            self._note_incarnation(other, status.incarnation)
        other.attempt = status.attempt
        other.state = status.state
        other.written = status.written
        if status.attempt == self._attempt:
            if status.received > other.outgoing.confirmed:
                other.progressed_at = now
            other.outgoing.confirm(status.received, status.limit)

    def _note_incarnation(self, other: _Other, incarnation: bytes) -> None:
        """Note that a member has started or restarted. Begin a new attempt if all members' incarnations are known."""
        if len(other.incarnations) == self._max_incarnations:
            raise RoundFailed(f"{other.name} has crashed {self._max_incarnations} times; ask its operator why")
        other.incarnations.append(incarnation)
        if all(each.incarnations for each in self._others.values()):
            self._begin_attempt()

    def _begin_attempt(self) -> None:
        """Drop the script and the streams. `_advance` makes the new script."""
        incarnations = sorted([self._incarnation, *(other.incarnations[-1] for other in self._others.values())])
        self._attempt = hashlib.sha256(b"".join(incarnations)).digest()[:ATTEMPT_BYTES]
        self._state = State.RUNNING
        self._script = None
        for other in self._others.values():
            other.outgoing = Outgoing()
            other.incoming = Incoming()

    def _is_next_piece(self, peer: PeerId, message: Message) -> bool:
        if not isinstance(message, JobMessage) or message.topic != DATA or len(message.body) != DATA_HEADER.size:
            return False
        attempt, offset = DATA_HEADER.unpack(message.body)
        return attempt == self._attempt and self._others[peer].incoming.takes(offset, message.length)

    def _tick(self, now: float) -> None:
        """Have the statuses and overdue pieces sent again, and raise if a member has been silent for too long."""
        for other in self._others.values():
            other.sent_status = None
            if now - other.progressed_at > RESEND:
                other.outgoing.rewind()
            if not other.is_linked:
                self._progress(f"waiting for {other.name}", 0, 0)
            is_done = other.state == State.DONE and other.attempt == self._attempt
            if now - other.heard_at > self._patience and not is_done:
                self._leave_at = now
                raise Unreachable(
                    f"{other.name} has left: nothing came from it for {elapsed_text(self._patience)}; "
                    "propose the job again when its peer is up"
                )

    def _fail(self, error: P2pflError, now: float) -> None:
        if isinstance(error, RemoteError):
            error = RoundFailed(f"{self._last_sender} broke the protocol: {error.reason}")
        self._state = State.FAILED
        self.error = self.error or error
        self._script = None
        self._leave_at = min(self._leave_at, now + FAREWELL)

    # 2. Running the script

    def _advance(self) -> list[Effect]:
        """Run the script until it ends, or has to wait for bytes or for tasks."""
        if self._may_begin_script():
            self._script = self._new_script()
            self._resume(None)
        while self._script is not None:
            match self._step:
                case Write(member, data):
                    self._by_name[member].outgoing.write(data)
                    self._resume(None)
                case Read(member, size):
                    arrived = self._by_name[member].incoming.read(size)
                    if arrived is None:
                        break
                    self._last_sender = member
                    self._resume(arrived)
                case Work() as work:
                    self._verify_results()
                    self._report_progress(work)
                    if len(self._tasks.results) < len(work.tasks):
                        return self._begin_tasks(work)
                    self._resume([self._tasks.results[index] for index in range(len(work.tasks))])
                case Keep(record):
                    if not self._tasks.results:
                        return self._begin_writing(record)
                    self._resume(None)
        # This comes last: a member that has given up may have written why, and the script should read that first.
        self._verify_others()
        return []

    def _may_begin_script(self) -> bool:
        """Return whether an attempt has begun that has no script yet, and all tasks of the earlier script are done."""
        lacks_script = self._state == State.RUNNING and self._script is None
        return lacks_script and self._attempt != NO_ATTEMPT and not self._tasks_at_driver

    def _resume(self, value: object) -> None:
        """Give the script the result of its step, and take its next step."""
        self._tasks = _StepTasks()
        try:
            self._step = self._script.send(value)  # type: ignore[union-attr]
        except StopIteration as end:
            self._script = None
            self._state = State.DONE
            self.result = end.value

    def _verify_results(self) -> None:
        """Raise the error of the first task that has failed, if any has."""
        errors = [result for result in self._tasks.results.values() if isinstance(result, P2pflError)]
        if errors:
            raise errors[0]

    def _report_progress(self, work: Work) -> None:
        if work.text:
            tasks = len(work.tasks) if len(work.tasks) > 1 else 0  # A single task has no progress to count.
            self._progress(work.text, work.done + len(self._tasks.results), work.total or tasks)

    def _begin_tasks(self, work: Work) -> list[Effect]:
        """Give the driver as many further tasks as `MAX_WORK` allows."""
        room = MAX_WORK - self._tasks_at_driver
        indices = range(self._tasks.begun, min(len(work.tasks), self._tasks.begun + room))
        self._tasks.begun = indices.stop
        self._tasks_at_driver += len(indices)
        return [
            Compute(WorkKey("work", chunk=index), partial(_result_or_error, work.tasks[index]), IN_A_THREAD)
            for index in indices
        ]

    def _begin_writing(self, record: Record) -> list[Effect]:
        """Give the driver a record to write, unless it has it already."""
        if self._tasks.begun:
            return []
        self._tasks.begun = 1
        self._tasks_at_driver += 1
        return [Persist("record", record)]

    def _verify_others(self) -> None:
        """Raise if the job cannot succeed because another member's script has ended."""
        for other in self._others.values():
            if not self._has_ended(other):
                continue
            has_failed_while_we_are_done = other.state == State.FAILED and self._state == State.DONE
            if has_failed_while_we_are_done or self._waits_in_vain_for(other):
                raise RoundFailed(f"{other.name} has given up the job; its operator sees why")

    def _waits_in_vain_for(self, ended: _Other) -> bool:
        """Return whether the script waits for bytes from a member whose script has ended, and no more can come."""
        if self._script is None or not isinstance(self._step, Read) or self._step.member != ended.name:
            return False
        has_all_arrived = ended.incoming.received >= ended.written
        is_gone = ended.state == State.FAILED and not ended.is_linked
        return has_all_arrived or is_gone

    # 3. Sending

    def _messages(self, now: float) -> list[Effect]:
        effects: list[Effect] = []
        for peer, other in self._others.items():
            if not other.is_linked:
                continue
            status = self._status_for(other)
            if status != other.sent_status:
                other.sent_status = status
                effects.append(Send(peer, JobMessage(self._charter, Round(0), STATUS, status.encode())))
            if other.attempt != self._attempt:
                continue
            for piece in other.outgoing.due():
                body = DATA_HEADER.pack(self._attempt, piece.offset)
                header = JobMessage(self._charter, Round(0), DATA, body, len(piece.data))
                other.progressed_at = now
                effects.append(SendBulk((peer,), header, np.frombuffer(piece.data, np.uint8)))
        return effects

    def _status_for(self, other: _Other) -> Status:
        # The total only matters once it is final. Until then it stays 0, so that not every write changes the status.
        written = 0 if self._state == State.RUNNING else other.outgoing.written
        incoming = other.incoming
        return Status(self._incarnation, self._attempt, self._state, written, incoming.received, incoming.limit)


def _result_or_error(task: Callable[[], object]) -> object:
    """Return a task's error as its result, so that it ends only the attempt to which the task belongs."""
    try:
        return task()
    except P2pflError as error:
        return error
