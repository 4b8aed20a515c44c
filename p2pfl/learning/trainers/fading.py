"""Lets the corrections of gradient tracking fade at all members, once one of them suspects a false update.

In such algorithms, members average a *tracker* beside the model: a mean gradient, from which each corrects its own
gradients. A false update would stay in these corrections for ever. So `algorithm_trainer.py` defends them:

* If an average moves the model further than honest members can (`p2pfl.gossip.norm_bound`), the peer sets its tracker
  to zero before it passes the average to its trainer.
* A trainer that finds such a cleared tracker lets its corrections *fade*, that is shrink in every later round. It also
  sets the *alarm*, the last value of its vectors, from then on.
* A trainer that finds an alarm in an average does the same. So soon the corrections of all members fade.
"""

from dataclasses import dataclass

from p2pfl.learning.vector import Vector

FADING = 0.25
"""The share by which corrections fade in each round. Resetting them once would not do: they must sum to zero over all
members, so all would have to reset them in the same round."""
ALARM = 2.0**-10
"""The last value of a member's vector once its corrections fade: small beside a step, large beside a sum's rounding."""
_FAINTEST_ALARM = ALARM / 1024
"""What is left of one member's alarm in an average of a thousand members."""
FADES = (
    "an average was beyond a member's norm bound, so from now on the algorithm's corrections fade; a false update "
    "would stay in them for ever"
)
"""The note for the user when the corrections begin to fade."""


@dataclass
class Fading:
    """Whether one member's corrections fade.

    Attributes:
        has_alarm: whether vectors end in the alarm.
        is_on: whether corrections fade in each round. It is never turned off again.
    """

    has_alarm: bool
    is_on: bool = False

    @property
    def width(self) -> int:
        """The number of values that the alarm takes in a vector."""
        return int(self.has_alarm)

    def is_alarm_in(self, vector: Vector) -> bool:
        """Return whether some member has set the alarm in an average."""
        return self.has_alarm and bool(abs(vector[-1]) > _FAINTEST_ALARM)

    def write_alarm(self, vector: Vector) -> None:
        """Set the alarm in this member's vector, in place, if its corrections fade."""
        if self.has_alarm and self.is_on:
            vector[-1] = ALARM

    def without_alarm(self, vector: Vector) -> Vector:
        """Return a view of a vector's model and tracker."""
        return vector[:-1] if self.has_alarm else vector
