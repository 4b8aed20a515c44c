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
2. runs the script until it has to wait (`runner.py`),
3. sends each member its status, if that has changed or a tick has passed, and the next pieces (`other_member.py`),
4. and finishes if no member's script is running any more.
"""

import hashlib
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from p2pfl.core.errors import Malformed, P2pflError, RemoteError, RoundFailed, Unreachable
from p2pfl.core.ids import PeerId, Round, Seconds
from p2pfl.core.machine import (
    AcceptBulk,
    BulkOffered,
    BulkReceived,
    Computed,
    Disconnect,
    Effect,
    Finish,
    Input,
    LinkDown,
    LinkUp,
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
from p2pfl.core.wire import JobMessage, Message
from p2pfl.mpc.runtime.messages import DATA, DATA_HEADER, STATUS, State, Status, decode_status
from p2pfl.mpc.runtime.other_member import OtherMember
from p2pfl.mpc.runtime.runner import Runner
from p2pfl.mpc.runtime.script import Progress, Script

INCARNATION_BYTES = 16
ATTEMPT_BYTES = 16
NO_ATTEMPT = bytes(ATTEMPT_BYTES)
"""Stands for the attempt's id until the incarnations of all members are known."""
TICK = 2.0
"""Seconds after which a status is sent again, and deadlines are looked at."""
FAREWELL = 10.0
"""Seconds for which a member that has failed stays, so that the others hear of it."""
LONG_WAIT = 60.0
"""Seconds from which the progress shows how long a wait has lasted. Shorter waits for a linked member are normal."""
MAX_INCARNATIONS = 10
"""How many processes of one member may take part before the job fails, by default."""


class ScriptMachine:
    """Runs a script until those of all members have returned.

    It finishes with `Unreachable` if a member is silent for `patience` seconds, and with `RoundFailed` if one gives up.
    A member that sends statuses but no data is only named in the progress: its computation may just be long.

    Args:
        charter: the hash of the job's charter.
        others: the names of the other members.
        incarnation: `INCARNATION_BYTES` random bytes, new in each process.
        script: makes this member's script, anew for each attempt.
        max_incarnations: how many processes of another member may take part.

    Attributes:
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
        self.error: P2pflError | None = None
        self._charter = charter
        self._incarnation = incarnation
        self._new_script = script
        self._patience = patience
        self._progress = progress
        self._max_incarnations = max_incarnations
        self._others = {peer: OtherMember(name) for peer, name in others.items()}
        self._runner = Runner(self._others.values(), progress)
        self._attempt = NO_ATTEMPT
        self._leave_at = float("inf")
        """When this member finishes without waiting for the others any longer."""
        self._is_finished = False
        self._shows_wait = False

    @property
    def result(self) -> Any:
        """What the script has returned; None before."""
        return self._runner.result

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
        if self._runner.state == State.RUNNING:
            return False
        return all(other.has_ended(self._attempt) for other in self._others.values())

    # 1. Noting what has happened

    def _note(self, input: Input, now: float) -> list[Effect]:
        match input:
            case Started():
                for other in self._others.values():
                    other.heard_at = now
                return [SetTimer("tick", Seconds(now + TICK))]
            case LinkUp(peer) | LinkDown(peer):
                self._others[peer].note_link(is_up=isinstance(input, LinkUp))
            case Received(peer, JobMessage(topic=topic, body=body)):
                status = decode_status(body) if topic == STATUS else None
                if status is None:
                    return [Disconnect(peer, Malformed("sent a message that is no status", peer))]
                self._note_status(self._others[peer], status, now)
            case BulkReceived(peer, message, payload) if self._is_next_piece(peer, message):
                self._others[peer].incoming.add(payload)
                self._others[peer].awaited_since = None
            case Computed(WorkKey(chunk=int(index)), result):  # The runner uses `chunk` for the index of a task.
                self._runner.note_result(index, result)
            case Persisted():  # The script's step `Keep` has one task, number 0: to write to the disk.
                self._runner.note_result(0, None)
            case TimerFired():
                self._tick(now)
                return [SetTimer("tick", Seconds(now + TICK))]
            case StopRequested():
                self._leave_at = now
                self.error = self.error or P2pflError("stopped before the end; the job begins again with the peer")
        return []

    def _note_status(self, other: OtherMember, status: Status, now: float) -> None:
        if status.incarnation in other.incarnations[:-1]:  # a late status of a process that has crashed since
            return
        other.heard_at = now
        if status.incarnation not in other.incarnations and self._runner.state != State.FAILED:
            self._note_incarnation(other, status.incarnation)
        other.note_status(status, self._attempt, now)

    def _note_incarnation(self, other: OtherMember, incarnation: bytes) -> None:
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
        self._runner.drop_script(State.RUNNING)
        for other in self._others.values():
            other.begin_attempt()

    def _is_next_piece(self, peer: PeerId, message: Message) -> bool:
        if not isinstance(message, JobMessage) or message.topic != DATA or len(message.body) != DATA_HEADER.size:
            return False
        attempt, offset = DATA_HEADER.unpack(message.body)
        return attempt == self._attempt and self._others[peer].incoming.takes(offset, message.length)

    def _tick(self, now: float) -> None:
        """Have the statuses and overdue pieces sent again, and raise if a member has been silent for too long."""
        self._show_waits(now)
        for other in self._others.values():
            other.repeat(now)
            is_done = other.state == State.DONE and other.attempt == self._attempt
            if now - other.heard_at > self._patience and not is_done:
                self._leave_at = now
                raise Unreachable(
                    f"{other.name} has left: nothing came from it for {elapsed_text(self._patience)}; "
                    "propose the job again when its peer is up"
                )

    def _show_waits(self, now: float) -> None:
        """Report for whom this member waits and for how long, or that such a wait is over."""
        waits = []
        for other in self._others.values():
            if not self._awaits(other):
                other.awaited_since = None
                continue
            if other.awaited_since is None:
                other.awaited_since = now
            seconds = now - other.awaited_since
            if seconds >= LONG_WAIT:
                link = "connected" if other.is_linked else "not connected"
                waits.append(f"{other.name} ({link}, no data for {elapsed_text(seconds)})")
            elif not other.is_linked:
                waits.append(other.name)
        if waits:
            self._progress(f"waiting for {', '.join(waits)}", 0, 0)
        elif self._shows_wait:
            self._progress("computing", 0, 0)
        self._shows_wait = bool(waits)

    def _awaits(self, other: OtherMember) -> bool:
        """Return whether this member needs the other to connect, to send data, or to finish its script."""
        if self._runner.state == State.DONE:
            return not other.has_ended(self._attempt)
        return not other.is_linked or not other.incarnations or self._runner.awaits_bytes_from(other.name)

    def _fail(self, error: P2pflError, now: float) -> None:
        if isinstance(error, RemoteError):
            error = RoundFailed(f"{self._runner.last_sender} broke the protocol: {error.reason}")
        self._runner.drop_script(State.FAILED)
        self.error = self.error or error
        self._leave_at = min(self._leave_at, now + FAREWELL)

    # 2. Running the script

    def _advance(self) -> list[Effect]:
        """Begin the script if an attempt lacks one, and run it until it ends or has to wait."""
        if self._attempt != NO_ATTEMPT and self._runner.may_begin:
            self._runner.begin(self._new_script())
        effects = self._runner.advance()
        # This comes last: a member that has given up may have written why, and the script should read that first.
        if not self._runner.awaits_tasks:
            self._verify_others()
        return effects

    def _verify_others(self) -> None:
        """Raise if the job cannot succeed because another member's script has ended."""
        for other in self._others.values():
            if not other.has_ended(self._attempt):
                continue
            # Another member's failure fails the job here, too. But our script first runs as far as it can, since that
            # member may have sent it the reason. So raise only once it is done, or waits for bytes that cannot come.
            has_failed_while_we_are_done = other.state == State.FAILED and self._runner.state == State.DONE
            is_awaited_in_vain = self._runner.awaits_bytes_from(other.name) and not other.can_send_more()
            if has_failed_while_we_are_done or is_awaited_in_vain:
                raise RoundFailed(f"{other.name} has given up the job; its operator sees why")

    # 3. Sending

    def _messages(self, now: float) -> list[Effect]:
        effects: list[Effect] = []
        for peer, other in self._others.items():
            if not other.is_linked:
                continue
            status = other.due_status(self._incarnation, self._attempt, self._runner.state)
            if status is not None:
                effects.append(Send(peer, JobMessage(self._charter, Round(0), STATUS, status.encode())))
            for piece in other.due_pieces(self._attempt, now):
                body = DATA_HEADER.pack(self._attempt, piece.offset)
                header = JobMessage(self._charter, Round(0), DATA, body, len(piece.data))
                effects.append(SendBulk((peer,), header, np.frombuffer(piece.data, np.uint8)))
        return effects
