"""An invariant of the simulated network: under secure aggregation, no member sends its model without masks."""

import numpy as np

from p2pfl.core.machine import Emit, SendBulk
from p2pfl.core.wire import Chunk, Part, Update
from p2pfl.gossip.group.events import LAST_SUM_FAILED
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.simulation.invariants.check import Check, InvariantViolated, Step


class StaysMasked(Check):
    """Each upload of a training round is masked, and a job with a last sum does not settle.

    Args:
        plan: that of any member.
        may_fall_back: whether the terms let a peer settle, once it has reported that the last sum failed.
    """

    def __init__(self, plan: GroupPlan, *, may_fall_back: bool) -> None:
        self._plan = plan
        self._may_fall_back = may_fall_back
        self._fallen_back: set[int] = set()

    def step(self, step: Step) -> None:
        """See `Check`."""
        peer = step.peer
        for effect in step.effects:
            match effect:
                case Emit(event=event) if self._may_fall_back and event == LAST_SUM_FAILED:
                    self._fallen_back.add(peer.place)
                case SendBulk(message=Chunk(part=Part.UPLOAD, round=round), payload=payload):
                    if round < self._plan.closing_round and payload.dtype == np.float32:
                        raise InvariantViolated(f"{peer.name} uploads without masks in round {round}")
                case SendBulk(message=Update(round=round)):
                    if self._plan.has_last_sum and peer.place not in self._fallen_back:
                        raise InvariantViolated(f"{peer.name} sends its model without masks in round {round}")
