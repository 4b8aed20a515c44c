"""Training with secure aggregation on an overlay: `GroupMachine` trains in stars, and then `PeerMachine` settles.

`GraphEnd` says whether settling follows always, only if the last sum fails (`last_sum.py`), or never.

Settling has no masks, so it starts from the bases. A peer that settles still answers neighbors that are in their
rounds. One that is still in its rounds records what settling neighbors send, and replays it later.
"""

from dataclasses import dataclass, field, replace

from p2pfl.core.ids import PeerId, Round, Seconds
from p2pfl.core.machine import (
    AcceptBulk,
    Block,
    BulkOffered,
    BulkReceived,
    CancelTimer,
    Compute,
    Computed,
    Effect,
    Emit,
    Input,
    LinkDown,
    LinkUp,
    Persist,
    Persisted,
    Received,
    RefuseBulk,
    SetTimer,
    Started,
    StopRequested,
    TimerFired,
    Vector,
    WorkFailed,
)
from p2pfl.core.upload_log import Checkpoint, Resume
from p2pfl.core.wire import Bye, Hello, Ping, Update
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE
from p2pfl.gossip.group.machine import GroupMachine
from p2pfl.gossip.group.plan import GraphEnd, GroupPlan
from p2pfl.gossip.last_average import LastAverage
from p2pfl.gossip.membership import NO_ROUND
from p2pfl.gossip.overlay.machine import PeerMachine
from p2pfl.gossip.overlay.plan import Plan
from p2pfl.gossip.round.keyring import Keyring
from p2pfl.gossip.round.secure_sum import MaskTerms
from p2pfl.gossip.round.session import AggregationRound

SETTLING = "settle/"
"""Timers, computations and writes have keys, which come back in the input that reports their end. The keys of the
settling machine get this prefix, so that such an input finds its machine."""
ALONE = "alone"
"""The key of the timer that starts settling if no neighbor has come back."""
EARLY_ROUNDS = 2
"""The number of settling rounds for which a neighbor's early vectors are kept. A neighbor that gets further ahead has
stopped waiting for this peer."""
_VALUE_BYTES = 4  # float32


@dataclass
class _Neighbors:
    """What a peer has heard from its neighbors, recorded for the settling machine, which does not exist yet.

    Attributes:
        linked: the neighbors with an open link.
        reported_rounds: the highest round that each has said it is in.
        last_rounds: the last round of each that has said goodbye.
        early_vectors: the vectors of neighbors that settle already, by sender and round.
    """

    linked: list[PeerId] = field(default_factory=list)
    reported_rounds: dict[PeerId, Round] = field(default_factory=dict)
    last_rounds: dict[PeerId, Round] = field(default_factory=dict)
    early_vectors: dict[tuple[PeerId, Round], tuple[Update, Block]] = field(default_factory=dict)

    def record(self, input: Input, own_charter: bytes) -> None:
        """Take note of an input, if it is about a neighbor's link or round."""
        match input:
            case LinkUp(peer) if peer not in self.linked:
                self.linked.append(peer)
                self.last_rounds.pop(peer, None)
            case LinkDown(peer) if peer in self.linked:
                self.linked.remove(peer)
            case Received(peer, Hello(charter, round) | Ping(charter, round)) if charter == own_charter:
                self.reported_rounds[peer] = max(self.reported_rounds.get(peer, round), round)
            case Received(peer, Bye(charter, round)) if charter == own_charter:
                self.last_rounds[peer] = round


class StarMachine:
    """The machine of one peer that averages in the stars of a fixed graph.

    Args:
        plan: for the rounds.
        settling: the plan for settling after them.
        keyring: signs and checks statements.
        initial: the common initial model, float32 [parameters].
        resume: what is known of this peer's earlier runs, if it had any.
        masks: how updates are masked.
        weight: this peer's weight in every average, in units of 1 / WEIGHT_ONE.
    """

    def __init__(
        self,
        plan: GroupPlan,
        settling: Plan,
        keyring: Keyring,
        initial: Vector,
        resume: Resume | None = None,
        masks: MaskTerms | None = None,
        weight: int = WEIGHT_ONE,
    ) -> None:
        self._settling_plan = settling
        self._may_settle = plan.end is not GraphEnd.ONE_GROUP
        self.weight = weight
        self._rounds = GroupMachine(plan, keyring, initial, resume, masks, weight)
        self._settling: PeerMachine | None = None
        """The settling machine; None while the rounds last."""
        self._checkpoint_in_settling = resume if resume is not None and resume.checkpoint.round > plan.rounds else None
        """The state of an earlier run that had begun to settle; else None. With it, this run skips the rounds."""
        self._neighbors = _Neighbors()

    # The state, for monitoring and tests

    @property
    def held(self) -> int:
        """How many statements, chunks and early vectors are in memory."""
        return self._rounds.held + len(self._neighbors.early_vectors)

    @property
    def round(self) -> Round:
        """The round this peer is in, while it is in stars."""
        return self._rounds.round

    @property
    def session(self) -> AggregationRound | None:
        """The sum that this peer is in, if any."""
        return self._rounds.session

    @property
    def last_average(self) -> LastAverage | None:
        """The last average of the settling, or else of a star; None before the first."""
        settled = None if self._settling is None else self._settling.last_average
        return settled or self._rounds.last_average

    @property
    def contribution(self) -> Vector | None:
        """What this peer averages in its star, float32 [parameters]; None before it has trained."""
        return self._rounds.contribution

    @property
    def base(self) -> Vector:
        """The last average that this peer has adopted, float32 [parameters]."""
        return self._rounds.base

    @property
    def changed_from(self) -> Vector | None:
        """The base that `contribution` is the change from; None if it is a whole model."""
        return self._rounds.changed_from

    # Inputs

    def handle(self, input: Input, now: Seconds) -> list[Effect]:
        """Take one input; see `p2pfl.core.machine.Machine`."""
        if not self._may_settle:
            return self._rounds.handle(input, now)
        self._rounds.transfers.record(input, now)
        self._neighbors.record(input, self._settling_plan.charter)
        if self._settling is not None:
            return self._while_settling(self._settling, input, now)
        # Only settling neighbors send an `Update`. Like any large message, it is offered first, and then received.
        if isinstance(input, BulkOffered) and isinstance(input.message, Update):
            return [self._answer_early_offer(input.peer, input.message)]
        if isinstance(input, BulkReceived) and isinstance(input.message, Update):
            self._neighbors.early_vectors[input.peer, input.message.round] = (input.message, input.payload)
            return []
        effects = self._rounds.handle(input, now)
        if isinstance(input, Started) and self._checkpoint_in_settling is not None:
            self._settling = self._settling_from(self._checkpoint_in_settling)
            return _with_prefix(self._settling.handle(input, now))
        base = self._rounds.released_base  # None until the last round is over
        return effects if base is None else effects + self._hand_over(base, now)

    def _answer_early_offer(self, peer: PeerId, update: Update) -> Effect:
        """Accept a vector that this peer will average once its own rounds are over, or refuse it."""
        plan = self._settling_plan
        first_settling_round = plan.rounds
        fits = update.charter == plan.charter and update.length == _VALUE_BYTES * plan.parameters
        is_soon = first_settling_round <= update.round < first_settling_round + EARLY_ROUNDS
        is_new = (peer, update.round) not in self._neighbors.early_vectors
        is_neighbor = peer in plan.weights
        if fits and is_soon and is_new and is_neighbor:
            return AcceptBulk()
        return RefuseBulk(f"round {update.round}: this peer is in round {self._rounds.round}")

    # Settling

    def _settling_from(self, resume: Resume) -> PeerMachine:
        """Return a settling machine that starts at this checkpoint."""
        plan = replace(self._settling_plan, norm_bound=self._rounds.norm_bound)
        return PeerMachine(plan, resume.checkpoint.base, resume, self.weight, self._rounds.waits)

    def _hand_over(self, base: Vector, now: Seconds) -> list[Effect]:
        """Begin to settle: pass the links and the received messages of the neighbors to the settling machine."""
        # The new machine starts as if it resumed a run whose training rounds are all done.
        trained = Checkpoint(Round(self._settling_plan.rounds), base, None, self._rounds.released, mixed=False)
        machine = self._settling_from(Resume(trained, above=NO_ROUND))
        self._settling = machine
        effects = _without_events(machine.handle(Started(), now))
        for peer in self._neighbors.linked:
            effects += self._replay_link(machine, peer, now)
        have_all_left = all(peer in self._neighbors.last_rounds for peer in self._settling_plan.weights)
        if self._neighbors.linked or have_all_left:
            effects += machine.begin(now)
        else:  # Links also fall for a moment, so wait for a neighbor to come back.
            effects.append(SetTimer(ALONE, Seconds(now + self._settling_plan.deadlines.round)))
        effects += self._replay_early_vectors(machine, now)
        return _with_prefix(effects)

    def _replay_link(self, machine: PeerMachine, peer: PeerId, now: Seconds) -> list[Effect]:
        """Tell the settling machine of a neighbor's link, its round, and its goodbye if it has said one."""
        charter = self._settling_plan.charter
        effects = _without_events(machine.handle(LinkUp(peer), now))
        reported_round = self._neighbors.reported_rounds.get(peer, Round(0))
        effects += machine.handle(Received(peer, Ping(charter, reported_round)), now)
        if peer in self._neighbors.last_rounds:
            effects += machine.handle(Received(peer, Bye(charter, self._neighbors.last_rounds[peer])), now)
        return effects

    def _replay_early_vectors(self, machine: PeerMachine, now: Seconds) -> list[Effect]:
        """Offer the settling machine the vectors that came early. Their senders have had their answer already."""
        effects: list[Effect] = []
        for peer, round in sorted(self._neighbors.early_vectors):
            update, payload = self._neighbors.early_vectors[peer, round]
            answers = machine.handle(BulkOffered(peer, update), now)
            effects += [each for each in answers if not isinstance(each, AcceptBulk | RefuseBulk)]
            if any(isinstance(each, AcceptBulk) for each in answers):
                effects += machine.handle(BulkReceived(peer, update, payload), now)
        self._neighbors.early_vectors = {}
        return effects

    def _while_settling(self, settle: PeerMachine, input: Input, now: Seconds) -> list[Effect]:
        """Pass an input to the machine that it concerns; news of links goes to both."""
        match input:
            case TimerFired(key) if key == SETTLING + ALONE:
                return _with_prefix(settle.begin(now))
            case LinkUp() | LinkDown():
                of_rounds = _without_events(self._rounds.handle(input, now))
                of_settling = settle.handle(input, now)
                # `_hand_over` may have found no link, so the first one lets settling begin; a further `begin` does
                # nothing. A run that has resumed in settling waits for its neighbors as any `PeerMachine` does.
                was_handed_over = self._checkpoint_in_settling is None
                if isinstance(input, LinkUp) and was_handed_over:
                    of_settling += settle.begin(now)
                return [*_with_prefix(of_settling), *of_rounds]
            case TimerFired(key) | Computed(key) | Persisted(key):
                if isinstance(key, str) and key.startswith(SETTLING):
                    return _with_prefix(settle.handle(replace(input, key=key.removeprefix(SETTLING)), now))
                return self._rounds.handle(input, now)
            case Received(_, Hello() | Ping() | Bye()) | BulkOffered(_, Update()) | BulkReceived(_, Update()):
                return _with_prefix(settle.handle(input, now))
            case StopRequested() | WorkFailed():
                return _with_prefix(settle.handle(input, now))
            case _:
                return self._rounds.handle(input, now)


def _with_prefix(effects: list[Effect]) -> list[Effect]:
    """Return effects of the settling machine with the prefix that tells its keys from the other machine's."""
    keyed = (SetTimer, CancelTimer, Compute, Persist)
    return [replace(each, key=f"{SETTLING}{each.key}") if isinstance(each, keyed) else each for each in effects]


def _without_events(effects: list[Effect]) -> list[Effect]:
    """Return the effects that write nothing to the trace, because the other machine writes the same there."""
    return [each for each in effects if not isinstance(each, Emit)]
