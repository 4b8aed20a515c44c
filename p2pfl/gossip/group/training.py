"""Tracks a peer's local steps, which run outside the machine, between the effect `Train` and the input `Trained`.

If they outlast their round, `move` carries their result over to the newer base.

With `deadlines.training` a peer adverts once its update exists, so it never promises that of a script that has crashed.
Without it, the peer adverts shortly before the steps are expected to end.

A member can veto early stopping (`training.patience`) by a signal in its vector, which travels with the averages.
"""

import math

from p2pfl.core.errors import OutOfTurn
from p2pfl.core.ids import Round, Seconds
from p2pfl.core.machine import Effect, Train, Trained, Vector
from p2pfl.gossip.group.model_state import ModelState
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.membership import NO_ROUND

SLACK = 2.0
"""The others wait for a round's local steps up to this multiple of the time that the last ones took. A guess."""
VETO_ROUNDS = 2
"""For how many rounds after an early stop a member can veto it."""
AFTER_END = 5
"""How many rounds run after an early stop: the `VETO_ROUNDS`, and some more in which a veto reaches all members."""


class LocalTraining:
    """Asks for local steps, one round at a time, and predicts their end.

    Steps may outlast their round. Then they count in the round in which they are done.

    Attributes:
        began_from: the round of the average from which the last steps began.
        loss: the mean loss of the steps that ended in this round; None if there were none, or noise hides it.
        steps: how many local steps ended in this round.
        advert_at: when this peer advertises ahead of its update; None if it does not.
    """

    def __init__(self, plan: GroupPlan) -> None:
        self._plan = plan
        self._expected_seconds = plan.window
        """How long the steps take: the window, or without one as long as they took last time."""
        self._round_began = 0.0
        self._steps_began = 0.0
        self._base_of_steps: Vector | None = None
        """The base from which the steps under way began; None if there are none."""
        self.began_from = NO_ROUND
        self.loss: float | None = None
        self.steps = 0
        self._stopped_in: int | None = None
        """The round in which the trainer found that training has stopped early for all; None before."""
        self.advert_at: float | None = None

    @property
    def is_under_way(self) -> bool:
        """Whether local steps have begun and are not done."""
        return self._base_of_steps is not None

    def is_over(self, round: Round, released: Round) -> bool:
        """Return whether training has stopped early and no veto can come, so that the remaining rounds are skipped.

        Args:
            round: the round that this peer would enter next.
            released: the round of the last average that it has adopted.
        """
        if self._stopped_in is None or not self._do_all_adopt_one_average():
            return False
        would_have_seen_veto = released >= self._stopped_in + VETO_ROUNDS
        # The end is a fixed round, so that a member that has missed a later average still ends with the others.
        return round >= self._stopped_in + AFTER_END and would_have_seen_veto

    def _do_all_adopt_one_average(self) -> bool:
        """Return whether all members get the same average in each round, and so learn of a stop together."""
        plan = self._plan
        if plan.graph is not None:  # On a fixed graph, each peer averages only with its neighbors.
            return False
        is_one_group = len(plan.roster) < 2 * plan.group_size  # The members are too few for a second group.
        combines_groups_in_each_round = plan.combines and plan.stops_together
        return is_one_group or combines_groups_in_each_round

    def enter_round(self, now: Seconds) -> None:
        """Reset what is recorded about the current round. Steps that are under way go on."""
        self._round_began = now
        self.loss = None
        self.steps = 0
        self.advert_at = None

    def begin(self, round: Round, start: ModelState, now: Seconds, lead: float) -> list[Effect]:
        """Ask for the local steps of a round, unless those of an earlier round are still under way.

        Args:
            round: the round's number.
            start: the model that the steps begin from, with its base.
            now: the time.
            lead: how many seconds before the expected end this peer advertises.
        """
        if not self._plan.training_timeout(round):
            expected_end = now + min(self._plan.window, self._expected_seconds)
            self.advert_at = max(now, expected_end - lead)
        if self.is_under_way:
            return []
        self._base_of_steps = start.base
        self.began_from = start.released
        self._steps_began = now
        return [Train(round, start.model, self._plan.window, start.mixed)]

    def latest_end(self, now: Seconds) -> float | None:
        """Return by when the steps should be done at the latest; None before it is time to advertise."""
        if self.advert_at is None or now < self.advert_at:
            return None
        return self._round_began + min(self._plan.window, SLACK * self._expected_seconds)

    def end(self, trained: Trained, now: Seconds) -> Vector:
        """Take note that the steps are done; return the base that they began from."""
        if self._base_of_steps is None:
            raise OutOfTurn("local steps ended that nobody asked for")
        base = self._base_of_steps
        self._base_of_steps = None
        if self._plan.window == math.inf:
            self._expected_seconds = now - self._steps_began
        self.loss = trained.loss
        self.steps = trained.steps
        self._stopped_in = trained.ended_in
        return base

    def move(self, vector: Vector, old: Vector, new: Vector) -> Vector:
        """Return a trained vector with the difference of two bases added, so that its update counts from the new one.

        Args:
            vector: what the steps made of the old base, float32 [parameters].
            old: the base that they began from.
            new: the base that this peer has now.
        """
        if old is new:
            return vector
        shift = new - old
        model_size = self._plan.parameters - self._plan.tail_length
        shift[model_size:] = 0.0
        return vector + shift
