"""The faults of a simulated network, as values that can be written to a file.

Peers are named by their place in the network. Times are virtual seconds since the network began. `mixes` draws faults
at random, `simnet` and the files in `network/` carry them out, and `liars` says how peers lie.

Files of saved cases contain the names of these classes and of their fields.
"""

import json
import math
from dataclasses import asdict, dataclass, fields
from typing import Any, Literal, get_args

from p2pfl.core.errors import InvalidConfig

TRAINING_FAILED = "local training failed"
"""How the error of a peer begins whose training a fault has broken."""


@dataclass(frozen=True, slots=True)
class Crash:
    """The peer's process crashes.

    Attributes:
        at: when.
        peer: which peer.
        restart_after: seconds until it restarts; None: never.
        keep_disk: whether its disk survives.
        silent: whether the whole host fails, so that neighbors are not told that their connections are gone.
        kept: of the records that were being written, how many are on the disk; None: a random number.
    """

    at: float
    peer: int
    restart_after: float | None
    keep_disk: bool = True
    silent: bool = False
    kept: int | None = None


@dataclass(frozen=True, slots=True)
class Freeze:
    """The process is stopped, as by SIGSTOP. When it goes on, it gets all that has arrived, and its timers are late."""

    at: float
    until: float
    peer: int


@dataclass(frozen=True, slots=True)
class Stall:
    """The peer answers messages, but none of the computations and writes that it begins ends before `until`."""

    at: float
    until: float
    peer: int


@dataclass(frozen=True, slots=True)
class Slow:
    """The peer's local steps and computations take `factor` times as long."""

    at: float
    until: float
    peer: int
    factor: float


@dataclass(frozen=True, slots=True)
class Idle:
    """The peer has stopped training: local steps that it begins in this time return their start."""

    at: float
    until: float
    peer: int


@dataclass(frozen=True, slots=True)
class Cut:
    """Messages between two peers are lost.

    Attributes:
        at: when it begins.
        until: when it ends.
        sender: the peer whose messages to `receiver` are lost.
        receiver: the other peer.
        one_way: whether messages are lost in this direction only. The link then seems to be up; otherwise it breaks.
    """

    at: float
    until: float
    sender: int
    receiver: int
    one_way: bool


@dataclass(frozen=True, slots=True)
class Partition:
    """Peers of different groups do not reach each other. Peers that are in no group form one more.

    Attributes:
        at: when it begins.
        until: when it ends.
        groups: the places of each group's peers.
        silent: whether links seem to be up while everything on them is lost; otherwise they break.
    """

    at: float
    until: float
    groups: tuple[tuple[int, ...], ...]
    silent: bool


@dataclass(frozen=True, slots=True)
class Reset:
    """All connections of the peer are reset, as by a firewall. They can be dialed again at once."""

    at: float
    peer: int


@dataclass(frozen=True, slots=True)
class Outage:
    """No byte passes between `peers` and the others, and nobody is told.

    Unlike a silent `Partition`, it loses nothing on a connection that both ends keep: TCP delivers that afterwards.
    """

    at: float
    until: float
    peers: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Throttle:
    """The peer forwards at most `rate` bytes a second, over all connections of others together."""

    at: float
    until: float
    peer: int
    rate: float


@dataclass(frozen=True, slots=True)
class Tamper:
    """The peer attacks the connections that it forwards. They are encrypted, so it can neither read nor forge a byte.

    Attributes:
        at: when it begins.
        until: when it ends.
        peer: which peer.
        how: `refuse` closes them and takes no new ones. `swallow` lets each handshake pass, and holds up the rest.
            `corrupt` changes a byte of each payload, which the receiver notices at its end, and closes the connection.
    """

    at: float
    until: float
    peer: int
    how: Literal["refuse", "swallow", "corrupt"]


@dataclass(frozen=True, slots=True)
class Loss:
    """Messages are lost at random while links stay up, as when a full queue drops them.

    Attributes:
        at: when it begins.
        until: when it ends.
        rate: the probability that a message is lost.
        peer: the peer whose messages are lost, sent and received; None: all peers.
    """

    at: float
    until: float
    rate: float
    peer: int | None = None


@dataclass(frozen=True, slots=True)
class Delay:
    """Each message to and from `peer`, or everybody's if None, takes this many seconds longer."""

    at: float
    until: float
    seconds: float
    peer: int | None = None


@dataclass(frozen=True, slots=True)
class Duplicate:
    """Messages arrive twice at this rate, up to 5 s apart and even on a new connection. TCP is never that bad."""

    at: float
    until: float
    rate: float
    peer: int | None = None


@dataclass(frozen=True, slots=True)
class Reorder:
    """Each message takes up to this many seconds longer, so that later ones overtake it. TCP is never that bad."""

    at: float
    until: float
    seconds: float
    peer: int | None = None


@dataclass(frozen=True, slots=True)
class ClockSkew:
    """The peer's clock jumps ahead by `jump` seconds. From then on it advances by `rate` seconds a second."""

    at: float
    peer: int
    rate: float
    jump: float = 0.0


@dataclass(frozen=True, slots=True)
class FailWork:
    """The peer's next local training fails."""

    at: float
    peer: int


@dataclass(frozen=True, slots=True)
class Stop:
    """The operator stops the peer in an orderly way, and starts it `restart_after` seconds after its end, or never."""

    at: float
    peer: int
    restart_after: float | None = None


@dataclass(frozen=True, slots=True)
class Lie:
    """The peer lies, from `at` to the end of the run.

    Attributes:
        at: when it begins.
        peer: which peer.
        how: a key of `p2pfl.simulation.liars.LIES`.
        against: the places of the peers that it lies to; empty: all of them.
        stage: for `mute`: the peer falls silent after sending the first statement of this kind. Empty: at `at`.
    """

    at: float
    peer: int
    how: str
    against: tuple[int, ...] = ()
    stage: str = ""


Fault = (
    Crash
    | Freeze
    | Stall
    | Slow
    | Idle
    | Cut
    | Partition
    | Reset
    | Outage
    | Throttle
    | Tamper
    | Loss
    | Delay
    | Duplicate
    | Reorder
    | ClockSkew
    | FailWork
    | Stop
    | Lie
)
_KINDS: dict[str, type[Fault]] = {kind.__name__: kind for kind in get_args(Fault)}


@dataclass(frozen=True, slots=True)
class Schedule:
    """All faults of a run."""

    faults: tuple[Fault, ...] = ()

    @property
    def healed_at(self) -> float:
        """When the last fault ends. Lies do not count, nor do lasting crashes, bad forwarders and idleness."""
        return max(map(_end, self.faults), default=0.0)

    @property
    def liars(self) -> frozenset[int]:
        """The places of the peers that lie."""
        return frozenset(fault.peer for fault in self.faults if isinstance(fault, Lie))


def _end(fault: Fault) -> float:
    if isinstance(fault, Crash):
        return fault.at + (fault.restart_after or 0.0)
    end: float = getattr(fault, "until", fault.at)
    return fault.at if isinstance(fault, Throttle | Tamper | Idle) and end == math.inf else end


# Files

_FORMER_STAGES = {"Enrolment": "Enrollment", "Roots": "Commitments"}
"""Kinds of statements as cases that release 0.1.0 saved name them."""


def encode_schedule(schedule: Schedule) -> list[dict[str, Any]]:
    """Return the faults as values for JSON."""
    return [{"fault": type(fault).__name__, **asdict(fault)} for fault in schedule.faults]


def decode_schedule(values: object) -> Schedule:
    """Read the values that `encode_schedule` returned, also after they went through JSON.

    Raises:
        InvalidConfig: the values are not a list of faults.
    """
    if not isinstance(values, list):
        raise InvalidConfig("faults: not a list")
    return Schedule(tuple(map(_decode, values)))


def _decode(value: object) -> Fault:
    if not isinstance(value, dict) or value.get("fault") not in _KINDS:
        raise InvalidConfig(f"faults: {json.dumps(value)[:80]} is not a fault; there are {', '.join(_KINDS)}")
    kind: Any = _KINDS[value["fault"]]
    given = {key: _tuples(each) for key, each in value.items() if key != "fault"}
    if given.get("stage") in _FORMER_STAGES:
        given["stage"] = _FORMER_STAGES[given["stage"]]
    try:
        fault: Fault = kind(**given)
    except TypeError as error:
        names = ", ".join(field.name for field in fields(kind))
        raise InvalidConfig(f"faults: {kind.__name__} has {names}; not {', '.join(given)}") from error
    return fault


def _tuples(value: Any) -> Any:
    return tuple(map(_tuples, value)) if isinstance(value, list) else value
