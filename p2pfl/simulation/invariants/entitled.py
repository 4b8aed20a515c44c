"""An invariant of the simulated network: no member gets a vector that the threat model does not give it.

The rules are those of "Who may ask for what" in docs/design/threats.md. They use the charter's draw of the groups, and
nothing that a machine says of itself.
"""

from collections import defaultdict

from p2pfl.core.machine import LinkDown, LinkUp, SendBulk, Started
from p2pfl.core.wire import Chunk, Part, Update
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.simulation.invariants.check import Check, InvariantViolated, Step


class OnlyEntitled(Check):
    """An honest peer sends each vector only to members that may have it.

    Args:
        plan: that of any member.
        is_masked: whether the charter has secure aggregation.
    """

    def __init__(self, plan: GroupPlan, *, is_masked: bool) -> None:
        self._plan = plan
        self._is_masked = is_masked
        self._places = {peer: place for place, peer in enumerate(plan.roster)}
        self._linked: defaultdict[int, set[int]] = defaultdict(set)

    def step(self, step: Step) -> None:
        """See `Check`."""
        sender = step.peer.place
        match step.input:
            case Started():
                self._linked[sender].clear()
            case LinkUp(peer):
                self._linked[sender].add(self._places[peer])
            case LinkDown(peer):
                self._linked[sender].discard(self._places[peer])
        for effect in step.effects:
            if not isinstance(effect, SendBulk) or not isinstance(message := effect.message, Chunk | Update):
                continue
            entitled = (
                self._to_chunk(sender, message) if isinstance(message, Chunk) else self._to_model(sender, message)
            )
            if outsiders := {self._places[peer] for peer in effect.peers} - entitled:
                what = message.part.name.lower() if isinstance(message, Chunk) else "model"
                raise InvariantViolated(
                    f"{step.peer.name} sends a vector ({what}) of round {message.round} to "
                    f"{self._plan.names[min(outsiders)]}, which may not have it"
                )

    def _to_chunk(self, sender: int, chunk: Chunk) -> set[int]:
        plan = self._plan
        if not plan.has_stars(chunk.round) and chunk.part in (Part.AVERAGE, Part.ANNOUNCED):
            return set(self._places.values())
        return {who for group in plan.groups(chunk.round) if sender in group for who in group}

    def _to_model(self, sender: int, update: Update) -> set[int]:
        """Return the sender's neighbors, and those beyond members that it cannot reach, who stand in for these."""
        plan = self._plan
        if plan.is_group(plan.rounds) or (self._is_masked and update.round < plan.rounds):
            return set()
        entitled = {sender}
        unreached = [sender]
        while unreached:
            further = set(plan.neighbors_of(unreached.pop())) - entitled
            entitled |= further
            unreached += further - self._linked[sender]
        return entitled
