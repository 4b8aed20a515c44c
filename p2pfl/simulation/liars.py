"""Lying peers for simulations, which check that honest peers withstand them.

A peer's protocol is a *machine* without I/O: it gets inputs, and returns *effects*, such as messages to send. A liar
wraps an honest machine. Each `Way` to lie has a description, and any of three hooks:

    tell        rewrites the effects that the machine returns; the second argument of most entries below
    session     a subclass of `AggregationRound`, the secure sum of one round, that deviates in one of its steps
    learn       rewrites the result of local training before the machine gets it

`LIES` names all lies, and `p2pfl.simulation.lies` has their hooks. The descriptions use the words of the secure sum,
which `p2pfl.gossip.round.session` explains.
"""

import random
from collections.abc import Callable
from dataclasses import replace

from p2pfl.core.ids import PeerId, Seconds
from p2pfl.core.machine import Effect, Input, Machine, SendBulk, Trained, Vector
from p2pfl.gossip.group.machine import GroupMachine
from p2pfl.gossip.group.star_machine import StarMachine
from p2pfl.gossip.last_average import LastAverage
from p2pfl.gossip.round.chunks import digest
from p2pfl.gossip.round.session import AggregationRound
from p2pfl.simulation.faults import Lie
from p2pfl.simulation.lies import agreeing, enrolling, messages, summing, updating
from p2pfl.simulation.lies.liar import Liar, Sign, Way

__all__ = ["LIES", "LyingMachine", "Sign"]


class LyingMachine(Liar):
    """Runs an honest machine, and falsifies what it does from a given time on.

    Args:
        machine: the honest machine.
        lie: which lie to tell, and from when.
        place: the peer's place in the roster.
        against: the peers to lie to; empty for all peers.
        sign: makes the peer's signatures; None if its protocol has none.
        clock: returns the time, in seconds since the run began.
        draw: the source of randomness.

    Attributes:
        truth: the honest effects of the latest input. Checks compare the results of other peers with them.
    """

    def __init__(
        self,
        machine: Machine,
        lie: Lie,
        place: int,
        against: frozenset[PeerId],
        sign: Sign | None,
        clock: Callable[[], float],
        draw: random.Random,
    ) -> None:
        super().__init__(place, against, sign, draw, lie.stage)
        self._machine = machine
        self._lie = lie
        self._clock = clock
        self._way = LIES[lie.how]
        self.truth: list[Effect] = []

    @property
    def last_average(self) -> LastAverage | None:
        """The honest machine's final average, which a real peer stores at its end."""
        last: LastAverage | None = getattr(self._machine, "last_average", None)
        return last

    def handle(self, input: Input, now: Seconds) -> list[Effect]:
        """Pass an input to the honest machine, and return its effects, falsified once the lie has begun."""
        is_lying = self._clock() >= self._lie.at
        if is_lying:
            self._install_session()
        if is_lying and self._way.learn is not None and isinstance(input, Trained):
            input = replace(input, vector=self._way.learn(self, input.vector))
        effects = self._machine.handle(input, now)
        # A peer with several lies has one `LyingMachine` around the other. The truth is that of the innermost.
        inner = self._machine.truth if isinstance(self._machine, LyingMachine) else effects
        self.truth = [self._put_right(effect) for effect in inner] if self.true_payloads else inner
        return self._way.tell(self, effects) if is_lying else effects

    def _install_session(self) -> None:
        """Have the machine use the lie's subclass of `AggregationRound` for its next sums, if the lie has one."""
        has_own_session = self._way.session is not AggregationRound
        if has_own_session and self._group_machine is not None:
            self._group_machine.session_type = self._way.session

    def _put_right(self, effect: Effect) -> Effect:
        """Return an effect as an honest peer would have produced it.

        Some lies falsify a payload inside the machine. They keep the original in `true_payloads`, under the digest of
        the false one.
        """
        if not isinstance(effect, SendBulk):
            return effect
        return replace(effect, payload=self.true_payloads.get(digest(effect.payload), effect.payload))

    @property
    def _group_machine(self) -> GroupMachine | None:
        """The machine inside all wrappers that runs the secure sums; None if the peer's protocol has none."""
        machine = self._machine
        if isinstance(machine, LyingMachine):
            return machine._group_machine
        if isinstance(machine, StarMachine):  # It leaves its rounds to a `GroupMachine`.
            machine = machine._rounds
        return machine if isinstance(machine, GroupMachine) else None

    @property
    def session(self) -> AggregationRound | None:
        """The secure sum that the peer takes part in now, if any."""
        return None if self._group_machine is None else self._group_machine.session

    @property
    def contribution(self) -> Vector | None:
        """The peer's contribution to the average; see `p2pfl.simulation.invariants.PeerView`."""
        vector: Vector | None = getattr(self._machine, "contribution", None)
        return vector

    @property
    def changed_from(self) -> Vector | None:
        """The base of the change that the peer contributes; see `p2pfl.simulation.invariants.PeerView`."""
        base: Vector | None = getattr(self._machine, "changed_from", None)
        return base


LIES: dict[str, Way] = {
    # Any message
    "replay": Way("sends old messages again", messages.replay),
    "stale": Way("sends messages of earlier rounds again", messages.send_stale),
    "future": Way("claims to be 1000 rounds ahead", messages.run_ahead),
    "flip": Way("flips a bit in each payload and signature", messages.flip_bits),
    "nan": Way("sends payloads of NaN", messages.send_nan),
    "split": Way("sends some members only pings", messages.split_view),
    "mute": Way("falls silent", messages.fall_silent),
    "forge": Way("also sends an advert in another member's name", messages.forge),
    # The charter
    "salts": Way("tries random values until the groups suit it, and asks all to sign again"),  # See `lies.salts`.
    # Who takes part, and the keys for the masks
    "keys": Way("adverts zeros in place of public keys", enrolling.advertise_no_keys),
    "adverts": Way("signs another advert for each member", enrolling.advertise_differently),
    "twice": Way("sends some members a second advert", enrolling.advertise_twice),
    "flood": Way("sends some members deals of invented sessions", enrolling.flood),
    "few": Way("proposes a session of as few as may sum, before all have adverted", session=enrolling.OfFew),
    "omit": Way("adverts last, and proposes a session without a quarter of the members", session=enrolling.Omitting),
    "rush": Way("proposes a session out of turn to one member, in every attempt", session=enrolling.OutOfTurn),
    "shares": Way(
        "deals shares that lie on no polynomial, and reveals nothing itself",
        enrolling.reveal_nothing,
        session=enrolling.WithoutPolynomial,
    ),
    "share": Way("deals one member wrong shares", session=enrolling.WithOneWrongShare),
    "slander": Way("complains about the right shares of an honest member", session=enrolling.WithSlander),
    "idle": Way("adverts and deals, and never gets ready", session=enrolling.NeverReady),
    "odd": Way("says to be ready with other deals than the rest", session=enrolling.ReadyWithOthers),
    # Who is in the sum
    "fewer": Way("acknowledges fewer uploads than it holds", agreeing.name_fewer),
    "more": Way("acknowledges uploads of all members", agreeing.name_more),
    "select": Way("proposes as few survivors as may sum, before others propose more", session=agreeing.Selecting),
    "dodge": Way(
        "signs a wrong masked sum, and keeps its deputy, who could find out, out of the sum",
        summing.falsify_and_cover,
        session=agreeing.WithoutDeputy,
    ),
    "fork": Way(
        "proposes all members toward some of them, and fewer toward the rest",
        agreeing.propose_two,
        session=agreeing.WithoutDeputy,
    ),
    "shun": Way("withholds its upload from its deputy, and denies that it has the deputy's", session=agreeing.Shunning),
    "equivocate": Way("votes for other survivors toward some members", agreeing.equivocate),
    "two sets": Way("acknowledges, proposes and votes differently toward some members", agreeing.two_sets),
    # Uploads, sums and their check
    "header": Way("sends a wrong word in the masked header of each chunk", summing.break_header),
    "overflow": Way("uploads words that lead the sum beyond its range", summing.overflow),
    "starve": Way("keeps one chunk of its update from everybody", summing.starve),
    "double": Way("signs other commitments to its uploads for each member", summing.commit_twice),
    "abandon": Way("does not send its result, and keeps its own part from the deputy", summing.abandon),
    "withhold": Way("does not send its result", summing.withhold),
    "falsify": Way("signs a wrong masked sum", summing.falsify),
    "cover": Way("signs a wrong masked sum, and hides the error in its own product", summing.falsify_and_cover),
    "ghost": Way("signs a wrong masked sum, and sends it to nobody", summing.sign_only),
    "misname": Way("signs a wrong masked sum as that of other uploads", summing.falsify_and_misname),
    "hush": Way("signs a wrong masked sum, and does not take part in its check", summing.falsify_and_hush),
    "hoard": Way("signs a wrong masked sum, and keeps its own part from the deputy", summing.falsify_and_hoard),
    "rival": Way("signs another sum of the chunk whose deputy it is", summing.contradict),
    "wreck": Way("signs a sum of random words", summing.wreck),
    "overwrite": Way("writes 1e6 into its part of the last average", summing.overwrite),
    "products": Way("signs other products for one member than for the rest", summing.tell_other_checksums),
    "accuse": Way("tells false products of an honest aggregator, so that its sum seems wrong", summing.accuse),
    "deny": Way("claims to lack the upload of the aggregator whose deputy it is", summing.deny),
    "obstruct": Way("tells false products, and does not help to compare the sums with the uploads", summing.obstruct),
    "frame": Way("signs that the right sum of an honest aggregator is false", summing.frame),
    # What was learned
    "poison": Way("trains to NaN", learn=updating.learn_nan),
    "clip": Way(
        "contributes the largest values that a sum represents",
        session=updating.WithoutSuspensions,
        learn=updating.learn_the_largest,
    ),
    "far": Way(
        "contributes the same, and does not say how long its update is",
        session=updating.Overlong,
        learn=updating.learn_the_largest,
    ),
    "short": Way(
        "contributes the same, and says that its update is short",
        session=updating.SaidToBeShort,
        learn=updating.learn_the_largest,
    ),
}
"""What a lying peer can do, by the names that saved cases, `p2pfl replay --lie` and `p2pfl demo --liar` use."""
