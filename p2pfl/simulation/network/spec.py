"""What the caller of `p2pfl.simulation.simnet.Network` provides: the peers, and the speed of links and disks.

A peer's protocol is a *machine*: an object without I/O that takes inputs and returns effects. A crash destroys the
machine, and a restart builds a new one from the peer's `Disk`.
"""

from collections.abc import Callable
from dataclasses import dataclass

from p2pfl.core.ids import PeerId, Round
from p2pfl.core.machine import Machine, Vector
from p2pfl.core.moved import Moved
from p2pfl.simulation.liars import Sign
from p2pfl.simulation.network.disk import Disk

MIN_LATENCY = 1e-6
"""In virtual seconds. Latencies are drawn by their logarithm, so none is 0."""
Trainer = Callable[[PeerId, Round, Vector, float, bool], tuple[Vector, float, int]]
"""Local training: (peer, round, vector, seconds, mixed) -> (new vector, loss, steps that fit into these seconds).
`mixed` says whether the vector is an average with other peers; see `p2pfl.core.machine.Train`."""
ModelOf = Callable[[Vector, bool], Vector]
"""A peer's model, given the vector that it adopted: (vector, mixed) -> model. See `p2pfl.core.machine.Adopt`."""


@dataclass(frozen=True)
class PeerSpec:
    """One peer of a simulated network.

    Attributes:
        peer: its id.
        name: its name in traces and errors.
        build: makes its machine from what the disk holds, at the start and after each crash.
        train: its local training.
        neighbors: the peers to which it keeps a link from the start. Its machine can `Seek` further ones.
        step_seconds: the virtual seconds of a local step.
        sign: signs a statement's body as this peer does; needed if the peer is to lie.
        model: returns its model, given the vector that it adopted.
        ended_in: returns what its last local training says of early stopping; see `p2pfl.core.machine.Trained`.
        reach: likewise, returns what its last update counts as in a measured norm bound.
        moved: likewise, returns what its last steps have changed.
        drops_kept: likewise, returns whether they began without the update that it had kept.
    """

    peer: PeerId
    name: str
    build: Callable[[Disk], Machine]
    train: Trainer
    neighbors: tuple[PeerId, ...]
    step_seconds: float = 0.05
    sign: Sign | None = None
    model: ModelOf = lambda vector, _: vector
    ended_in: Callable[[], int | None] = lambda: None
    reach: Callable[[], float | None] = lambda: None
    moved: Callable[[], Moved] = lambda: Moved.PARAMETERS
    drops_kept: Callable[[], bool] = lambda: False


@dataclass(frozen=True, slots=True)
class Overheads:
    """What real peers pay beyond their steps and their links' rates. `benchmarks/trial_replay.py` checks the defaults.

    Attributes:
        mask_seconds: for each float32 that a computation reads, to mask, sum, hash or check it. They take turns.
        checkpoint_seconds: for each value of a checkpoint's vector.
        update_seconds: for each value once in a round, to pass it to the training and back, with an outer step.
        goodput: the share of a peer's bandwidth that it gets. Headers take 4 %, and TCP needs time to speed up.
    """

    mask_seconds: float = 1.5e-9
    checkpoint_seconds: float = 8e-9
    update_seconds: float = 15e-9
    goodput: float = 0.8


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
        shares_bandwidth: whether `bandwidth` is that of a peer, for all its links together, and not that of each link.
            Only then do messages without a payload take time beyond their latency.
        first_dial: the most seconds after its start until a peer dials; None for as many as a real peer waits.
        rates: by place, the bytes a second that a peer sends and receives over all its links, in place of `bandwidth`.
        edges: the pairs of places that can dial each other; None for all. Other pairs connect through forwarders.
        latencies: by place, the seconds that a peer adds to each of its links, in place of `latency`.
        overheads: these replace `compute`; None for none.
        scale: how many values each value of a vector stands for, in transfers under `rates`, and in `overheads`.
        tick: if not 0, a peer reads small messages every so many seconds, in batches as real peers do. That is quicker
            to simulate, and only for links without faults.
    """

    latency: float = 0.03
    spread: float = 0.5
    bandwidth: float = 2e6
    fsync: float = 0.005
    compute: float = 1e9
    start: float = 1.0
    shares_bandwidth: bool = False
    first_dial: float | None = None
    rates: tuple[tuple[float, float], ...] = ()
    edges: tuple[tuple[int, int], ...] | None = None
    latencies: tuple[float, ...] = ()

    def latency_of(self, first: int, second: int) -> float:
        """Return the median of the seconds that a message takes between two places."""
        return max(self.latencies[first] + self.latencies[second], MIN_LATENCY) if self.latencies else self.latency

    overheads: Overheads | None = None
    scale: float = 1.0
    tick: float = 0.0
