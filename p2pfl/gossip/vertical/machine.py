"""The machine that runs one member's script. All members of the job have links to each other.

Each process has a random *incarnation*, and the hash of all members' incarnations names the *attempt*. After a crash a
member has a new incarnation, so all begin a new attempt with new scripts. No secret is ever saved, so none can serve
twice. A link that breaks only delays an attempt.

A member's `STATUS` has its incarnation, its attempt, its state, and how far both directions of the stream are. It is
sent when that changes, and every few seconds. `DATA` is a piece of the stream.
"""

import hashlib
import struct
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
from p2pfl.core.wire import JobMessage, Message
from p2pfl.gossip.vertical.script import Progress, Read, Script, Step, Work, Write
from p2pfl.gossip.vertical.stream import Incoming, Outgoing

# The topics of messages
STATUS = 0
DATA = 1
# The states of a script
RUNNING = 0
DONE = 1
FAILED = 2
INCARNATION_BYTES = 16
_STATUS = struct.Struct(">16s16sBQQQ")
"""Incarnation, attempt, state; bytes written, bytes received, and the limit for more."""
_STATE_AT = 32
"""The place of the state in a status, in bytes."""
_DATA = struct.Struct(">16sQ")
"""Attempt and offset."""
TICK = 2.0
"""Seconds after which a status is sent again, and deadlines are looked at."""
RESEND = 60.0
"""Seconds without a confirmation after which pieces count as lost, although the link seems to be up."""
FAREWELL = 10.0
"""Seconds for which a member that has failed stays, so that the others hear of it."""
MAX_INCARNATIONS = 10
"""How many processes of one member may take part before the job fails."""
MAX_WORK = 16
"""Most tasks that are given to the driver at once. A new attempt waits for them."""


@dataclass
class _Other:
    """What this member knows of another one.

    Attributes:
        incarnations: all that it has shown, the present one last.
        written: how many bytes it has written for this member.
        heard: when its last status came.
        moved: when the stream to it last made progress.
        told: the last status that it was sent; empty if the next one is due in any case.
    """

    name: str
    incarnations: list[bytes] = field(default_factory=list)
    attempt: bytes = b""
    state: int = RUNNING
    written: int = 0
    is_linked: bool = False
    heard: float = 0.0
    moved: float = 0.0
    told: bytes = b""
    outgoing: Outgoing = field(default_factory=Outgoing)
    incoming: Incoming = field(default_factory=Incoming)


class ScriptMachine:
    """Runs a script until those of all members have returned.

    It finishes with `Unreachable` if a member is silent for `patience` seconds, and with `RoundFailed` if one gives up.

    Args:
        charter: the hash of the job's charter.
        others: the names of the other members.
        incarnation: `INCARNATION_BYTES` random bytes, new in each process.
        script: makes this member's script, anew for each attempt.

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
    ) -> None:
        self.result: Any = None
        self._charter = charter
        self._incarnation = incarnation
        self._new_script = script
        self._patience = patience
        self._progress = progress
        self._others = {peer: _Other(name) for peer, name in others.items()}
        self._by_name = {other.name: other for other in self._others.values()}
        self._attempt = bytes(16)
        """The attempt's name; zeros until the incarnations of all members are known."""
        self._state = RUNNING
        self._script: Script[Any] | None = None
        """This attempt's script; None before it has begun, and after it has ended."""
        self._step: Step | None = None
        """What the script has last yielded, and waits for."""
        self._results: dict[int, Any] = {}
        """By index, the results of that step's tasks."""
        self._begun = 0
        """How many of its tasks were given to the driver."""
        self._working = 0
        """How many tasks the driver has not answered, those of earlier attempts included."""
        self._last_sender = ""
        """The member whose bytes the script has read last. It is named if the script finds the protocol broken."""
        self.error: P2pflError | None = None
        self._leave_at = float("inf")
        """When this member finishes without waiting for the others any longer."""
        self._is_finished = False

    def handle(self, input: Input, now: Seconds) -> list[Effect]:
        """See `p2pfl.core.machine.Machine`."""
        if isinstance(input, BulkOffered):
            return [AcceptBulk() if self._takes(input.peer, input.message) else RefuseBulk("is not the next piece")]
        if self._is_finished:
            return []
        effects: list[Effect] = []
        try:
            effects += self._note(input, now)
            effects += self._advance()
        except P2pflError as error:
            self._fail(error, now)
        effects += self._messages(now)
        states = {other.state if other.attempt == self._attempt else RUNNING for other in self._others.values()}
        have_all_ended = self._state != RUNNING and RUNNING not in states
        if have_all_ended or now >= self._leave_at:
            self._is_finished = True
            effects.append(Finish(self.error))
        return effects

    def _note(self, input: Input, now: float) -> list[Effect]:
        match input:
            case Started():
                for other in self._others.values():
                    other.heard = now
                return [SetTimer("tick", Seconds(now + TICK))]
            case LinkUp(peer) | LinkDown(peer):
                other = self._others[peer]
                other.is_linked = isinstance(input, LinkUp)
                other.told = b""
                other.outgoing.rewind()
            case Received(peer, JobMessage(topic=topic, body=body)):
                if topic != STATUS or len(body) != _STATUS.size or body[_STATE_AT] > FAILED:
                    return [Disconnect(peer, Malformed("sent a message that is no status", peer))]
                self._note_status(self._others[peer], body, now)
            case BulkReceived(peer, message, payload) if self._takes(peer, message):
                self._others[peer].incoming.add(payload)
            case Computed(WorkKey(chunk=int(index)), result):
                self._working -= 1
                if self._script is not None:  # Else it belongs to an earlier attempt.
                    self._results[index] = result
            case TimerFired():
                self._tick(now)
                return [SetTimer("tick", Seconds(now + TICK))]
            case StopRequested():
                self._leave_at = now
                self.error = self.error or P2pflError("stopped before the end; the job begins again with the peer")
        return []

    def _note_status(self, other: _Other, body: bytes, now: float) -> None:
        incarnation, attempt, state, written, received, limit = _STATUS.unpack(body)
        if incarnation in other.incarnations[:-1]:  # a late status of a process that has crashed since
            return
        other.heard = now
        if incarnation not in other.incarnations and self._state != FAILED:
            if len(other.incarnations) == MAX_INCARNATIONS:
                raise RoundFailed(f"{other.name} has crashed {MAX_INCARNATIONS} times; ask its operator why")
            other.incarnations.append(incarnation)
            self._begin_attempt()
        other.attempt = attempt
        other.state = state
        other.written = written
        if attempt == self._attempt:
            if received > other.outgoing.confirmed:
                other.moved = now
            other.outgoing.confirm(received, limit)

    def _begin_attempt(self) -> None:
        if all(other.incarnations for other in self._others.values()):
            incarnations = sorted([self._incarnation, *(other.incarnations[-1] for other in self._others.values())])
            self._attempt = hashlib.sha256(b"".join(incarnations)).digest()[:16]
            self._state = RUNNING
            self._script = None
            for other in self._others.values():
                other.outgoing = Outgoing()
                other.incoming = Incoming()

    def _takes(self, peer: PeerId, message: Message) -> bool:
        if not isinstance(message, JobMessage) or message.topic != DATA or len(message.body) != _DATA.size:
            return False
        attempt, offset = _DATA.unpack(message.body)
        return attempt == self._attempt and self._others[peer].incoming.takes(offset, message.length)

    def _tick(self, now: float) -> None:
        for other in self._others.values():
            other.told = b""
            if now - other.moved > RESEND:
                other.outgoing.rewind()
            if not other.is_linked:
                self._progress(f"waiting for {other.name}", 0, 0)
            is_done = other.state == DONE and other.attempt == self._attempt
            if now - other.heard > self._patience and not is_done:
                self._leave_at = now
                raise Unreachable(
                    f"{other.name} has left: nothing came from it for {elapsed_text(self._patience)}; "
                    "propose the job again when its peer is up"
                )

    def _fail(self, error: P2pflError, now: float) -> None:
        if isinstance(error, RemoteError):
            error = RoundFailed(f"{self._last_sender} broke the protocol: {error.reason}")
        self._state = FAILED
        self.error = self.error or error
        self._script = None
        self._leave_at = min(self._leave_at, now + FAREWELL)

    def _advance(self) -> list[Effect]:
        """Run the script as far as it can go."""
        has_attempt = any(self._attempt)
        if self._state == RUNNING and self._script is None and has_attempt and not self._working:
            self._script = self._new_script()
            self._resume(None)
        # The loop ends when the script does, or when it has to wait for bytes or for tasks.
        while self._script is not None:
            match self._step:
                case Write(member, data):
                    self._by_name[member].outgoing.write(data)
                    self._resume(None)
                case Read(member, size):
                    if (arrived := self._by_name[member].incoming.read(size)) is None:
                        break
                    self._last_sender = member
                    self._resume(arrived)
                case Work(tasks, text, done, total):
                    if error := next((each for each in self._results.values() if isinstance(each, P2pflError)), None):
                        raise error
                    if text:
                        steps = len(tasks) if len(tasks) > 1 else 0  # A single task has no progress to count.
                        self._progress(text, done + len(self._results), total or steps)
                    if len(self._results) < len(tasks):
                        return self._work(self._step)
                    self._resume([self._results[index] for index in range(len(tasks))])
        # Only now, since what a member wrote before it gave up may let our script name the cause.
        self._verify_others()
        return []

    def _resume(self, value: object) -> None:
        self._results = {}
        self._begun = 0
        try:
            self._step = self._script.send(value)  # type: ignore[union-attr]
        except StopIteration as end:
            self._script = None
            self._state = DONE
            self.result = end.value

    def _work(self, step: Work) -> list[Effect]:
        places = range(self._begun, min(len(step.tasks), self._begun + MAX_WORK - self._working))
        self._begun = places.stop
        self._working += len(places)
        # The size is so large that the driver always takes a thread.
        return [Compute(WorkKey("work", chunk=at), partial(_caught, step.tasks[at]), 1 << 30) for at in places]

    def _verify_others(self) -> None:
        """Raise if a member has given up, or has ended without the bytes that our script waits for."""
        awaited = self._step.member if self._script is not None and isinstance(self._step, Read) else None
        for other in self._others.values():
            if other.attempt != self._attempt or other.state == RUNNING:
                continue
            is_drained = other.incoming.received >= other.written or (other.state == FAILED and not other.is_linked)
            is_awaited_in_vain = other.name == awaited and is_drained
            has_failed_though_done = other.state == FAILED and self._state == DONE
            if is_awaited_in_vain or has_failed_though_done:
                raise RoundFailed(f"{other.name} has given up the job; its operator sees why")

    def _messages(self, now: float) -> list[Effect]:
        effects: list[Effect] = []
        for peer, other in self._others.items():
            if not other.is_linked:
                continue
            written = 0 if self._state == RUNNING else other.outgoing.written
            counts = written, other.incoming.received, other.incoming.limit
            status = _STATUS.pack(self._incarnation, self._attempt, self._state, *counts)
            if status != other.told:
                other.told = status
                effects.append(Send(peer, JobMessage(self._charter, Round(0), STATUS, status)))
            for offset, piece in other.outgoing.due() if other.attempt == self._attempt else ():
                header = JobMessage(self._charter, Round(0), DATA, _DATA.pack(self._attempt, offset), len(piece))
                other.moved = now
                effects.append(SendBulk((peer,), header, np.frombuffer(piece, np.uint8)))
        return effects


def _caught(task: Callable[[], object]) -> object:
    """Return a task's error as its result, so that it ends only the attempt to which the task belongs."""
    try:
        return task()
    except P2pflError as error:
        return error
