"""The status file of a running peer: what it is doing, whom it can reach, and how the last round went.

Of the other members it holds names, whether they are reachable and the running transfers, but no metrics.
"""

import json
import threading
import time
from collections.abc import Callable
from pathlib import Path

from pydantic import Field

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import Settings, validate
from p2pfl.core.text import time_text
from p2pfl.core.trace import (
    Evaluated,
    Event,
    LinkChanged,
    MemberChanged,
    MemberConvicted,
    PeerFinished,
    PeerStarted,
    RoundEnded,
    ScriptBack,
    ScriptLost,
    State,
    StateChanged,
    Waiting,
    WaitingForReturn,
)
from p2pfl.node.disk.store import read_bytes, write_quickly
from p2pfl.node.network.transfers import Transfer

STATUS_FILE = "status.json"
METRICS_FILE = "metrics.txt"
"""The file beside the status file in which a training leaves its metrics, for `p2pfl serve` to publish."""
MAX_BYTES = 1 << 20
"""Largest size of the file that is read; far more than the names of all members need."""
PERIOD = 1.0
"""Shortest time between two writes, in seconds. A guess."""
LONGEST_PERIOD = 10.0
"""Time after which the file is written even without news, in seconds, so that a reader can tell a peer that hangs."""
WAITS_FOR_SCRIPT = "waits for this member's script"
PRESENCES = {"here": "reachable", "late": "late", "unreachable": "away", "left": "left"}
"""Translates a member's presence from the word in an event to the word in the status file."""


class LastRound(Settings):
    """The last round that ended.

    Attributes:
        round: its number, from 0.
        outcome: how it ended; empty for gossip with neighbors.
        heard: how many other members are in the average.
        absent: the members who could have been in the average and are not.
        loss: the mean loss of this peer's local steps.
        seconds: how long the round took.
        reason: why this peer was in no sum, if no single member was the cause.
    """

    round: int
    outcome: str
    heard: int
    absent: tuple[str, ...] = Field(strict=False)
    loss: float | None
    seconds: float
    reason: str = ""


class Progress(Settings):
    """The content of the status file.

    Attributes:
        written_at: time of the last write, in seconds since 1970.
        started_at: time of the peer's start, in seconds since 1970.
        charter: the hash of the charter that it runs under, in hexadecimal.
        listen: the addresses that it listens at.
        state: what it is doing.
        rounds: the number of rounds that have ended.
        members: each other member's presence: reachable, late, away or left. Members without any sign are missing.
        excluded: what each excluded member did, and in which round; its own signatures prove that.
        last: the last round that ended.
        metrics: the own model's metrics on the own held-out data.
        outcome: done, stopped or failed; empty while the peer runs.
        reason: why it failed.
        waiting: the members that the peer waits for: at its start, while they train, or because too few are there.
        waits_until: when the peer goes on without them or ends, in seconds since 1970; None for no limit.
        waits_since: when that wait was first reported, in seconds since 1970.
        waits_for_training: whether the peer waits for the local steps of these members.
        waits_for_return: whether they have lost their links meanwhile, and must first connect again.
        is_ahead: whether the peer waits for them after its round, or after training.
        lacks_script: whether the peer needs this member's script, which has ended.
        agreed: whether the peer has ended with a model that is known to agree with those of all other members.
        transfers: the payloads that have been on their way for more than a few seconds.
    """

    written_at: float
    started_at: float
    charter: str = ""
    listen: tuple[str, ...] = Field(default=(), strict=False)
    state: str = "starting"
    rounds: int = 0
    members: dict[str, str] = Field(default_factory=dict)
    excluded: dict[str, str] = Field(default_factory=dict)
    last: LastRound | None = None
    metrics: dict[str, float | None] = Field(default_factory=dict)
    outcome: str = ""
    reason: str = ""
    waiting: tuple[str, ...] = Field(default=(), strict=False)
    waits_until: float | None = None
    waits_since: float | None = None
    waits_for_training: bool = False
    waits_for_return: bool = False
    is_ahead: bool = False
    lacks_script: bool = False
    agreed: bool = False
    transfers: tuple[Transfer, ...] = Field(default=(), strict=False)

    def running_transfers(self, now: float) -> tuple[Transfer, ...]:
        """Return the transfers, unless the peer has ended or was killed. `now` is in seconds since 1970."""
        return () if self.outcome or now - self.written_at > LONGEST_PERIOD else self.transfers

    def wait_text(self) -> str:
        """Return for whom the peer waits, and until when; empty if it does not wait."""
        if self.outcome:
            return ""
        if self.lacks_script:
            return WAITS_FOR_SCRIPT
        if not self.waiting:
            return ""
        names = ", ".join(self.waiting)
        until = "" if self.waits_until is None else f", until {time_text(self.waits_until)}"
        if self.state == State.LINKING:
            return f"waits for {names} to start{until}"
        if self.state == State.EVALUATING:
            return f"waits for {names} to evaluate{until}"
        if self.waits_for_training and self.is_ahead:
            return f"waits for {names} to catch up{until}"
        verb = "train" if self.waits_for_training and not self.waits_for_return else "connect"
        return f"waits for {names} to {verb} in round {self.rounds + 1}{until}"  # as in "after round 1 of 3"


def fold(progress: Progress, event: Event, now: float = 0.0) -> Progress:
    """Return the progress after an event at `now`; the same object if the event changes nothing."""
    match event:
        case PeerStarted(charter=charter, resumed_at=round):
            # A sum of statistics before this start has ended with a wait for the script, which has now joined.
            return progress.model_copy(update={"charter": charter, "rounds": round, "lacks_script": False})
        case StateChanged(state=state, round=round):
            # In the state `LINKING`, a new peer waits for its neighbors. That wait is over when it leaves the state.
            waiting = () if progress.state == State.LINKING and state != State.FAILED else progress.waiting
            # A peer that restarts or catches up skips rounds without ending them.
            rounds = max(progress.rounds, round) if state == State.TRAINING else progress.rounds
            return progress.model_copy(update={"state": str(state), "waiting": waiting, "rounds": rounds})
        case MemberChanged(member, presence):
            return _with_member(progress, member, PRESENCES.get(presence, presence))
        # A member that has left stays "left" when its link goes down.
        case LinkChanged(neighbor=neighbor, up=up) if up or progress.members.get(neighbor) != "left":
            return _with_member(progress, neighbor, "reachable" if up else "away")
        case MemberConvicted(member, lie, round):
            return progress.model_copy(update={"excluded": {**progress.excluded, member: f"{lie} in round {round}"}})
        case RoundEnded() as ended:
            last = LastRound(
                round=ended.round,
                outcome=ended.outcome,
                heard=len(ended.heard),
                absent=tuple(ended.absent),
                loss=ended.loss,
                seconds=ended.seconds,
                reason=ended.reason,
            )
            return progress.model_copy(update={"last": last, "rounds": ended.round + 1, "waiting": ()})
        case Waiting(missing=missing, seconds=seconds, training=training):
            wait = {
                "waiting": missing,
                "waits_until": now + seconds if seconds else None,
                "waits_since": progress.waits_since if progress.waiting else now,
                "waits_for_training": training,
                "waits_for_return": isinstance(event, WaitingForReturn),
                "is_ahead": event.round < progress.rounds or progress.state == State.SETTLING,
            }
            return progress.model_copy(update=wait)
        case ScriptLost() | ScriptBack():
            return progress.model_copy(update={"lacks_script": isinstance(event, ScriptLost)})
        case Evaluated(metrics=metrics):
            return progress.model_copy(update={"metrics": dict(metrics)})
        case PeerFinished(outcome=outcome, agreed=agreed, reason=reason):
            last_state = "failed" if outcome == "failed" else "done"
            end = {"state": last_state, "outcome": outcome, "agreed": agreed, "reason": reason}
            return progress.model_copy(update=end)
    return progress


def _with_member(progress: Progress, member: str, presence: str) -> Progress:
    return progress.model_copy(update={"members": {**progress.members, member: presence}})


class StatusWriter:
    """Keeps the status file of a running peer up to date.

    A write that fails is ignored: the peer needs nothing from this file.

    Args:
        path: the file.
        now: returns the time in seconds since 1970.
    """

    def __init__(self, path: Path, now: Callable[[], float] = time.time) -> None:
        self._path, self._now = path, now
        self._progress = Progress(written_at=now(), started_at=now())
        self._has_news = True
        self._writing = threading.Lock()

    @property
    def progress(self) -> Progress:
        """The current content."""
        return self._progress

    def note(self, event: Event) -> None:
        """Update the content after an event; `keep` writes it."""
        after = fold(self._progress, event, self._now())
        self._has_news = self._has_news or after is not self._progress
        self._progress = after

    def listens(self, addresses: tuple[str, ...]) -> None:
        """Set the addresses that the peer listens at, and write the file."""
        self._progress = self._progress.model_copy(update={"listen": addresses})
        self.write()

    def write(self) -> None:
        """Write the file now."""
        self._stamp()
        self._store()

    def _stamp(self) -> None:
        self._progress = self._progress.model_copy(update={"written_at": self._now()})
        self._has_news = False

    def _store(self) -> None:
        with self._writing:  # The content is read under the lock, so an older one never replaces a newer one.
            write_quickly(self._path, self._progress.model_dump_json(indent=1).encode())

    async def keep(self, transfers: Callable[[], tuple[Transfer, ...]] = tuple) -> None:
        """Write the file after news, and at least every `LONGEST_PERIOD` seconds, until cancelled."""
        import trio  # noqa: PLC0415 - `p2pfl status` reads the file without it

        while True:
            if (running := transfers()) or self._progress.transfers:
                self._progress = self._progress.model_copy(update={"transfers": running})
                self._has_news = True
            if self._has_news or self._now() - self._progress.written_at >= LONGEST_PERIOD:
                self._stamp()
                # Behind a checkpoint on a busy disk, a rename can take half a second, and would stall all links.
                await trio.to_thread.run_sync(self._store)
            await trio.sleep(PERIOD)


def progress_in(run: Path) -> Progress | None:
    """Read the status file of a run folder; None if it is missing or damaged."""
    try:
        return read_progress(run / STATUS_FILE)
    except InvalidConfig:
        return None


def read_progress(path: Path) -> Progress | None:
    """Read a status file; None if there is none.

    Raises:
        InvalidConfig: the file is too large, or no status file.
    """
    if not path.exists():
        return None
    if path.stat().st_size > MAX_BYTES:
        raise InvalidConfig(f"{path}: is larger than {MAX_BYTES} bytes; remove it, a running peer writes it again")
    try:
        values = json.loads(read_bytes(path, "the peer's status"))
    except ValueError as error:
        raise InvalidConfig(f"{path}: is not JSON; remove it, a running peer writes it again") from error
    return validate(Progress, values, str(path))
