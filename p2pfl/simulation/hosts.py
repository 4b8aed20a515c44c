"""The state of a simulated network: its peers (`Host`) and the links between them (`Link`, `Direction`).

These classes mostly hold data. `simnet.py` changes the hosts as events happen, and `links.py` the links.

A peer's protocol is a *machine*: an object without I/O that takes inputs and returns effects. A crash destroys the
machine, and a restart builds a new one from the peer's `Disk`. Each direction of a link has two *lanes*: the control
lane for small messages, and the bulk lane for messages with a payload, such as a model.
"""

import hashlib
import hmac
import math
import random
from collections import deque
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from p2pfl.core.errors import BadSignature, P2pflError
from p2pfl.core.ids import PeerId, Round
from p2pfl.core.machine import Machine, Payload, Vector
from p2pfl.core.trace import Event
from p2pfl.core.upload_log import Answered, Checkpoint, NewEntries, Record, Stepped, Uploading, Voted
from p2pfl.core.wire import MAX_WEIGHT, Message
from p2pfl.gossip.round.session import Session
from p2pfl.simulation.liars import Sign

# Copies of constants in `p2pfl.node.network`, which opens sockets and is not imported here. A test compares them.
FIRST_PAUSE = 0.1
LONGEST_PAUSE = 30.0
"""Seconds between two dials of a link: the pause doubles from the first to the longest."""
PENALTY = 60.0
"""Seconds for which a peer refuses one that has misbehaved."""
GRACE = 1.0
"""Seconds from the misbehavior until the peer closes the link to the offender."""
MAX_BULK = 4
"""How many payloads may wait on a link."""
FLUSH_TIMEOUT = 5.0
"""Seconds for which a peer that has finished lets its last messages travel."""

Trainer = Callable[[PeerId, Round, Vector, float, bool], tuple[Vector, float, int]]
"""Local training: (peer, round, vector, seconds, mixed) -> (new vector, loss, steps that fit into these seconds).
`mixed` says whether the vector is an average with other peers; see `p2pfl.core.machine.Train`."""
ModelOf = Callable[[Vector, bool], Vector]
"""A peer's model, given the vector that it adopted: (vector, mixed) -> model. See `p2pfl.core.machine.Adopt`."""


@dataclass(frozen=True, slots=True)
class Conditions:
    """What network, disks and processors are like without faults. All defaults are guesses.

    Attributes:
        latency: the median of the seconds that a message takes; they are lognormally distributed.
        spread: the standard deviation of the latency's logarithm.
        bandwidth: bytes a second on one link, in each direction.
        fsync: the median of the seconds that a durable write takes; lognormal, with the same spread.
        compute: bytes a second that a computation reads.
        start: seconds within which all peers start.
    """

    latency: float = 0.03
    spread: float = 0.5
    bandwidth: float = 2e6
    fsync: float = 0.005
    compute: float = 1e9
    start: float = 1.0


class Disk:
    """What survives a crash of a peer.

    Attributes:
        checkpoint: the latest checkpoint; None before the first.
        records: the other records that are still needed, in the order in which they were written.
        answers: the records of what the peer has contributed to the sums of a study.
        entries: the lines of a consortium's ledger.
    """

    def __init__(self) -> None:
        self.checkpoint: Checkpoint | None = None
        self.records: list[Uploading | Stepped | Voted] = []
        self.answers: list[Answered] = []
        self.entries: list[bytes] = []

    def write(self, record: Record) -> None:
        """Keep a record. A checkpoint replaces the previous one, and all records of earlier rounds."""
        if isinstance(record, Checkpoint):
            update = None if record.update is None else record.update.copy()
            self.checkpoint = Checkpoint(record.round, record.base.copy(), update, record.released, mixed=record.mixed)
            self.records = [kept for kept in self.records if kept.round >= record.round]
        elif isinstance(record, Answered):
            self.answers.append(record)
        elif isinstance(record, NewEntries):
            self.entries += record.lines
        else:
            self.records.append(record)


@dataclass(frozen=True)
class PeerSpec:
    """One peer of a simulated network.

    Attributes:
        peer: its id.
        name: its name in traces and errors.
        build: makes its machine from what the disk holds, at the start and after each crash.
        train: its local training.
        neighbors: the peers to which it keeps a link.
        step_seconds: the virtual seconds of a local step.
        sign: signs a statement's body as this peer does; needed if the peer is to lie.
        model: returns its model, given the vector that it adopted.
    """

    peer: PeerId
    name: str
    build: Callable[[Disk], Machine]
    train: Trainer
    neighbors: tuple[PeerId, ...]
    step_seconds: float = 0.05
    sign: Sign | None = None
    model: ModelOf = lambda vector, _: vector


class SimulatedKeyring:
    """Signatures for simulations: HMAC-SHA-256, much faster than real signatures, but everybody could forge them.

    Args:
        secret: the keys of all peers are derived from it.
        place: this peer's place in the roster.
        members: the number of peers in the roster.
    """

    def __init__(self, secret: bytes, place: int, members: int) -> None:
        self._place = place
        self._keys = [hmac.digest(secret, peer.to_bytes(4, "big"), "sha256") for peer in range(members)]

    def sign(self, body: bytes) -> bytes:
        """Return this peer's signature of a statement's body."""
        return hmac.digest(self._keys[self._place], body, "sha256")

    def verify(self, place: int, body: bytes, signature: bytes) -> None:
        """Check that the member at this place of the roster signed the body.

        Raises:
            BadSignature: it did not.
        """
        if not 0 <= place < len(self._keys) or hmac.digest(self._keys[place], body, "sha256") != signature:
            raise BadSignature(f"a signature that is not that of member {place}")


def stream(seed: int, name: str) -> random.Random:
    """Return a source of randomness that is determined by the seed and this name."""
    digest = hashlib.sha256(f"{seed}/{name}".encode()).digest()
    return random.Random(int.from_bytes(digest, "big"))  # noqa: S311 - chance, not secrets


class Timer(NamedTuple):
    """A timer of a peer: when it is due on the peer's clock, and the number of the event that will fire it."""

    due: float
    event_number: int


class _ClockOrigin(NamedTuple):
    """A moment from which a peer's clock runs evenly: the virtual time, and what the clock showed then."""

    virtual: float
    shown: float


class Host:
    """A peer in the network. It outlives the crashes of its process.

    A host is in one of these states:

        down       `machine` is None: before the start, and after a crash. `gone` says that it will not restart.
        running    it has a machine. While it is `frozen`, as by SIGSTOP, its inputs wait in `backlog`.
        finished   its machine has ended, with an `error` or without.

    There are two kinds of time: the network's *virtual* time, and what this peer's own clock shows.

    Attributes:
        place: its index in the network.
        spec: what it runs.
        peer: its id.
        name: its name.
        draw: the source of randomness for this peer.
        outgoing: by neighbor, the direction of their link in which this peer sends.
        disk: what survives a crash.
        incarnation: how often it has crashed. Events that belong to an earlier incarnation are ignored.
        machine: its protocol; None while it is down.
        timers: the timers that its machine has set, by their keys.
        writing: records that are being written, the oldest first.
        round: the round of the latest payload that it sent, which it announces on each new connection.
        finished: whether its machine has finished.
        error: why its machine failed; None if it did not.
        gone: whether it has crashed for good.
        lying: whether it lies at any time of the run.
        frozen: whether its process is stopped.
        backlog: the calls that run when it is no longer frozen, each as a function and its arguments.
        fails: whether its next local training fails.
        slowness: how many times as long its computations take.
        disk_free_at: the virtual time at which its disk has written everything.
        worker_free_at: the virtual time at which its local training ends.
        adopted: each round in which it adopted a model, and the model.
        events: what it reported, each with its virtual time.
    """

    error: P2pflError | None

    def __init__(self, place: int, spec: PeerSpec, seed: int) -> None:
        self.place = place
        self.spec = spec
        self.peer = spec.peer
        self.name = spec.name
        self.draw = stream(seed, f"peer/{place}")
        self.outgoing: dict[PeerId, Direction] = {}
        self.disk = Disk()
        self.incarnation = 0
        self.machine: Machine | None = None
        self.timers: dict[str, Timer] = {}
        self.writing: deque[Record] = deque()
        self.round = Round(0)
        self.finished = False
        self.error = None
        self.gone = False
        self.lying = False
        self.frozen = False
        self.fails = False
        self.backlog: list[tuple[Callable[..., None], tuple[Any, ...]]] = []
        self.slowness = 1.0
        self.disk_free_at = 0.0
        self.worker_free_at = 0.0
        self.adopted: list[tuple[Round, Vector]] = []
        self.events: list[tuple[float, Event]] = []
        self._origin = _ClockOrigin(0.0, 0.0)
        self._rate = 1.0
        """How many seconds its clock advances in a virtual second."""
        self._latest = -math.inf
        """What its clock showed last."""

    @property
    def running(self) -> bool:
        """Whether its process is up and has not finished."""
        return self.machine is not None and not self.finished

    @property
    def last_model(self) -> Vector:
        """The model that it has adopted last. It must have adopted one."""
        _, model = self.adopted[-1]
        return model

    # What the checks of invariants read; see `p2pfl.simulation.invariants.PeerView`. There are several kinds of
    # machine, and not all have these attributes.

    def timer_count(self) -> int:
        """Return how many timers are set."""
        return len(self.timers)

    def held(self) -> int:
        """Return how many statements, chunks and the like its machine stores; 0 if the machine does not tell."""
        held = getattr(self.machine, "held", 0)
        return int(held() if callable(held) else held)

    def contribution(self) -> Vector | None:
        """Return what it contributes to the average of its round; None if the machine does not tell."""
        return getattr(self.machine, "contribution", None)

    def changed_from(self) -> Vector | None:
        """Return the model to which its contribution is the difference; None if it contributes a whole model."""
        return getattr(self.machine, "changed_from", None)

    def weight(self) -> int:
        """Return its weight in an average, in units of 2^-16."""
        return int(getattr(self.machine, "weight", MAX_WEIGHT))

    def undelivered(self) -> int:
        """Return how many messages are under way or queued on its fullest link."""
        return max([direction.undelivered for direction in self.outgoing.values()], default=0)

    def suspects(self) -> Collection[tuple[Round, int]]:
        """Return (round, place) for each member that this peer leaves out of its round for breaking the protocol."""
        session: Session | None = getattr(self.machine, "session", None)
        return [] if session is None else [(session.terms.round, who) for who in session.suspects]

    # Its process

    def begin_incarnation(self, machine: Machine, now: float) -> None:
        """Run a new machine from the virtual time `now` on. Its monotonic clock starts at a random value."""
        self.machine = machine
        self._latest = -math.inf
        self._origin = _ClockOrigin(now, self.draw.uniform(0.0, 1e6))
        self.disk_free_at = now
        self.worker_free_at = now

    def end_incarnation(self) -> list[Record]:
        """Lose everything but the disk. Return the records that were being written, the oldest first."""
        self.incarnation += 1
        self.machine = None
        self.frozen = False
        self.timers.clear()
        self.backlog.clear()
        writing = list(self.writing)
        self.writing.clear()
        return writing

    # Its clock

    def clock(self, now: float, earliest: float = -math.inf) -> float:
        """Return what its clock shows at the virtual time `now`: at least `earliest`, and never less than before."""
        shown = self._origin.shown + self._rate * (now - self._origin.virtual)
        self._latest = max(self._latest, earliest, shown)
        return self._latest

    def virtual(self, local: float) -> float:
        """Return the virtual time at which its clock shows `local`."""
        return self._origin.virtual + (local - self._origin.shown) / self._rate

    def skew(self, now: float, rate: float, jump: float) -> None:
        """Let its clock jump ahead by `jump` seconds, and from then on run `rate` seconds a second."""
        self._origin = _ClockOrigin(now, self.clock(now) + jump)
        self._rate = rate


@dataclass
class Direction:
    """One direction of a link: the messages under way from `sender` to `receiver`.

    Attributes:
        link: the link.
        side: the sender's index in `link.ends`.
        sender: the peer at one end.
        receiver: the peer at the other end.
        draw: the source of randomness for this direction.
        loss: the rate at which messages are lost. This and the next four values follow from the current faults.
        delay: seconds that each message takes longer.
        duplicate: the rate at which messages arrive twice.
        reorder: the longest random delay of a message in seconds, so that others overtake it.
        blocked: whether all messages are lost.
        control_at: when the last message on the control lane arrives. The next one does not overtake it.
        control: the number of messages on the control lane.
        queue: messages with payloads that wait for the bulk lane.
        busy: whether a message is on the bulk lane.
    """

    link: "Link"
    side: int
    sender: Host
    receiver: Host
    draw: random.Random
    loss: float = 0.0
    delay: float = 0.0
    duplicate: float = 0.0
    reorder: float = 0.0
    blocked: bool = False
    control_at: float = 0.0
    control: int = 0
    queue: deque[tuple[Message, Payload]] = field(default_factory=lambda: deque(maxlen=MAX_BULK))
    busy: bool = False

    @property
    def receiver_side(self) -> int:
        """The receiver's index in `link.ends`."""
        return 1 - self.side

    def clear(self) -> None:
        """Drop all messages under way."""
        self.control = 0
        self.control_at = 0.0
        self.busy = False
        self.queue.clear()

    @property
    def undelivered(self) -> int:
        """How many messages are under way or queued."""
        return self.control + len(self.queue) + self.busy


class Link:
    """The link of two peers. Each side has its own view of whether the link is up.

    Attributes:
        ends: the two peers.
        directions: the direction from the first peer to the second, and back.
        epoch: the number of the current connection. Events that belong to an earlier connection are ignored.
        connected: whether there is a connection.
        up: for each side, whether its machine was told that the link is up.
        banned_until: for each side, the time until which it refuses the other.
        pause: seconds before the next dial.
        dial: the number of the event that dials next.
    """

    def __init__(self, first: Host, second: Host, seed: int) -> None:
        self.ends = (first, second)
        names = f"{first.place}-{second.place}"
        self.draw = stream(seed, f"link/{names}")
        self.directions = (
            Direction(self, 0, first, second, stream(seed, f"way/{names}")),
            Direction(self, 1, second, first, stream(seed, f"way/{names}/back")),
        )
        self.epoch = 0
        self.connected = False
        self.up = [False, False]
        self.banned_until = [-math.inf, -math.inf]
        self.pause = FIRST_PAUSE
        self.dial = 0
        for direction in self.directions:
            direction.sender.outgoing[direction.receiver.peer] = direction
