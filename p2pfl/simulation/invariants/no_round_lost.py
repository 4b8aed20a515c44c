"""An invariant of the simulated network: honest, connected members that pause briefly lose no round."""

from collections import Counter
from collections.abc import Mapping

from p2pfl.core.ids import Round
from p2pfl.core.machine import Emit
from p2pfl.core.trace import PeerFinished, RoundEnded
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.simulation.invariants.check import Check, InvariantViolated, Step


class NoRoundLost(Check):
    """Each group or star of each training round has a whole sum, and every member ends as done.

    It holds if the only faults are pauses shorter than `deadlines.round`. A sum may lack members that it can spare.

    Args:
        plan: any peer's plan.
    """

    def __init__(self, plan: GroupPlan) -> None:
        self._plan = plan
        self._outcomes: dict[tuple[int, int], str] = {}
        """By round and place."""
        self._finished: set[int] = set()

    def step(self, step: Step) -> None:
        """See `Check`."""
        for effect in step.effects:
            match effect:
                case Emit(event=RoundEnded() as ended):
                    self._outcomes[ended.round, step.peer.place] = ended.outcome
                case Emit(event=PeerFinished() as finished):
                    if finished.outcome != "done":
                        raise InvariantViolated(f"{step.peer.name} ends as {finished.outcome} after mere pauses")
                    self._finished.add(step.peer.place)
                    if len(self._finished) == len(self._plan.roster):
                        for round in range(self._plan.rounds):
                            verify_sums(self._plan, round, self._outcomes, "to a pause")


def verify_sums(plan: GroupPlan, round: int, outcomes: Mapping[tuple[int, int], str], cause: str) -> None:
    """Raise `InvariantViolated` unless each group or star has a whole sum. `outcomes` are by round and place."""
    for terms in plan.all_terms(Round(round)):
        counted = Counter(outcomes.get((round, place), "missed") for place in terms.group)
        if counted["full"] < plan.min_survivors <= len(terms.group):
            names = ", ".join(plan.names[place] for place in terms.group)
            raise InvariantViolated(f"{names} have lost round {round} {cause}: {', '.join(sorted(counted))}")
