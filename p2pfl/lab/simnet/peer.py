"""One peer of the lab's engine "simnet": a real trainer and a real protocol machine on a simulated network.

The *machine* decides what the peer sends and when it trains. The network gets a `PeerSpec` with the peer's functions.
It calls `_build` whenever the peer starts, and `_train` whenever the machine asks for local steps.

A peer may leave and return. It then continues from its last *checkpoint*. A real peer writes its trainer's state, such
as the optimizer's momentum, into each checkpoint. The simulated disk does not hold that state, so it is kept here.
"""

import random
from collections.abc import Callable, Sequence
from dataclasses import replace

from p2pfl.core.charter import Charter
from p2pfl.core.ids import PeerId, Round
from p2pfl.core.machine import Machine, Persist, Vector
from p2pfl.core.upload_log import Checkpoint, Resume, resume
from p2pfl.crypto.suite import suite
from p2pfl.gossip.contribution import noise_of, weight_for
from p2pfl.gossip.group.machine import GroupMachine
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.norm_bound import NormBound
from p2pfl.gossip.overlay.machine import PeerMachine
from p2pfl.gossip.overlay.plan import Plan
from p2pfl.gossip.round.secure_sum import MaskTerms
from p2pfl.lab.attacks import LoneLiar
from p2pfl.lab.settings.scenario import Scenario
from p2pfl.learning.trainers.ranges import MaskedTrainer
from p2pfl.learning.trainers.trainer import Trainer
from p2pfl.simulation.invariants import Check, Step
from p2pfl.simulation.keyring import SimulatedKeyring
from p2pfl.simulation.network.disk import Disk
from p2pfl.simulation.network.spec import PeerSpec

SECRET = b"p2pfl simulation"
"""What the keys of simulated peers are derived from."""

MakeMachine = Callable[[Resume | None], Machine]
"""Makes a peer's machine: from what its disk holds after a return, or from None at the first start."""


class SimulatedPeer:
    """A peer's trainer, and what makes its machine.

    When a peer leaves, its trainer is lost except for the state that was kept with the last checkpoint.

    Args:
        charter: the charter of the consortium.
        peer: the peer's id.
        place: its place in the network.
        seed: the seed of the run.
        start: the common initial model, float32 [parameters].
        make_trainer: returns a new trainer for it.
        samples: the number of its examples.
        max_step: the largest L2 norm that the protocol allows for an update; 0 for no limit.
        may_return: whether to keep the trainer's state, for a peer that leaves and returns.
        liar: makes what it sends in place of what it has trained; None: it is honest.
        honest_norm: the L2 norm by which honest training moves the model in a round. The defense `NormBound` derives
            from it how far an average may move the model; 0 for no bound.
    """

    def __init__(
        self, charter: Charter, peer: PeerId, place: int, seed: int, start: Vector,
        make_trainer: Callable[[], Trainer | MaskedTrainer], samples: int, max_step: float, *, may_return: bool,
        liar: LoneLiar | None, honest_norm: float = 0.0,
    ) -> None:  # fmt: skip
        self._peer = peer
        self._place = place
        self._start = start
        self._make_trainer = make_trainer
        self._may_return = may_return
        self._liar = liar
        self._trainer = make_trainer()
        self._first_vector = self._trainer.begin(start)
        """The vector of the first round. The trainer may append `fixed` values of its own to the model."""
        self._model_width = len(self._first_vector) - self._trainer.fixed
        self._states: dict[Round, bytes] = {}
        """By round, the trainer's state after it. Only the last two rounds are kept."""
        self._checkpoint_state: bytes | None = None
        """The trainer's state that belongs to the last checkpoint."""

        weight = weight_for(charter.averaging, samples)
        # The bound covers the model's values at the start of a vector. A vector may leave out some, or have others too.
        bounded_values = min(self._trainer.size, self._model_width)
        bound = NormBound.of(charter, honest_norm, bounded_values)
        if charter.averaging.topology == "groups":
            self._neighbors, self._make_machine = self._in_groups(charter, seed, weight, max_step, bound)
        else:
            self._neighbors, self._make_machine = self._on_graph(charter, weight, max_step, bound)

    def _on_graph(
        self, charter: Charter, weight: int, max_step: float, bound: NormBound | None
    ) -> tuple[tuple[PeerId, ...], MakeMachine]:
        """Return the neighbors and the machine of a peer that averages on a fixed graph."""
        vector = self._first_vector
        plan = replace(Plan.for_peer(charter, self._peer), parameters=len(vector), max_step=max_step, norm_bound=bound)
        neighbors = tuple(plan.weights)  # The plan has an averaging weight for each neighbor.
        return neighbors, lambda resumed: PeerMachine(plan, vector, resumed, weight)

    def _in_groups(
        self, charter: Charter, seed: int, weight: int, max_step: float, bound: NormBound | None
    ) -> tuple[tuple[PeerId, ...], MakeMachine]:
        """Return the neighbors and the machine of a peer that averages in groups."""
        vector = self._first_vector
        averaging = charter.averaging
        plan = replace(
            GroupPlan.for_peer(charter, self._peer),
            parameters=len(vector),
            fixed=self._trainer.fixed,
            max_step=max_step,
            norm_bound=bound,
        )
        keyring = SimulatedKeyring(SECRET, plan.me, len(charter.members))
        entropy = random.Random(f"{seed}/entropy/{self._place}")  # noqa: S311 - a simulation must be repeatable
        masks = None
        if averaging.masks == "on":
            masks = MaskTerms(
                suite("aes"),
                bits=32,
                clip=averaging.clip,
                entropy=entropy.randbytes,
                change_clip=averaging.max_change,
                audit=averaging.audit == "full",
                noise=noise_of(charter),
                ranges=getattr(self._trainer, "ranges", 0),  # Only a trainer for sums of 8 bits has any.
            )
        neighbors = tuple(plan.roster[other] for other in plan.neighbors)
        return neighbors, lambda resumed: GroupMachine(plan, keyring, vector, resumed, masks, weight)

    def spec(self, scenario: Scenario) -> PeerSpec:
        """Return the peer for the network."""
        name = f"peer-{self._place}"
        step_seconds = scenario.cost.step_seconds * scenario.slowness_of(self._place)
        return PeerSpec(
            self._peer, name, self._build, self._train, self._neighbors, step_seconds, model=self._model_after
        )

    def _model_after(self, vector: Vector, mixed: bool) -> Vector:
        """Return the model in a vector. `mixed` says whether the vector is an average, and not this peer's own."""
        return self._trainer.model_after(vector, mixed)

    def keep_state(self, round: Round) -> None:
        """Keep the trainer's state from before `round`, which belongs to the checkpoint of that round."""
        before = [trained for trained in self._states if trained < round]
        if before:
            self._checkpoint_state = self._states[max(before)]

    def _build(self, disk: Disk) -> Machine:
        """Return the machine at a start of the peer. After a return, the trainer is made again from its kept state."""
        is_first_start = disk.checkpoint is None and not disk.records
        if is_first_start:
            return self._make_machine(None)
        self._trainer = self._make_trainer()
        self._trainer.begin(self._start)
        if self._checkpoint_state is not None:
            self._trainer.restore(self._checkpoint_state)
        last = disk.checkpoint or Checkpoint(Round(0), self._first_vector, None)
        return self._make_machine(resume(last, disk.records))

    def _train(
        self, peer: PeerId, round: Round, vector: Vector, seconds: float, mixed: bool
    ) -> tuple[Vector, float, int]:
        """Make a round's local steps. Return the vector to send, the loss, and the number of steps."""
        del peer, seconds  # The trainer's number of steps was already chosen to fit into the round's time.
        trained = self._trainer.train(vector, round, mixed=mixed)
        if self._may_return:
            all_but_latest = sorted(self._states)[:-1]
            for old in all_but_latest:
                del self._states[old]
            self._states[round] = self._trainer.state()
        sent = trained.vector
        if self._liar is not None:
            sent = self._liar.sent(vector, sent, round, self._model_width)
        return sent, trained.loss, trained.steps


class CheckpointWatch(Check):
    """Lets each peer keep its trainer's state whenever its machine writes a checkpoint.

    It checks nothing. It is a `Check` because the network shows each step of each machine to those.
    """

    def __init__(self, peers: Sequence[SimulatedPeer]) -> None:
        self._peers = peers

    def step(self, step: Step) -> None:
        """See `Check`."""
        for effect in step.effects:
            if isinstance(effect, Persist) and isinstance(effect.record, Checkpoint):
                self._peers[step.peer.place].keep_state(effect.record.round)
