"""The phase and round of a peer on an overlay, and what it knows of the other members."""

from p2pfl.core.errors import (
    P2pflError,
    RemoteError,
)
from p2pfl.core.ids import PeerId, Round
from p2pfl.core.machine import (
    Disconnect,
    Effect,
    Emit,
    Finish,
)
from p2pfl.core.trace import (
    PeerFinished,
    Refused,
    State,
    StateChanged,
)
from p2pfl.gossip.overlay.neighborhood import Neighborhood
from p2pfl.gossip.overlay.plan import Plan

LOOKAHEAD = 2
"""Updates are kept up to this many rounds ahead of the peer's own round."""


class PeerState:
    """Where a peer is.

    Attributes:
        plan: its neighbors, their weights, the rounds and the deadlines.
        neighborhood: what it knows of the others. `neighborhood.members` has all of them. `neighborhood.weights` has
            only the current neighbors, with whom it averages; iterating over `neighborhood` yields these, too.
        phase: what it is doing, such as linking or training.
        round: the round that it is in.
        stop_asked: whether its operator has asked it to stop.
        will_return: whether it stops only for a restart.
        agreed: whether the rounds after training have proved that all members' models agree.
        disagreement: why they have ended without that proof; empty if they have not.
    """

    def __init__(self, plan: Plan, round: Round) -> None:
        self.plan = plan
        self.neighborhood = Neighborhood(plan)
        self.phase = State.STARTING
        self.round = round
        self.stop_asked = False
        self.will_return = False
        self.agreed = False
        self.disagreement = ""

    @property
    def is_settling(self) -> bool:
        """Whether its round is one after training, in which members only average."""
        return self.round >= self.plan.rounds

    @property
    def is_behind(self) -> bool:
        """Whether the neighbors are so many rounds ahead that their updates are refused."""
        return self.neighborhood.front() > self.round + LOOKAHEAD

    def name(self, peer: PeerId) -> str:
        """Return a member's name, or a stranger's id."""
        return self.plan.names.get(peer, peer)

    def report_standings(self) -> list[Effect]:
        """Write to the trace which neighbors have become present, late, unreachable or gone."""
        return self.neighborhood.report_standings(self.round)

    def drop(self, peer: PeerId, error: RemoteError) -> list[Effect]:
        """Close the link with a peer that sent what it must not send."""
        return [Emit(Refused(self.name(peer), error.reason)), Disconnect(peer, error)]

    def enter(self, phase: State) -> list[Effect]:
        """Go to a phase, and note the change in the trace."""
        if phase is self.phase:
            return []
        self.phase = phase
        return [Emit(StateChanged(phase, self.round))]

    def finish(self, error: P2pflError | None) -> list[Effect]:
        """End the run."""
        outcome = "stopped" if self.stop_asked else "done"
        if error is not None:
            outcome = "failed"
        reason = self.disagreement if error is None else str(error)
        return [
            *self.enter(State.FAILED if error is not None else State.DONE),
            Emit(PeerFinished(outcome, self.round, self.agreed, reason)),
            Finish(error),
        ]
