"""The events of a peer's trace, and their encoding: one JSON object on each line.

The live view and the report read only the trace. Events refer to members by their names in the charter.
"""

import json
from collections.abc import Mapping
from dataclasses import MISSING, asdict, dataclass, fields, replace
from enum import StrEnum
from typing import Any, ClassVar

from p2pfl.core.errors import Malformed
from p2pfl.core.text import counted, elapsed_text, round_text


class State(StrEnum):
    """What a peer is doing."""

    STARTING = "starting"
    LINKING = "linking"
    SYNCING = "syncing"
    TRAINING = "training"
    AVERAGING = "averaging"
    EVALUATING = "evaluating"
    SETTLING = "settling"
    LEAVING = "leaving"
    DONE = "done"
    FAILED = "failed"


@dataclass(frozen=True, slots=True)
class PeerStarted:
    """The first line of a trace.

    Attributes:
        member: this peer's name.
        peer: its peer id.
        charter: the charter's hash, in hexadecimal.
        neighbors: the names of the members it connects to.
        parameters: how many values are averaged.
        examples: how many training examples it has; how many persons, if DP-SGD samples these.
        resumed_at: the round in which a restarted peer continues; 0 for a new run.
    """

    name: ClassVar[str] = "started"
    member: str
    peer: str
    charter: str
    neighbors: tuple[str, ...]
    parameters: int
    examples: int
    resumed_at: int = 0


@dataclass(frozen=True, slots=True)
class StateChanged:
    """The peer's state changed."""

    name: ClassVar[str] = "state"
    state: State
    round: int


@dataclass(frozen=True, slots=True)
class LinkChanged:
    """A link to a neighbor opened or closed."""

    name: ClassVar[str] = "link"
    neighbor: str
    up: bool
    reason: str = ""


@dataclass(frozen=True, slots=True)
class MemberChanged:
    """Another member's standing changed, as this peer sees it.

    Attributes:
        standing: here, late, unreachable or left; see `p2pfl.gossip.membership.Standing`.
    """

    name: ClassVar[str] = "member"
    member: str
    standing: str


@dataclass(frozen=True, slots=True)
class MemberConvicted:
    """A member was excluded, because signed statements prove that it has lied.

    Attributes:
        member: its name.
        lie: what it did; see `Lie` in `p2pfl.gossip.round.blame.conviction`.
        round: in which round.
    """

    name: ClassVar[str] = "convicted"
    member: str
    lie: str
    round: int


TOO_FEW_TRAINED = "too few members have trained"
"""The `reason` of a round whose sum was not opened, because it would have shown an update."""


@dataclass(frozen=True, slots=True)
class RoundEnded:
    """What happened in a round: who was in the average, and who was absent and why.

    Some attributes apply only to rounds in groups. Elsewhere they keep their defaults.

    Attributes:
        heard: the other members whose vectors are in the average.
        absent: the members that could have been in the average but are not, each with the reason.
        seconds: from the start of this round to its outcome. In groups, the next round begins after the checkpoint.
        loss: the mean loss of this peer's local steps; None in rounds without local steps.
        spread: without groups, the largest squared distance between a neighbor's vector and this peer's, before
            averaging.
        settling: whether the round had no local steps.
        outcome: in groups, how the round ended; see `Outcome` in `p2pfl.gossip.round`.
        enrolled: in groups, the members that began the session.
        attempt: in groups, how many proposed sessions did not begin.
        leader: in groups, the member whose proposal of survivors was certified.
        evidence: in groups, the session's id in hexadecimal, to which the signed statements refer.
        steps: how many local steps this peer made.
        reason: why this peer was in no sum, if the cause is not a single member.
        group_loss: in groups, the weighted mean loss of all members in the average; None unless all reported one.
        group_steps: in groups, the weighted mean of their local steps; None unless all reported a loss.
        weight: in groups, the weights of all members in the average together. Without weights by samples, each has 1.
        clipped: how many of this peer's values were clipped for the masked sum.
        audit: with masks, the result of checking the sums; see `p2pfl.gossip.round`.
        distance: in groups, the root mean square difference between this peer's contribution and the average.
        halved: whether the round's sum had 16 bits under `averaging.halved`.
        idle: the members of the session that had no update, as far as this peer knows; empty if none had more to add.
        held_back: those that had one, and did not send it because too few others would have hidden it.
    """

    name: ClassVar[str] = "round"
    round: int
    seconds: float
    heard: tuple[str, ...]
    absent: dict[str, str]
    loss: float | None
    spread: float
    settling: bool
    outcome: str = ""
    enrolled: tuple[str, ...] = ()
    attempt: int = 0
    leader: str = ""
    evidence: str = ""
    steps: int = 0
    reason: str = ""
    group_loss: float | None = None
    group_steps: float | None = None
    weight: float = 0.0
    clipped: int = 0
    distance: float | None = None
    audit: str = ""
    halved: bool = False
    idle: tuple[str, ...] = ()
    held_back: tuple[str, ...] = ()

    @property
    def has_average(self) -> bool:
        """Whether the round gave this peer an average. A sum can still fail after its members were heard."""
        return bool(self.heard) and self.outcome not in ("skip", "void")


class Bounding(StrEnum):
    """What a norm bound did."""

    UPDATE = "update"
    """This peer's update was scaled down to `training.clip_norm`."""
    AVERAGE = "average"
    """An average was beyond a bound, and this peer adopted only a part of its step."""
    EXCEEDED = "exceeded"
    """An average was beyond the bound that this peer measured from itself, and was adopted unchanged."""


@dataclass(frozen=True, slots=True)
class Bounded:
    """A norm bound was reached in a round. This depends on the peer's data without noise, so it is never sent."""

    name: ClassVar[str] = "bounded"
    round: int
    how: Bounding


@dataclass(frozen=True, slots=True)
class Evaluated:
    """The model's metrics on the held-out data after `rounds` rounds; 0 is the initial model."""

    name: ClassVar[str] = "evaluated"
    rounds: int
    metrics: dict[str, float]


@dataclass(frozen=True, slots=True)
class SharedEvaluated:
    """The metrics over all members' held-out data, of the average after `rounds` rounds; 0 is the initial model.

    Attributes:
        metrics: those that are single numbers.
        is_best: whether this average is the best so far by `training.monitor`.
        ends_training: whether `training.patience` has run out with this evaluation.
    """

    name: ClassVar[str] = "shared"
    rounds: int
    metrics: dict[str, float]
    is_best: bool = False
    ends_training: bool = False


@dataclass(frozen=True, slots=True)
class EvaluationCanceled:
    """The shared evaluation after `rounds` rounds gave no totals. `members` caused that, as far as this peer knows."""

    name: ClassVar[str] = "canceled"
    rounds: int
    members: tuple[str, ...]
    reason: str

    def text(self) -> str:
        """Return the line for the operator."""
        cause = f"{', '.join(self.members)}: {self.reason}" if self.members else self.reason
        return f"the shared evaluation after {counted(self.rounds, 'round')} was canceled ({cause})"


@dataclass(frozen=True, slots=True)
class Refused:
    """Something that `who` sent or tried was refused. The peer goes on."""

    name: ClassVar[str] = "refused"
    who: str
    reason: str


@dataclass(frozen=True, slots=True)
class Waiting:
    """The peer waits for other members: at its start, while they train, or while too few are there for a sum.

    Attributes:
        round: the round.
        missing: the members who are awaited; empty when a wait has ended before its round has.
        needed: how many members a sum needs; 0 marks the wait at the start.
        seconds: how long this peer waits for them before it ends, or begins without them; 0 for no limit.
        training: whether they are connected and still train. After `seconds`, the round then goes on without them.
    """

    name: ClassVar[str] = "waiting"
    round: int
    missing: tuple[str, ...]
    needed: int
    seconds: float
    training: bool = False


class WaitingForReturn(Waiting):
    """The members for whose local steps a round waits have lost their links, and have `seconds` to connect again."""


class WaitingForMetrics(Waiting):
    """The shared evaluation before `round` waits, and is canceled after `seconds`. The trace shows a plain wait."""


@dataclass(frozen=True, slots=True)
class Note:
    """A message for the operator."""

    name: ClassVar[str] = "note"
    text: str


class SuspensionNote(Note):
    """Reports that one of `members` is suspended. The trace shows a plain note, to which a peer adds their paths."""

    members: tuple[str, ...] = ()

    def __init__(self, text: str, members: tuple[str, ...] = ()) -> None:
        super().__init__(text)
        vars(self)["members"] = members  # It is no field, so that the trace keeps its format.


class WarningNote(Note):
    """The job will fail unless the operator acts. The trace shows a plain note."""


class IdleNote(WarningNote):
    """Too few members have trained for a sum. It also concerns the result."""


class ScriptLost(Note):
    """The peer needs its script, and none is connected. The trace shows a plain note."""


class ScriptBack(Note):
    """A script has connected after a `ScriptLost`."""


@dataclass(frozen=True, slots=True)
class PeerFinished:
    """The last line of a trace.

    Attributes:
        outcome: `done`, `failed` or `stopped`. A peer is `stopped` if the operator asked for that, or if it did not get
            the average of the last round.
        round: the last round.
        agreed: whether all members' models are known to agree within the charter's tolerance.
        reason: why the run failed; else a warning about the model, if there is one.
    """

    name: ClassVar[str] = "finished"
    outcome: str
    round: int
    agreed: bool
    reason: str = ""


Event = (
    PeerStarted
    | StateChanged
    | LinkChanged
    | MemberChanged
    | MemberConvicted
    | RoundEnded
    | Bounded
    | Evaluated
    | SharedEvaluated
    | EvaluationCanceled
    | Refused
    | Waiting
    | Note
    | PeerFinished
)
_EVENTS: Mapping[str, type[Event]] = {
    kind.name: kind
    for kind in (
        PeerStarted,
        StateChanged,
        LinkChanged,
        MemberChanged,
        MemberConvicted,
        RoundEnded,
        Bounded,
        Evaluated,
        SharedEvaluated,
        EvaluationCanceled,
        Refused,
        Waiting,
        Note,
        PeerFinished,
    )
}


@dataclass(frozen=True, slots=True)
class Entry:
    """A line of a trace.

    Attributes:
        at: seconds since 1970.
        bytes_in: the bytes that the peer's sockets have received so far.
        bytes_out: the bytes that they have sent so far.
    """

    at: float
    bytes_in: int
    bytes_out: int
    event: Event


def encode_entry(entry: Entry) -> str:
    """Return the line for `entry`, without the newline."""
    head = {
        "event": entry.event.name,
        "at": round(entry.at, 6),
        "bytes_in": entry.bytes_in,
        "bytes_out": entry.bytes_out,
    }
    return json.dumps(head | asdict(entry.event), separators=(",", ":"))


def decode_entry(line: str) -> Entry:
    """Decode one line of a trace.

    Raises:
        Malformed: the line is not an event that this version knows.
    """
    try:
        values = json.loads(line)
        kind = _EVENTS[values.pop("event")]
        at, bytes_in, bytes_out = (values.pop(key) for key in ("at", "bytes_in", "bytes_out"))
        return Entry(at, bytes_in, bytes_out, _build(kind, values))
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise Malformed(f"this line is not from a trace: {line[:80]!r}") from error


def _build(kind: Any, values: Mapping[str, object]) -> Event:
    # A field that a later version adds has a default, so that traces of earlier versions stay readable.
    required = {field.name for field in fields(kind) if field.default is MISSING}
    allowed = {field.name for field in fields(kind)}
    if not required <= set(values) <= allowed:
        raise Malformed(f"the event {kind.name} has other fields in this version")
    # JSON has neither tuples nor enums, so both are restored here.
    arguments = {key: tuple(value) if isinstance(value, list) else value for key, value in values.items()}
    event: Event = kind(**arguments)
    if isinstance(event, Bounded):
        return replace(event, how=Bounding(event.how))
    return replace(event, state=State(event.state)) if isinstance(event, StateChanged) else event


def waiting_text(waiting: Waiting) -> str:
    """Return the line that tells the operator who is missing, and what happens next."""
    missing = ", ".join(waiting.missing)
    if not missing:
        return f"{round_text(waiting.round)} goes on"
    if isinstance(waiting, WaitingForMetrics):
        return f"the shared evaluation waits for {missing}, for up to {elapsed_text(waiting.seconds)}"
    if isinstance(waiting, WaitingForReturn):
        return f"{round_text(waiting.round)} waits for {missing} to connect, for up to {elapsed_text(waiting.seconds)}"
    if waiting.training:
        return (
            f"{round_text(waiting.round)} waits for the local steps of {missing}, for up to "
            f"{elapsed_text(waiting.seconds)}"
        )
    is_at_start = not waiting.needed
    if is_at_start:
        return f"waits for {missing} to start, for up to {elapsed_text(waiting.seconds)}"
    end = "" if not waiting.seconds else f"; if not, this peer ends in {elapsed_text(waiting.seconds)}"
    return (
        f"{round_text(waiting.round)} waits for {missing}: a sum needs {waiting.needed} members. It goes on when "
        f"enough are back{end}"
    )


def main_metric(metrics: Mapping[str, float]) -> tuple[str, float] | None:
    """Return the metric to show: accuracy if there is one, else the task's first metric, else the loss."""
    if not metrics:
        return None
    if "accuracy" in metrics:
        return "accuracy", metrics["accuracy"]
    name = next((name for name in metrics if name != "loss"), "loss")
    return name, metrics[name]
