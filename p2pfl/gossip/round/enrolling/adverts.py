"""Makes this peer's advert, and exposes members whose adverts are wrong.

A member says that it takes part in a round by signing an *advert*. It has the time for which the member still trains,
its public keys for masking, and the hash of its *base*, the last average that it adopted. A leader then proposes who
sums together, in an *enrollment* that names each member's advert by its digest. If that fails, all advert again in the
next *attempt*. `stages/enroll.py` makes these steps, and calls this file.

A *suspect* is a member that has broken the protocol in this round. Deadlines are counted in the *stage*, the measured
time for one step of the protocol, and in the *patience*, the seconds that members have agreed to wait for each other.
"""

from p2pfl.core.machine import Compute, Effect
from p2pfl.core.statements import Advert, Enrollment, Statement
from p2pfl.gossip.round.chunks import digest
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.deadlines import LONGEST_LAG, LONGEST_SUM, Wait
from p2pfl.gossip.round.masking.deals import WrongKeys, verify_keys
from p2pfl.gossip.round.steps import Step

_RETRY_STAGES = 4
"""For how many stages a peer waits for the others' adverts in a later attempt."""
_ATTEMPT_STAGES = 5
"""For how many stages the others may stay in an attempt that this peer has left."""


class Adverts:
    """The adverts of one round, at one peer.

    Attributes:
        is_hashing: whether this peer has begun to hash its base.
    """

    def __init__(self, context: Context) -> None:
        self.context = context
        self.is_hashing = False
        self._passed_on: set[tuple[int, int]] = set()
        """Attempt and signer of the adverts that this peer has passed on."""

    # This peer's advert

    def hash_base(self) -> list[Effect]:
        """Start to hash the base in the background, once. The hash becomes `context.base_digest`."""
        base = self.context.last_average
        if base is None or self.is_hashing:
            return []
        self.is_hashing = True
        return [Compute(self.context.key(Step.BASE), lambda: digest(base), base.nbytes)]

    def publish(self, attempt: int, training_ends: float, keys: bytes, base_digest: bytes) -> list[Effect]:
        """Sign and send this peer's advert, and begin to wait for the others. `keys` is empty without masks."""
        context = self.context
        agreed_patience = context.terms.patience
        training_left = min(max(0.0, training_ends - context.deadlines.now), agreed_patience)
        effects = context.publish(Advert(context.terms.round, attempt, float(training_left), keys, base_digest))
        measured_answer_time = context.deadlines.patience.seconds
        context.deadlines.set(Wait.REPEAT, measured_answer_time)  # Then it asks for missing adverts.
        context.deadlines.set(Wait.ALONE, self._seconds_until_alone(attempt))
        if attempt == 0:
            self._await_delayed_members()
        return effects

    def _seconds_until_alone(self, attempt: int) -> float:
        """Return how long this peer waits for enough adverts, before it concludes that too few members are there."""
        terms = self.context.terms
        deadlines = self.context.deadlines
        if attempt == 0:  # The others may still be in the previous round, which a member's death can prolong.
            return max(2 * terms.patience, terms.patience + LONGEST_SUM * deadlines.stage)
        seconds = _RETRY_STAGES * deadlines.stage
        if terms.guards.keeps_step:  # The highest level of protection also allows for members with longer stages.
            seconds += _ATTEMPT_STAGES * deadlines.longest_stage
        return seconds

    def _await_delayed_members(self) -> None:
        """After a failed round, wait for members that a liar may still keep busy in that round.

        `Wait.ALONE` says when to give up because too few have come. `Wait.HELD_BACK` says how long to wait for the
        rest even if enough have come.
        """
        context = self.context
        have_several_rounds_failed = context.suspended.for_standstill is not None
        has_last_round_failed = context.suspended.follows_failure
        if have_several_rounds_failed or has_last_round_failed:
            seconds = context.terms.patience + LONGEST_LAG * context.deadlines.longest_stage
            context.deadlines.set(Wait.HELD_BACK, seconds)

    # The others' adverts

    def verify_keys(self, statement: Statement) -> None:
        """Check the keys of another member's advert, while that member can still be left out.

        Raises:
            WrongKeys: the keys are not valid public keys. The signer then is a suspect.
        """
        signer = statement.signer
        content = statement.content
        masks = self.context.masks
        if isinstance(content, Advert) and masks is not None:
            try:
                verify_keys(masks.suite, content.keys, self.context.terms.roster[signer])
            except WrongKeys:
                if signer not in self.context.suspects:
                    self.context.grounds.append(statement)  # as evidence, which the other members will get
                self.context.suspects.add(signer)
                raise

    def newly_disputed(self, attempt: int) -> list[Statement]:
        """Return the adverts that contradict an enrollment: it has another digest for that member. Each comes once.

        A member that sends different adverts to different members would keep them from agreeing on any enrollment. If
        these are passed on, all see two of them, and go on without that member. This is no proof of a lie, because a
        member that restarts also signs a second advert.
        """
        adverts = self.context.statements.signed(Advert, attempt)
        disputed: set[int] = set()
        for enrollment in self.context.statements.of(Enrollment, attempt).values():
            for who, advert_digest in zip(enrollment.members, enrollment.adverts, strict=False):
                if who in adverts and adverts[who].digest() != advert_digest:
                    disputed.add(who)
        new = [who for who in sorted(disputed) if (attempt, who) not in self._passed_on]
        self._passed_on.update((attempt, who) for who in new)
        return [adverts[who] for who in new]
