"""One peer of the engine simnet: a real trainer and a real protocol machine, which may leave and return."""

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
from p2pfl.gossip.limits.step_limit import StepLimit
from p2pfl.gossip.overlay.machine import PeerMachine
from p2pfl.gossip.overlay.plan import Plan
from p2pfl.gossip.round.secure_sum import MaskTerms
from p2pfl.lab.attacks import LoneLiar
from p2pfl.lab.settings.scenario import Scenario
from p2pfl.learning.trainers.ranges import MaskedTrainer
from p2pfl.learning.trainers.trainer import Trainer
from p2pfl.simulation.hosts import Disk, PeerSpec, SimulatedKeyring
from p2pfl.simulation.invariants import Check, Step

SECRET = b"p2pfl simulation"


class SimulatedPeer:
    """A peer's trainer, and what makes its machine.

    When a peer leaves, its trainer is lost except for the state that was kept with the last checkpoint.

    Args:
        charter: the charter of the federation.
        peer: the peer's id.
        place: its place in the network.
        seed: the seed of the run.
        start: the common initial model, float32 [parameters].
        make: makes its trainer.
        samples: the number of its examples.
        max_step: the largest L2 norm of its update in a round; 0 for no limit.
        may_return: whether to keep the trainer's state, for a peer that leaves and returns.
        liar: makes what it sends in place of what it has trained; None: it is honest.
        step: see `p2pfl.learning.trainers.step_size`.
    """

    def __init__(
        self, charter: Charter, peer: PeerId, place: int, seed: int, start: Vector,
        make: Callable[[], Trainer | MaskedTrainer], samples: int, max_step: float, *, may_return: bool,
        liar: LoneLiar | None, step: float = 0.0,
    ) -> None:  # fmt: skip
        averaging = charter.averaging
        self._start, self._make, self._may_return = start, make, may_return
        self._peer, self._place = peer, place
        self._trainer = make()
        self._begun = begun = self._trainer.begin(start)
        self._liar, self._width = liar, len(begun) - self._trainer.fixed
        self._states: dict[Round, bytes] = {}
        """The trainer's states after its last two rounds."""
        self._kept: bytes | None = None
        """The trainer's state that belongs to the last checkpoint."""
        self._machine: Callable[[Resume | None], Machine]
        weight = weight_for(averaging, samples)
        limit = StepLimit.of(charter, step, min(self._trainer.size, self._width))
        if averaging.topology != "groups":
            plan = replace(Plan.for_peer(charter, peer), parameters=len(begun), max_step=max_step, step_limit=limit)
            self._neighbors = tuple(plan.weights)
            self._machine = lambda known: PeerMachine(plan, begun, known, weight)
            return
        group = replace(
            GroupPlan.for_peer(charter, peer),
            parameters=len(begun),
            fixed=self._trainer.fixed,
            max_step=max_step,
            step_limit=limit,
        )
        keyring = SimulatedKeyring(SECRET, group.me, len(charter.members))
        entropy = random.Random(f"{seed}/entropy/{place}")  # noqa: S311 - a simulation must be repeatable
        masks = None
        if averaging.masks == "on":
            masks = MaskTerms(
                suite("aes"), 32, averaging.clip, entropy.randbytes, averaging.max_change,
                averaging.audit == "full", noise_of(charter), getattr(self._trainer, "ranges", 0),
            )  # fmt: skip
        self._neighbors = tuple(group.roster[other] for other in group.neighbors)
        self._machine = lambda known: GroupMachine(group, keyring, begun, known, masks, weight)

    def spec(self, scenario: Scenario) -> PeerSpec:
        """Return the peer for the network."""
        return PeerSpec(
            self._peer, f"peer-{self._place}", self._build, self._train, self._neighbors,
            scenario.cost.step_seconds * scenario.slowness_of(self._place), model=self._model_after,
        )  # fmt: skip

    def _model_after(self, vector: Vector, mixed: bool) -> Vector:
        return self._trainer.model_after(vector, mixed)

    def keep_state(self, round: Round) -> None:
        """Keep the trainer's state from before `round`, which belongs to the checkpoint of that round."""
        before = [trained for trained in self._states if trained < round]
        if before:
            self._kept = self._states[max(before)]

    def _build(self, disk: Disk) -> Machine:
        if disk.checkpoint is None and not disk.records:
            return self._machine(None)
        self._trainer = self._make()
        self._trainer.begin(self._start)
        if self._kept is not None:
            self._trainer.restore(self._kept)
        last = disk.checkpoint or Checkpoint(Round(0), self._begun, None)
        return self._machine(resume(last, disk.records))

    def _train(
        self, peer: PeerId, round: Round, vector: Vector, seconds: float, mixed: bool
    ) -> tuple[Vector, float, int]:
        del peer, seconds  # `Setup.steps` takes the time window into account already.
        trained = self._trainer.train(vector, round, mixed=mixed)
        if self._may_return:
            last = dict(sorted(self._states.items())[-1:])
            self._states = last | {round: self._trainer.state()}
        sent = trained.vector
        if self._liar is not None:
            sent = self._liar.sent(vector, sent, round, self._width)
        return sent, trained.loss, trained.steps


class CheckpointWatch(Check):
    """Lets each peer keep its trainer's state whenever its machine writes a checkpoint."""

    def __init__(self, peers: Sequence[SimulatedPeer]) -> None:
        self._peers = peers

    def step(self, step: Step) -> None:
        """See `Check`."""
        for effect in step.effects:
            if isinstance(effect, Persist) and isinstance(effect.record, Checkpoint):
                self._peers[step.peer.place].keep_state(effect.record.round)
