"""The engine simnet: runs a scenario with the protocol and the trainer of real peers over a simulated network."""

import math
import random
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from functools import partial

import numpy as np
import torch

from p2pfl.core.charter import Charter
from p2pfl.core.errors import RoundFailed
from p2pfl.core.ids import PeerId, Round
from p2pfl.core.machine import Effect, Emit, Finish, Input, Machine, Persist, Send, SendBulk, Vector
from p2pfl.core.trace import RoundEnded
from p2pfl.core.upload_log import Checkpoint, Resume, resume
from p2pfl.core.wire import encode_header
from p2pfl.crypto.suite import suite
from p2pfl.gossip.contribution import noise_of, weight_for
from p2pfl.gossip.group.machine import GroupMachine
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.norm_bound import NormBound
from p2pfl.gossip.overlay.machine import PeerMachine
from p2pfl.gossip.overlay.plan import Plan
from p2pfl.gossip.round.secure_sum import MaskTerms
from p2pfl.gossip.theory.consensus import consensus_distance
from p2pfl.lab.attacks import LoneLiar
from p2pfl.lab.dense.sampling import derived
from p2pfl.lab.exchange.presence import Presence
from p2pfl.lab.results.curves import Curve, StoppingRule
from p2pfl.lab.results.measuring import ModelEvaluator
from p2pfl.lab.results.observing import Observer
from p2pfl.lab.settings.charter_terms import charter_of, verify_peers
from p2pfl.lab.settings.scenario import Scenario
from p2pfl.lab.setup import Setup
from p2pfl.learning.loading.task_loader import copy_of
from p2pfl.learning.task import Data, Task, with_learning_rate
from p2pfl.learning.trainers.make_trainer import largest_step, make_trainer
from p2pfl.learning.trainers.ranges import MaskedTrainer, for_sums
from p2pfl.learning.trainers.step_size import honest_step
from p2pfl.learning.trainers.trainer import Trainer
from p2pfl.learning.vector import initial
from p2pfl.simulation.faults import Crash, Fault, Loss, Partition, Schedule
from p2pfl.simulation.hosts import Conditions, Disk, Host, PeerSpec, SimulatedKeyring
from p2pfl.simulation.invariants import Check, InvariantViolated, Step
from p2pfl.simulation.simnet import Network

# The faults of a scenario on the engine simnet: peers that leave and return, lost messages, and a split network.
#
# Which peers are away in a round is drawn as on the engine dense (`p2pfl.lab.exchange.presence`). A peer that leaves is
# killed at the end of its last round. When the first of the others reaches the round of its return, it is started again
# from its last checkpoint, so it is some rounds late, as real peers are. If too few peers are left to complete rounds,
# it returns after the time that these rounds would have taken.

ALL_WRITTEN = 1 << 30
"""For `Crash.kept`: all records that are being written are on the disk, since the peer leaves in an orderly way."""


class Churn:
    """Lets peers leave and return, and splits the network; a `p2pfl.simulation.simnet.Director`.

    The current round is that of the peer that is furthest ahead.

    Args:
        scenario: the scenario.
        number: the seed.
        longest: the virtual seconds that a round may take. If no peer makes progress for this time, another round
            counts as passed, so that absent peers return and a split ends.

    Attributes:
        schedule: the faults that begin with the run.
        left: the places of all peers that have ever been away.
    """

    def __init__(self, scenario: Scenario, number: int, longest: float) -> None:
        faults = scenario.faults
        peers = scenario.peers
        self._rounds = scenario.training.rounds
        self._heal = faults.heal
        self._presence = Presence(
            peers, number, leave=faults.leave, rejoin=faults.rejoin, parts=faults.parts, split=faults.split,
            heal=faults.heal,
        )  # fmt: skip
        self._longest = longest
        self._current_round = 0
        self._idle_rounds = 0
        """How many rounds count as passed without progress."""
        self._progressed_at = 0.0
        """When the last round passed, with or without progress."""
        self._away: set[int] = set()
        self._split: Partition | None = None
        lost = (Loss(0.0, math.inf, faults.loss),) if faults.loss else ()
        self.schedule = Schedule((*lost, *self._splits(0.0)))
        self.left: set[int] = set()

    def step(
        self, network: Network, peer: Host, input: Input, effects: Sequence[Effect]
    ) -> Sequence[tuple[int, Fault]]:
        """Return the faults that begin at this step, as `Director.step` says."""
        del input
        faults: list[tuple[int, Fault]] = []
        after_all = len(effects)  # Each fault comes with the number of effects that are carried out before it.
        if self._away and network.now >= self._progressed_at + self._longest:
            self._idle_rounds = self._idle_rounds + 1
            self._progressed_at = network.now
            self._bring_back(network)
        for effect in effects:
            if not isinstance(effect, Emit) or not isinstance(effect.event, RoundEnded):
                continue
            entered = effect.event.round + 1
            while self._current_round < min(entered, self._rounds):
                self._current_round += 1
                self._idle_rounds = 0
                self._progressed_at = network.now
                faults += [(after_all, fault) for fault in self._advance(network)]
            if entered < self._rounds and self._leaves(network, peer.place, entered):
                self._away.add(peer.place)
                self.left.add(peer.place)
                faults.append((after_all, Crash(network.now, peer.place, None, kept=ALL_WRITTEN)))
        return faults

    def _leaves(self, network: Network, place: int, round: int) -> bool:
        """Return whether a peer leaves before a round. The last peer stays, and so does one that should be back."""
        if self._presence.working(round)[place] or self._presence.working(self._current_round)[place]:
            return False
        return len(network.peers) - len(self._away) > 1

    def _advance(self, network: Network) -> Sequence[Fault]:
        """Return the faults that begin with the current round. After the last one, nobody leaves or returns."""
        is_over = self._current_round == self._rounds
        if self._split is not None and (is_over or self._current_round == self._heal):
            network.heal(self._split)
            self._split = None
        if is_over:
            return ()
        self._bring_back(network)
        return self._splits(network.now)

    def _bring_back(self, network: Network) -> None:
        here = self._presence.working(self._current_round + self._idle_rounds)
        for place in sorted(place for place in self._away if here[place]):
            self._away.discard(place)
            network.restart(place)

    def _splits(self, now: float) -> Sequence[Fault]:
        """Return the partition that begins now, if there is one."""
        sides = self._presence.sides(self._current_round)
        if sides is None or self._split is not None:
            return ()
        groups = tuple(tuple(np.flatnonzero(sides == side).tolist()) for side in np.unique(sides))
        lasts = self._longest * (self._heal - self._current_round)
        self._split = Partition(now, now + lasts, groups, silent=False)
        return (self._split,)


# One peer of the engine simnet: a real trainer and a real protocol machine, which may leave and return.

SECRET = b"p2pfl simulation"


class SimulatedPeer:
    """A peer's trainer, and what makes its machine.

    When a peer leaves, its trainer is lost except for the state that was kept with the last checkpoint.

    Args:
        charter: the charter of the consortium.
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
        self._start = start
        self._make = make
        self._may_return = may_return
        self._peer = peer
        self._place = place
        self._trainer = make()
        self._begun = begun = self._trainer.begin(start)
        self._liar = liar
        self._width = len(begun) - self._trainer.fixed
        self._states: dict[Round, bytes] = {}
        """The trainer's states after its last two rounds."""
        self._checkpoint_state: bytes | None = None
        """The trainer's state that belongs to the last checkpoint."""
        self._machine: Callable[[Resume | None], Machine]
        """Makes the peer's machine: from what its disk holds after a return, or from None at the first start."""
        weight = weight_for(averaging, samples)
        limit = NormBound.of(charter, step, min(self._trainer.size, self._width))
        if averaging.topology != "groups":
            plan = replace(Plan.for_peer(charter, peer), parameters=len(begun), max_step=max_step, norm_bound=limit)
            self._neighbors = tuple(plan.weights)
            self._machine = lambda resumed: PeerMachine(plan, begun, resumed, weight)
            return
        group = replace(
            GroupPlan.for_peer(charter, peer),
            parameters=len(begun),
            fixed=self._trainer.fixed,
            max_step=max_step,
            norm_bound=limit,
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
        self._machine = lambda resumed: GroupMachine(group, keyring, begun, resumed, masks, weight)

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
            self._checkpoint_state = self._states[max(before)]

    def _build(self, disk: Disk) -> Machine:
        if disk.checkpoint is None and not disk.records:
            return self._machine(None)
        self._trainer = self._make()
        self._trainer.begin(self._start)
        if self._checkpoint_state is not None:
            self._trainer.restore(self._checkpoint_state)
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


# Records the curve of a run on the engine simnet, while the network runs.


class Recorder(Check):
    """Records each peer's model after each round, and what it has sent. Halts the network when the run is to end.

    The row of a round is added when nothing can change it any more: when every peer has ended the next round as well,
    or has finished. Peers that are away may delay this. So the rows do not depend on whether the run ends early.

    Args:
        scenario: the scenario.
        setup: its setup.
        seed: the seed.
        start: the common initial model, float32 [parameters].
        rounds: the number of rounds with local training.
        evaluated: after how many rounds models are evaluated.
        left: the places of peers that have ever been away.
        watch: is called with the number of rounds that all peers have completed.
        observer: adds the user's numbers to the rows.

    Attributes:
        network: the network, to be set before it runs.
        curve: the rows so far. The row before the first round is there from the start.
        failure: which honest peer failed, and why; empty if none did.
    """

    network: Network

    def __init__(
        self, scenario: Scenario, setup: Setup, seed: int, start: Vector, rounds: int, evaluated: set[int],
        left: Collection[int], watch: Callable[[int], None] | None, observer: Observer,
    ) -> None:  # fmt: skip
        peers = scenario.peers
        self._left = left
        self._observer = observer
        self.failure = ""
        self._peers = peers
        self._rounds = rounds
        self._evaluated = evaluated
        self._watch = watch
        self._evaluator = ModelEvaluator(scenario, setup)
        self._sent = np.zeros(peers)
        """The bytes that each peer has sent so far."""
        self._records: dict[tuple[int, int], tuple[RoundEnded, float, float]] = {}
        """By round and place, for rounds without a row: how the round ended, the bytes sent by then, and the time."""
        self._complete = Counter[int]()
        """How many peers have completed each round."""
        self._ended = np.full(peers, -1)
        """The latest round that each peer has completed."""
        self._may_have_final_rows = False
        """Whether a peer ended a round, or finished, in the previous step."""
        self._models = np.tile(start, (peers, 1))
        """Each peer's model after the round of the last row."""
        self._sent_then = np.zeros(peers)
        """The bytes that each peer had sent by the last row."""
        self._seconds = 0.0
        """The time of the last row."""
        self._adoptions_read = [0] * peers
        """How many of the models that each peer has adopted are taken into account."""
        self.curve = Curve(seed, StoppingRule(scenario.stopping, setup.task.lower_is_better))
        self._add_row(0)

    def step(self, step: Step) -> None:
        """Count what is sent, and record how rounds end."""
        if self._may_have_final_rows:  # The effects of the previous step have been carried out by now.
            self._may_have_final_rows = False
            self._add_final_rows()
        place = step.peer.place
        for effect in step.effects:
            match effect:
                case Send(_, message):
                    self._sent[place] += len(encode_header(message))
                case SendBulk(peers, message, payload):
                    self._sent[place] += len(peers) * (len(encode_header(message)) + payload.nbytes)
                case Emit(RoundEnded() as ended):
                    self._ended[place] = ended.round
                    self._may_have_final_rows = True
                    if ended.round < self._rounds:
                        self._record_end(ended, place)
                case Finish(error):
                    self._may_have_final_rows = True
                    # A peer that was away may give up because the others have ended. An attacker may fail by its lies.
                    if error is not None and place not in self._left and place < self._evaluator.honest:
                        self.failure = f"{step.peer.name}: {error}"
                        self.network.halt()
                case _:
                    pass

    def complete_curve(self) -> Curve:
        """Return the curve with all its rows, after the network has ended."""
        while not self.curve.outcome and len(self.curve.rows) <= self._rounds:
            self._add_row(len(self.curve.rows))
        return self.curve

    def _record_end(self, ended: RoundEnded, place: int) -> None:
        self._records[ended.round, place] = (ended, float(self._sent[place]), self.network.now)
        self._complete[ended.round] += 1
        if self._watch is not None and self._complete[ended.round] == self._peers:
            self._watch(ended.round + 1)

    def _add_final_rows(self) -> None:
        """Add the rows that nothing can change any more."""
        ended = [math.inf if peer.finished else self._ended[peer.place] for peer in self.network.peers]
        while not self.curve.outcome and len(self.curve.rows) <= min(self._rounds, *ended):
            self._add_row(len(self.curve.rows))
        if self.curve.outcome:
            self.network.halt()

    def _add_row(self, complete: int) -> None:
        """Add the row after this number of completed rounds."""
        losses = np.full(self._peers, math.nan)
        honest = losses[: self._evaluator.honest]  # a view, which the loop below fills
        outcomes = ["full"] * self._peers
        # The row before the first round has the initial models, and counts all peers as working.
        for place in range(self._peers) if complete else ():
            self._models[place] = self._adopted(place, complete)
            outcomes[place] = "skip"
            if (complete - 1, place) in self._records:
                record, self._sent_then[place], at = self._records.pop((complete - 1, place))
                losses[place] = math.nan if record.loss is None else record.loss
                outcomes[place] = record.outcome or "full"
                self._seconds = max(self._seconds, at)
        row: dict[str, float] = {
            "seed": self.curve.seed,
            "round": complete,
            "train_loss": float(np.nanmean(honest)) if not np.isnan(honest).all() else math.nan,
            "working": sum(outcome != "skip" for outcome in outcomes),
            "modelled_bytes": float(self._sent_then.mean()),
            "modelled_seconds": self._seconds,
        }
        if complete in self._evaluated:
            row |= self._evaluator.measure(self._models, losses, self.curve, complete)
        else:
            row["consensus"] = consensus_distance(self._models[: self._evaluator.honest])
        models = self._models[: self._evaluator.honest]
        self._observer.add_to(row, lambda: torch.from_numpy(models.copy()), torch.from_numpy(honest))
        self.curve.add(row)

    def _adopted(self, place: int, complete: int) -> Vector:
        """Return the last model that a peer adopted within this number of rounds."""
        model: Vector = self._models[place]
        adopted = self.network.peers[place].adopted
        while self._adoptions_read[place] < len(adopted):
            round, vector = adopted[self._adoptions_read[place]]
            if round >= complete:
                break
            model = vector
            self._adoptions_read[place] += 1
        return model


# Runs one seed of a scenario with the protocol and the trainer of real peers, over a simulated network.
#
# A peer runs the same code as in `p2pfl peer`. Only the layers below are replaced, by `p2pfl.simulation.simnet`. So the
# results are those of real peers, but the engine is slow and takes some tens of peers. Bytes of headers and payloads
# are counted, not estimated. Seconds are virtual.

PATIENCE = 1e9
"""Virtual seconds. A run that never ends is stopped by the network after a number of inputs instead."""


def run_peers(
    scenario: Scenario, setup: Setup, seed: int, evaluated: set[int], watch: Callable[[int], None] | None,
    observer: Observer,
) -> Curve:  # fmt: skip
    """Run one seed.

    Args:
        scenario: what to run.
        setup: the scenario's setup.
        seed: the seed.
        evaluated: after how many rounds models are evaluated.
        watch: is called with the number of rounds that all peers have completed.
        observer: adds the user's numbers to the curve.

    Raises:
        InvalidConfig: real peers cannot run the scenario.
        RoundFailed: an honest peer failed, or the network did not come to an end.
    """
    verify_peers(scenario)
    start = initial(setup.task, seed)
    start.flags.writeable = False
    charter = charter_of(scenario, len(start), setup.steps, seed)
    churn = Churn(scenario, seed, charter.deadlines.round)
    recorder = Recorder(scenario, setup, seed, start, charter.rounds, evaluated, churn.left, watch, observer)
    if recorder.curve.outcome:
        return recorder.curve
    peers = _make_peers(scenario, setup, seed, charter, start)
    terms = scenario.cost
    network = Network(
        [peer.spec(scenario) for peer in peers],
        churn.schedule,
        seed=seed,
        charter=charter.hash(),
        conditions=Conditions(latency=max(terms.latency, 1e-6), bandwidth=terms.bandwidth, start=1e-3),
        checks=[recorder, CheckpointWatch(peers)],
        director=churn,
    )
    recorder.network = network
    try:
        network.run(PATIENCE)
    except InvariantViolated as violated:
        raise RoundFailed(f"seed {seed}: {violated.reason}") from violated
    if recorder.failure:
        raise RoundFailed(f"seed {seed}: {recorder.failure}")
    return recorder.complete_curve()


def _make_peers(scenario: Scenario, setup: Setup, seed: int, charter: Charter, start: Vector) -> list[SimulatedPeer]:
    shares = setup.data_of_peers(seed)
    task = setup.task if setup.own else with_learning_rate(setup.task, setup.lr)
    roster = charter.roster()
    places = setup.places(seed)
    peers = []
    # The network has the peers in the order of their numbers. If some attack, their places in the roster are random.
    for number, place in enumerate(places):
        data = shares[number]
        trainer_seed = derived(seed, "trainer", number)
        make = partial(_trainer, charter, task, data, trainer_seed)
        peers.append(
            SimulatedPeer(
                charter, roster[place], number, seed, start, make, len(data.train), largest_step(task, charter),
                may_return=scenario.faults.leave > 0, liar=_liar(scenario, setup, seed, number),
                step=honest_step(task, charter),
            )
        )  # fmt: skip
    return peers


def _trainer(charter: Charter, task: Task, data: Data, seed: int) -> Trainer | MaskedTrainer:
    """Return a new trainer with a task of its own, because a task may keep something from step to step."""
    return for_sums(make_trainer(copy_of(task), data, charter.training, charter.averaging, seed), charter)


def _liar(scenario: Scenario, setup: Setup, seed: int, peer: int) -> LoneLiar | None:
    """Return what makes a peer's lies; None if it sends what it has trained."""
    if setup.attack is None or not setup.attack.lies or peer < scenario.peers - setup.attackers:
        return None

    def draw(round: int, vector: int) -> np.random.Generator:
        return np.random.Generator(np.random.PCG64(derived(seed, "lies", round, vector, peer)))

    averaging = scenario.averaging
    # Masked sums cannot carry values beyond the clip, and the attacker's own machine would refuse them.
    limit = averaging.clip * (1 - 2**-20) if averaging.masks == "on" else None
    return LoneLiar(setup.attack.lie, setup.strength, draw, limit)
