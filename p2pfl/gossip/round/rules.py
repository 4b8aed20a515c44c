"""The rules of one round: who may sum with whom, and what must be proven before the round goes on.

In a round, some members of a group *enroll* in a *session*, which sums their vectors. Members are named by their
*place*, their index in the charter's roster. The terms of a session are:

    survivors     the members whose vectors end up in the sum
    aggregator    the member that sums one chunk of all vectors. If it fails, the next one does, its *deputy*
    star          a group in which one member, the *center*, is the only aggregator. The others are its *leaves*
    base          the last average that a member has adopted. A session sums whole models, or changes from one base
    deal          the secret shares that a member hands out, with which the others can remove its masks if it drops out

A session passes two gates. Each is a class whose constructor checks the proof, so later code cannot skip the check:

    Began         all members of the session are ready, so they may send their vectors
    Certificate   enough members voted for the same survivors, so the masks may come off the survivors' sum

Everything here is pure. In formulas, n counts the members, T the votes needed, and c the colluders.
"""

import hashlib
from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from functools import cache, cached_property

from p2pfl.core.canonical import Value, canonical
from p2pfl.core.errors import LocalError, Malformed
from p2pfl.core.guards import Guards, guards_of
from p2pfl.core.ids import PeerId, Round
from p2pfl.core.machine import Vector
from p2pfl.core.statements import (
    ALL_KINDS,
    FIRST_KINDS,
    KINDS,
    Complaint,
    Content,
    Enrollment,
    FalseSum,
    Ready,
    SecondVote,
    Vote,
)
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE
from p2pfl.gossip.round.chunks import Format, pair
from p2pfl.gossip.round.secure_sum import MaskTerms

MIN_MASKED = 3
"""The fewest members of a masked sum: from the sum of two, each learns the other's update."""


def threshold(members: int) -> int:
    """Return T = ceil(3n / 4), how many of a session's n members must vote for the same survivors.

    Two sets of T members share at least 2T - n members. So with fewer colluders than that, no two different sets of
    survivors can both be certified.
    """
    return -(-3 * members // 4)


def max_colluders(members: int) -> int:
    """Return how many colluders a session of n members tolerates: min(2T - n - 1, n - 2), and never less than 0."""
    return max(0, min(2 * threshold(members) - members - 1, members - 2))


def min_masked(colluders: int) -> int:
    """Return max(3, c + 2), the fewest members of a masked sum: at least two of them are honest."""
    return max(colluders + 2, MIN_MASKED)


def tolerates(members: int, colluders: int) -> bool:
    """Return whether so many colluders can neither learn an update from a masked sum nor give it two results."""
    return members >= min_masked(colluders) and max_colluders(members) >= colluders


@cache
def _kinds(guards: Guards, *, are_measured: bool) -> tuple[type[Content], ...]:
    """Return the kinds of statements that members sign in a round.

    Their order matters: a `Have`, the message in which a peer lists the statements that it holds, has one bit mask for
    each kind, in this order. The three lists are in `core/statements.py`, and each begins with the one before it:

        FIRST_KINDS   what a sum needs in any case
        KINDS         also what members need to prove a lie, and to sum again without the liar
        ALL_KINDS     also what they need to prove the length of their updates, if these `are_measured`
    """
    kinds: tuple[type[Content], ...] = FIRST_KINDS
    if guards.proves_lies:
        kinds = ALL_KINDS if are_measured else KINDS
    # Where false sums are proven, `FalseSum` takes the place of `Complaint`, so that a `Have` keeps its format.
    # A complaint needs no bit mask, because it is sent only inside a proof.
    return tuple(FalseSum if kind is Complaint and guards.proves_false_sums else kind for kind in kinds)


@dataclass(frozen=True, slots=True)
class Terms:
    """What the charter fixes for one group in one round.

    Attributes:
        charter: the charter's hash.
        roster: the peer ids of all members of the consortium.
        me: this peer's place.
        round: the round's number.
        group: the places of all members of this peer's group in this round, ascending.
        colluders: how many members may work together without learning or forging anything.
        min_survivors: the fewest members that a sum may have.
        parameters: length of the vector.
        patience: seconds that a group waits for members that are slow to take part.
        center: in a star, the member that has a link to every other one and sums alone; None in a group, where each
            member sums a chunk.
        min_weight: the smallest weight that a member may have, in units of 1 / WEIGHT_ONE.
        protection: which protections against dishonest members are in force; see `AveragingTerms`.
        leader_seed: the common random value from which the order of leaders is drawn; see `leader_rank`. Empty in
            charters of the first release, which use the charter's hash, although the last to join can influence that.
        after_training: whether training is over, and the round only serves to give all members the same base. If their
            bases are equal already, they skip the sum. Always False under the protections of the first release.
        max_update: the largest L2 norm of a member's update, if the members prove that theirs is not longer; else 0.
        checks_all: whether unmasked sums and those of a star's center are checked, too. Masked sums in groups are
            checked without this.
        may_stop: whether training may end early, so that some members may have stopped; see `AnonymitySets`.
    """

    charter: bytes
    roster: tuple[PeerId, ...]
    me: int
    round: Round
    group: tuple[int, ...]
    colluders: int
    min_survivors: int
    parameters: int
    patience: float
    center: int | None = None
    min_weight: int = WEIGHT_ONE
    protection: int = 1
    leader_seed: bytes = b""
    after_training: bool = False
    max_update: float = 0.0
    checks_all: bool = False
    may_stop: bool = False

    @property
    def guards(self) -> Guards:
        """What `protection` turns on."""
        return guards_of(self.protection)

    @property
    def takes_median(self) -> bool:
        """Whether aggregators take the median of each value in place of the mean, so that a false vector has no effect.

        A median needs unmasked vectors. After training these are bases, which are no secret.
        """
        return self.after_training and self.checks_all

    @property
    def forwards(self) -> bool:
        """Whether a third member fetches a chunk that an aggregator has not received; see `stages/forward.py`."""
        return self.guards.forwards and self.center is None

    @property
    def kinds(self) -> tuple[type[Content], ...]:
        """The kinds of statements that members sign."""
        return _kinds(self.guards, are_measured=bool(self.max_update))

    def allows(self, members: Collection[int]) -> bool:
        """Return whether the charter allows a session of these members."""
        enough = len(members) >= self.min_survivors and max_colluders(len(members)) >= self.colluders
        return enough and (self.center is None or self.center in members)

    def may_begin(self, members: Collection[int]) -> bool:
        """Return whether this peer itself would begin a session with these members. In stars it asks for more.

        A leaf cannot see whom its center leaves out, so it demands T of the star's members. `allows` does not, because
        peers of older versions begin smaller sessions, whose averages must still be accepted.
        """
        return self.allows(members) and (self.center is None or len(members) >= threshold(len(self.group)))

    def aggregators(self, members: tuple[int, ...]) -> tuple[int, ...]:
        """Return who sums the chunks of a session of these members, in the chunks' order."""
        return members if self.center is None or not members else (self.center,)

    def leader_rank(self, about: bytes | int, place: int) -> bytes:
        """Return a key by which members are sorted into the order of leaders.

        A *leader* proposes who enrolls, or who survives. If the first one does not, the next one does. The key is
        SHA-256(seed, round, about, place), so all members know the order and nobody chooses it. In a star the center
        comes first, because it passes on what the others say.

        Args:
            about: what is to be led: the number of an attempt to enroll, or the id of a session.
            place: the member.
        """
        if place == self.center:
            return b""
        values: list[Value] = [self.leader_seed or self.charter, self.round, about, place]
        return hashlib.sha256(canonical(values)).digest()


def session_id(terms: Terms, enrollment: Enrollment) -> bytes:
    """Return the 32 bytes by which all later statements name the session of an enrollment."""
    values: list[Value] = [
        "p2pfl/session/1",
        terms.charter,
        terms.round,
        enrollment.attempt,
        terms.colluders,
        terms.min_survivors,
        terms.center,
        terms.parameters,
        list(enrollment.members),
        list(enrollment.adverts),
        enrollment.base,
    ]
    return hashlib.sha256(canonical(values)).digest()


@dataclass(frozen=True)
class Enrolled:
    """A session as its enrollment describes it: who takes part, and what they sum.

    Attributes:
        terms: of this peer's group.
        masks: how vectors are masked; None if they are summed in the clear.
        attempt: the number of the attempt to enroll.
        id: the session's 32 bytes.
        members: who takes part, ascending.
        base: the digest of the base, if members sum the changes from it; empty if they sum whole models.
    """

    terms: Terms
    masks: MaskTerms | None = field(repr=False)
    attempt: int
    id: bytes
    members: tuple[int, ...]
    base: bytes

    @classmethod
    def of(cls, terms: Terms, masks: MaskTerms | None, enrollment: Enrollment) -> "Enrolled":
        """Return the session of an enrollment."""
        identity = session_id(terms, enrollment)
        return cls(terms, masks, enrollment.attempt, identity, enrollment.members, enrollment.base)

    @cached_property
    def min_survivors(self) -> int:
        """The fewest survivors of a sum that this peer votes for, unmasks or adopts.

        In a session of its own, it demands T of the members, so that nobody can single out a few updates. In other
        sessions it accepts the charter's minimum, because peers of older versions may have certified that few.
        """
        is_member = self.terms.me in self.members
        return max(self.terms.min_survivors, threshold(len(self.members)) if is_member else 0)

    @cached_property
    def aggregators(self) -> tuple[int, ...]:
        """Who sums the chunks, in their order."""
        return self.terms.aggregators(self.members)

    @cached_property
    def format(self) -> Format:
        """How the chunks and their sums are encoded as bytes.

        Raises:
            Malformed: the members want to sum changes, and the charter allows whole models only.
        """
        terms = self.terms
        chunks = len(self.aggregators)
        if self.masks is None:
            if self.base:
                raise Malformed("a session that averages changes, but the charter averages whole models")
            return Format(terms.parameters, chunks, ring=None, min_weight=terms.min_weight)
        return Format(
            terms.parameters,
            chunks,
            ring=self.masks.of(self.base).ring(len(self.members)),
            min_weight=terms.min_weight,
            base=self.base,
            ranges=self.masks.ranges if self.base else 0,  # Only changes are scaled by ranges.
            # If false sums can be proven, values out of range are clipped, so that the check can find their sender.
            cuts_off=terms.guards.proves_false_sums and self.masks.audit,
        )

    def holders(self, chunk: int) -> tuple[int, int]:
        """Return a chunk's aggregator and its deputy, who may both sign its result."""
        return pair(self.aggregators, chunk)

    def other_holder(self, chunk: int, who: int) -> int | None:
        """Return the aggregator's deputy, or the deputy's aggregator; None if `who` is neither, or both."""
        aggregator, deputy = self.holders(chunk)
        if who not in (aggregator, deputy) or aggregator == deputy:
            return None
        return deputy if who == aggregator else aggregator

    @cached_property
    def own_chunks(self) -> tuple[int, ...]:
        """The chunk that this peer sums, and then the one that it is the deputy for; none if it sums nothing."""
        if self.terms.me not in self.aggregators:
            return ()
        chunk = self.aggregators.index(self.terms.me)
        if len(self.aggregators) == 1:  # A single aggregator is nobody's deputy.
            return (chunk,)
        previous_chunk = (chunk - 1) % len(self.aggregators)
        return chunk, previous_chunk


@dataclass(frozen=True, slots=True)
class AnonymitySets:
    """Which updates hide each other in a sum, under a charter that lets members stop training.

    A member reads in its base whether training is over. If so, it uploads the base itself, which others know and can
    subtract from the sum. So an update is surely hidden only by members with the same base, because they train, too.

    Attributes:
        sets: the session's members, grouped by their base. Groups of fewer than `least` are not listed: their members
            upload no update.
        least: a sum must have at least this many members of each set, or none of it.
    """

    sets: tuple[frozenset[int], ...] = ()
    least: int = 0

    def hidden(self, members: Collection[int]) -> tuple[int, ...]:
        """Return these members, ascending, without those whose update their sum would not hide."""
        hidden = set(members)
        for same_base in self.sets:
            if len(same_base.intersection(members)) < self.least:
                hidden -= same_base
        return tuple(sorted(hidden))


ANY_BASES = AnonymitySets()
"""For sessions in which all members train, so that any update hides any other."""


@dataclass(frozen=True)
class Began:
    """All members of a session are ready and hold the same deals. Without this value no vector leaves a peer.

    Attributes:
        enrolled: the session.
        ready: the `Ready` statement of each member, with its signature checked.

    Raises:
        LocalError: a member is not ready, or holds other deals.
    """

    enrolled: Enrolled
    ready: Mapping[int, Ready] = field(repr=False)

    def __post_init__(self) -> None:
        # Otherwise a member could give different deals to different members, and its masks could not be removed.
        if not _are_ready(self.enrolled, self.ready):
            raise LocalError("not all members are ready with the same deals, so the session must not begin")

    @classmethod
    def find(cls, enrolled: Enrolled, ready: Mapping[int, Ready]) -> "Began | None":
        """Return the proof that the session began, or None if members are missing."""
        return cls(enrolled, dict(ready)) if _are_ready(enrolled, ready) else None


def _are_ready(enrolled: Enrolled, ready: Mapping[int, Ready]) -> bool:
    if not all(who in ready for who in enrolled.members):
        return False
    sessions = {ready[who].session for who in enrolled.members}
    deals = {ready[who].deals for who in enrolled.members}
    return sessions == {enrolled.id} and len(deals) == 1


@dataclass(frozen=True)
class Certificate:
    """At least T of the members voted for the same survivors. Without this value no mask comes off a sum.

    Attributes:
        enrolled: the session.
        survivors: whose vectors are in the sum, ascending.
        votes: what members voted, with their signatures checked.

    Raises:
        LocalError: the votes are not enough, or the session or the survivors are against the terms.
    """

    enrolled: Enrolled
    survivors: tuple[int, ...]
    votes: Mapping[int, Vote] = field(repr=False, compare=False)

    def __post_init__(self) -> None:
        members = set(self.enrolled.members)
        terms = self.enrolled.terms
        certified = (self.enrolled.id, self.survivors)
        equal = [
            who for who, vote in self.votes.items() if who in members and (vote.session, vote.survivors) == certified
        ]
        # With fewer votes, two sets of survivors could both be certified, and their difference would show an update.
        if len(equal) < threshold(len(members)):
            raise LocalError(f"{len(equal)} equal votes of {len(members)} members do not certify a set of survivors")
        # The session must be large enough, and the list of survivors must not be padded with outsiders.
        if not terms.allows(members) or not members.issuperset(self.survivors):
            raise LocalError("a certificate for members that the charter does not allow to sum")
        # From a sum of few survivors, colluders could subtract their own updates and see the rest.
        if len(self.survivors) < self.enrolled.min_survivors:
            needed = self.enrolled.min_survivors
            raise LocalError(f"a certificate for {len(self.survivors)} survivors; {needed} are needed")

    @cached_property
    def witness(self) -> int | None:
        """The leaf that gets the center's own upload, so that the star's sum can be checked; None if no leaf does."""
        terms = self.enrolled.terms
        if not terms.checks_all or terms.center not in self.survivors:
            return None
        leaves = [who for who in self.survivors if who != terms.center]
        return leaves[terms.round % len(leaves)]

    @property
    def is_second(self) -> bool:
        """Whether members voted again, because some of the first survivors were convicted of a lie."""
        return any(isinstance(vote, SecondVote) for vote in self.votes.values())

    @classmethod
    def find(cls, enrolled: Enrolled, votes: Mapping[int, Vote]) -> "Certificate | None":
        """Return the certificate that these votes make, or None while too few are equal."""
        if len(votes) < threshold(len(enrolled.members)):
            return None
        counted = Counter(vote.survivors for who, vote in votes.items() if who in enrolled.members)
        for survivors, count in counted.items():
            if count >= threshold(len(enrolled.members)):
                try:
                    return cls(enrolled, survivors, dict(votes))
                except LocalError:
                    continue
        return None


@dataclass(frozen=True, slots=True)
class Contribution:
    """The vector that this peer contributes to the sum, and whether it has been sent.

    Attributes:
        vector: float32 [parameters]; None before local training is done.
        weight: in units of 1 / WEIGHT_ONE.
        is_change: whether the vector is the change from the session's base, and not a whole model.
        is_sent: whether all chunks have left this peer, so that the average may be written over the vector.
    """

    vector: Vector | None = field(repr=False)
    weight: int
    is_change: bool
    is_sent: bool
