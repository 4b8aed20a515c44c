"""What a peer knows of the members around it, and with whom it averages while neighbors are unreachable.

A gap's rim links up as a ring until the gap closes, so that the overlay stays connected. In the chain A - B - C, A and
C average with each other while B is dead.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

from p2pfl.core.ids import PeerId, Round, Seconds
from p2pfl.core.machine import Effect, Emit, Forsake, Seek, Vector
from p2pfl.core.trace import MemberChanged, Note
from p2pfl.gossip.membership import NO_ROUND, MemberView, Standing
from p2pfl.gossip.neighbor_waits import NeighborWaits
from p2pfl.gossip.overlay.mixing import bypasses, mixing_weight
from p2pfl.gossip.overlay.plan import Plan
from p2pfl.gossip.overlay.settle import Claim
from p2pfl.gossip.overlay.topology import around, gaps

MAX_LIARS = 1
"""How many neighbors may lie about their round. This peer believes a round only if more than these report it."""
PATIENCE = 3
"""An unreachable neighbor is bypassed after this many times `deadlines.silence`. A guess: restarts are shorter."""
MAX_SOUGHT = 32
"""The most extra links that a peer keeps up for bypasses. A guess: fewer members fail around one peer."""
_MAX_DOUBLINGS = 20
"""The limit of the exponential backoff in `Neighbor.note_late`."""


@dataclass(frozen=True, slots=True)
class NeighborUpdate:
    """What a neighbor sent for one round.

    Attributes:
        vector: its model, float32 [parameters].
        agreement: what it says about how far apart the members' models are.
        weight: its *member weight*, such as the size of its data, in units of 1 / WEIGHT_ONE.
        same_hops: its count of `p2pfl.gossip.overlay.pick`; None while it averages.
    """

    vector: Vector
    agreement: Claim
    weight: int
    same_hops: int | None = None


@dataclass
class Neighbor(MemberView):
    """What this peer knows of a member that is a neighbor, or that may stand in for one.

    From `MemberView` it has `claim`, the round that the member says it is in, and `in_step`, which is false while
    rounds do not wait for the member because it has missed a deadline.

    Attributes:
        lost_at: when the link was lost, or when this peer first wanted one.
        reported: the member's status, such as late or unreachable, as it was last written to the trace.
        misses: how many deadlines the member missed since its last update in time.
        late: how many late updates came since the last of these deadlines.
        offered_round: the latest round for which an update was offered.
        updates: the updates of the current and the next rounds.
    """

    lost_at: float = 0.0
    reported: Standing = Standing.UNREACHABLE
    misses: int = 0
    late: int = 0
    offered_round: int = NO_ROUND
    updates: dict[Round, NeighborUpdate] = field(default_factory=dict)

    @property
    def withholds(self) -> bool:
        """Whether the member keeps missing deadlines. A single update may have been lost."""
        return not self.in_step and self.misses > 1

    def left_before(self, round: Round) -> bool:
        """Return whether the member said goodbye before `round`."""
        return self.left_after is not None and self.left_after < round

    def is_awaited(self, round: Round) -> bool:
        """Return whether `round` waits for the member's update."""
        return self.linked and self.in_step and self.may_send(round)

    def may_send(self, round: Round) -> bool:
        """Return whether the member's update of `round` may still come."""
        # A member that was seen in a later round will not send an update for this one.
        return not self.left_before(round) and round not in self.updates and self.offered_round <= round

    def note_late(self) -> None:
        """Count an update that came after its round. After enough of them, let rounds wait for the member again.

        Waiting gives a late member the time to catch up; otherwise two peers could stay some rounds apart forever. The
        threshold doubles with each missed deadline, so a member that is always late delays this peer ever more rarely.
        """
        self.late += 1
        threshold = 2 ** min(self.misses, _MAX_DOUBLINGS)
        if not self.in_step and self.late >= threshold:
            self.in_step = True
            self.late = 0

    def miss_deadline(self) -> None:
        """Stop waiting for the member until it is heard in time again."""
        self.in_step = False
        self.late = 0
        self.misses += 1


class Neighborhood:
    """All other members as one peer sees them; iterating gives those that it averages with.

    Attributes:
        members: all other members.
        weights: the mixing weight of each member that this peer averages with, if all member weights are equal. These
            members are its neighbors in the graph (`plan.weights`), and those to which it has bypasses.
    """

    def __init__(self, plan: Plan) -> None:
        self._plan = plan
        self.members = {peer: Neighbor() for peer in plan.roster if peer != plan.me}
        self.weights: Mapping[PeerId, float] = plan.weights
        self._dead: frozenset[PeerId] = frozenset()
        """The members that have been unreachable for so long that they are bypassed."""
        self._sought: frozenset[PeerId] = frozenset()
        """The members that are no neighbors in the graph, but that this peer dials because of a gap."""

    def __iter__(self) -> Iterator[tuple[PeerId, Neighbor]]:
        return ((peer, self.members[peer]) for peer in self.weights)

    def linked(self) -> tuple[PeerId, ...]:
        """Return the members that this peer averages with and has a link to."""
        return tuple(peer for peer, neighbor in self if neighbor.linked)

    def front(self) -> Round:
        """Return the round that the linked neighbors are in, by their own reports; `NO_ROUND` without links."""
        claims = [neighbor.claim for _, neighbor in self if neighbor.linked]
        if not claims:
            return NO_ROUND
        # The highest claims may be lies. If there are no others, the lowest one has to do.
        without_highest = sorted(claims, reverse=True)[MAX_LIARS:]
        credible = max(without_highest, default=min(claims))
        last_possible = self._plan.rounds + max(0, self._plan.settle_rounds - 1)  # with the rounds after training
        return Round(min(credible, last_possible))

    def awaited(self, round: Round, waits: NeighborWaits, now: Seconds) -> dict[PeerId, float]:
        """Return whose updates a round waits for under `deadlines.training`, and until when."""
        deadlines = {}
        for peer, neighbor in self:
            if neighbor.may_send(round) and not neighbor.withholds:
                deadlines[peer] = waits.update_due(peer, round)
        return {peer: at for peer, at in deadlines.items() if now < at}

    def note_withheld(self, round: Round, waits: NeighborWaits) -> None:
        """Count a miss for each awaited neighbor that says it has trained, and whose update has not come."""
        for peer, neighbor in self:
            was_awaited = neighbor.linked and neighbor.may_send(round) and not neighbor.withholds
            if was_awaited and waits.has_trained(peer, round):
                neighbor.miss_deadline()

    def drop_updates_before(self, round: Round) -> None:
        """Forget updates of earlier rounds."""
        for neighbor in self.members.values():
            neighbor.updates = {number: kept for number, kept in neighbor.updates.items() if number >= round}

    def report_standings(self, round: Round) -> list[Effect]:
        """Return a trace event for each member whose status, such as late, has changed since the last call."""
        effects: list[Effect] = []
        for peer, neighbor in self:
            standing = neighbor.standing(round)
            if standing is not neighbor.reported:
                neighbor.reported = standing
                effects.append(Emit(MemberChanged(self._name(peer), standing)))
        return effects

    def mixing_weight(self, peer: PeerId, ratio: float) -> float:
        """Return the mixing weight of a member whose member weight is `ratio` times this peer's."""
        if ratio == 1.0:
            return self.weights[peer]
        # This peer may be linked with the member by an edge of the graph, by bypasses, or by both.
        bypass_weight = self.weights[peer] - self._plan.weights.get(peer, 0.0)
        # With the factor min(1, ratio), both ends of a bypass preserve the weighted mean; see `mixing.bypasses`.
        return self._edge_weight(peer, ratio) + bypass_weight * min(1.0, ratio)

    def _edge_weight(self, peer: PeerId, ratio: float) -> float:
        """Return the Metropolis-Hastings weight of the graph's edge to a member; 0 if there is no such edge."""
        plan = self._plan
        if not plan.weights.get(peer):
            return 0.0
        return mixing_weight(plan.graph, plan.roster.index(plan.me), plan.roster.index(peer), ratio)

    def repair(self, now: Seconds) -> list[Effect] | None:
        """Bypass neighbors that stay unreachable, and end bypasses of those that are back.

        Returns:
            Effects that end the extra links no longer needed (`Forsake`) and dial the new ones (`Seek`). None if the
            same members are dead as before.
        """
        dead_if_lost_before = now - max(PATIENCE * self._plan.deadlines.silence, self._plan.deadlines.reconnect or 0.0)
        watched = self._sought.union(self._plan.weights)
        dead = frozenset(
            peer
            for peer in watched
            if not self.members[peer].linked and self.members[peer].lost_at < dead_if_lost_before
        )
        if dead == self._dead:
            return None
        self._dead = dead
        weights = self._weights_without(dead)
        sought = self._members_to_seek(dead)
        effects: list[Effect] = [Forsake(peer) for peer in sorted(self._sought - sought)]
        for peer in sorted(sought - self._sought):
            self.members[peer].lost_at = now
            effects.append(Seek(peer))
        if weights != self.weights:
            effects.append(Emit(Note(self._describe(weights))))
        self._sought = sought
        self.weights = weights
        return effects

    def _weights_without(self, dead: frozenset[PeerId]) -> dict[PeerId, float]:
        """Return the charter's mixing weights, with those of the bypasses around these members added."""
        roster = self._plan.roster
        dead_nodes = frozenset(map(roster.index, dead))
        weights = dict(self._plan.weights)
        for node, added in sorted(bypasses(self._plan.graph, roster.index(self._plan.me), dead_nodes).items()):
            # Where members reach only their neighbors, all others seem dead. More weight at one end of an edge would
            # then move the mean. Without `deadlines.training`, the other end may run a release that adds it.
            if roster[node] not in weights or not self._plan.deadlines.training:
                weights[roster[node]] = weights.get(roster[node], 0.0) + added
        return weights

    def _members_to_seek(self, dead: frozenset[PeerId]) -> frozenset[PeerId]:
        """Return whom to dial in addition to the neighbors: the members around and in each gap next to this peer."""
        roster = self._plan.roster
        me = roster.index(self._plan.me)
        nodes: list[int] = []
        for gap, rim in gaps(self._plan.graph, me, frozenset(map(roster.index, dead))):
            nodes += around(rim, me)  # the others of the rim, the closest first
            nodes += gap  # Keep dialing the dead too: if one of them is back, the rim changes.
        extra_members = [roster[node] for node in nodes if roster[node] not in self._plan.weights]
        return frozenset(extra_members[:MAX_SOUGHT])

    def _describe(self, weights: Mapping[PeerId, float]) -> str:
        gone = ", ".join(self._name(peer) for peer in sorted(self._dead))
        added = [peer for peer in weights if weights[peer] != self._plan.weights.get(peer)]
        if not added:
            return "back to the overlay of the charter"
        return f"{gone} unreachable for long: averaging with {', '.join(map(self._name, added))} in place of it"

    def _name(self, peer: PeerId) -> str:
        return self._plan.names.get(peer, peer)
