"""The state of one peer in a simulated network. The other files of this package change it as events happen.

A peer's protocol is a *machine*: an object without I/O that takes inputs and returns effects. A crash destroys the
machine, and a restart builds a new one from the peer's `Disk`. *Virtual* time is that of the network; the machine sees
only the peer's own `Clock`.
"""

from collections import deque
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING, Any, NamedTuple

from p2pfl.core.errors import P2pflError
from p2pfl.core.ids import PeerId, Round
from p2pfl.core.machine import Machine, Vector
from p2pfl.core.trace import Event
from p2pfl.core.upload_log import Record
from p2pfl.core.wire import MAX_WEIGHT
from p2pfl.gossip.round.session import Session
from p2pfl.simulation.chance import stream
from p2pfl.simulation.network.clock import Clock
from p2pfl.simulation.network.disk import Disk
from p2pfl.simulation.network.spec import PeerSpec

if TYPE_CHECKING:
    from p2pfl.simulation.network.link import Direction


class Timer(NamedTuple):
    """A timer of a peer: when it is due on the peer's clock, and the number of the event that will fire it."""

    due: float
    event_number: int


class Host:
    """A peer in the network. It outlives the crashes of its process.

    A host is in one of these states:

        down       `machine` is None: before the start, and after a crash. `gone` says that it will not restart.
        running    it has a machine. While it is `frozen`, as by SIGSTOP, its inputs wait in `backlog`.
        finished   its machine has ended, with an `error` or without.
    """

    def __init__(self, place: int, spec: PeerSpec, seed: int) -> None:
        # Who it is
        self.place = place
        """Its index in the network."""
        self.spec = spec
        self.peer = spec.peer
        self.name = spec.name
        self.draw = stream(seed, f"peer/{place}")
        self.lying = False
        """Whether it lies at any time of the run."""

        # Its process
        self.machine: Machine | None = None
        self.incarnation = 0
        """How often it has crashed. Events that belong to an earlier incarnation are ignored."""
        self.gone = False
        self.frozen = False
        self.backlog: list[tuple[Callable[..., None], tuple[Any, ...]]] = []
        """The calls that run when it is no longer frozen, each as a function and its arguments."""
        self.finished = False
        self.error: P2pflError | None = None
        self.clock = Clock()
        self.timers: dict[str, Timer] = {}

        # Its processor and its disk
        self.slowness = 1.0
        """How many times as long its computations take."""
        self.fails = False
        """Whether its next local training fails."""
        self.worker_free_at = 0.0
        """The virtual time at which its local training ends."""
        self.disk = Disk()
        self.writing: deque[Record] = deque()
        """The records that are being written, the oldest first."""
        self.disk_free_at = 0.0

        # Its links
        self.outgoing: dict[PeerId, Direction] = {}
        """By neighbor, the direction of their link in which this peer sends."""
        self.round = Round(0)
        """The round of the latest payload that it sent, which it announces on each new connection."""

        # What the network's caller reads
        self.adopted: list[tuple[Round, Vector]] = []
        """Each round in which it adopted a model, and the model."""
        self.events: list[tuple[float, Event]] = []
        """What it reported, each with its virtual time."""

    @property
    def running(self) -> bool:
        """Whether its process is up and has not finished."""
        return self.machine is not None and not self.finished

    @property
    def last_model(self) -> Vector:
        """The model that it has adopted last. It must have adopted one."""
        _, model = self.adopted[-1]
        return model

    def begin_incarnation(self, machine: Machine, now: float) -> None:
        """Run a new machine from the virtual time `now` on. Its monotonic clock starts at a random value."""
        self.machine = machine
        self.clock.restart(now, self.draw.uniform(0.0, 1e6))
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
