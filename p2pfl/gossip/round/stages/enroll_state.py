"""What a peer knows while it enrolls: who has adverted, who is still awaited, and who has no part in the session."""

import math
from collections import Counter
from collections.abc import Collection, Mapping

from p2pfl.core.statements import MAX_ATTEMPTS, Advert
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.rules import Began, Enrolled, threshold
from p2pfl.gossip.round.session_secrets import Secrets


class EnrollState:
    """The state of `p2pfl.gossip.round.stages.enroll.Enroll`, and what follows from it.

    Attributes:
        attempt: the number of this attempt to enroll, from 0.
        enrolled: the session that this peer joined or follows; None while there is none.
        is_member: whether this peer joined the session, and does not only follow it.
        began: the proof that the session began; None before, and for a session that this peer only follows.
        secrets: this peer's secrets in this attempt; None without masks.
        training_ends: when this peer expects to have trained; None while that is too far away to say so.
        failed_by: by member, how many attempts it has kept from beginning a session, as far as nothing excuses it.
    """

    def __init__(self, context: Context) -> None:
        self.context = context
        self.attempt = 0
        self.enrolled: Enrolled | None = None
        self.is_member = False
        self.began: Began | None = None
        self.secrets: Secrets | None = None
        self.training_ends: float | None = None
        self.failed_by = Counter[int]()
        self._late: frozenset[int] = frozenset()
        """Who came late into this round with its group: their adverts are waited for longer."""
        self._expected: frozenset[int] = frozenset()
        """The members of the group that are linked and keep step."""
        self._came_at: dict[tuple[int, int], float] = {}
        """By kind and signer, when this attempt's adverts and enrollments were here."""
        self._gathered_at: float | None = None
        self._gathered: frozenset[int] = frozenset()
        """Whose adverts were here when this peer stopped waiting for more, at `_gathered_at`."""
        self._leaders = 0
        """How many adverts were here when this peer last began to wait for an enrollment."""
        self._has_gathered_first = False
        """Whether this peer waited for the adverts of the first attempt, which is what gives members time to train."""
        self._outvoted: set[int] = set()
        """Who proposed to leave out members that others began with, and did not join their session."""
        self._silent: set[int] = set()
        """Who did not get ready in an earlier attempt. Such members are left out of the last one."""
        self.given_up: list[tuple[Enrolled, Secrets | None]] = []
        """The sessions of earlier attempts that this peer had joined. Others may begin them all the same."""
        self._are_deals_shown = self._is_enrollment_shown = False
        self._shown: set[tuple[int, int]] = set()
        """Attempt and signer of the adverts that this peer has passed on."""
        self._joined_at: float | None = None
        self._is_hashing = False
        self._overdue: dict[bytes, set[int]] = {}
        """By session, whose deals were missing two stages after this peer had joined."""
        context.deadlines.set(Wait.LATE, context.terms.patience)

    @property
    def _few(self) -> int:
        """How many members may all be liars; of more than these, one is honest."""
        return max(1, self.context.terms.colluders)

    @property
    def _is_strict(self) -> bool:
        """Whether members refuse an enrollment that leaves out anybody whom they would have proposed."""
        return self.context.terms.guards.enrolls_all and self.context.terms.center is None

    def took_part(self, who: int) -> bool:
        """Return whether a member adverted in an attempt that there was, or is in the session."""
        adverts = (self.context.statements.signed(Advert, attempt) for attempt in range(self.attempt + 1))
        return (self.enrolled is not None and who in self.enrolled.members) or any(who in each for each in adverts)

    # Who is awaited

    @property
    def _has_adverted(self) -> bool:
        return self.context.terms.me in self.context.statements.signed(Advert, self.attempt)

    @property
    def _unheard(self) -> set[int]:
        """The members of the group whose advert is not here, and would count."""
        adverts = self.context.statements.signed(Advert, self.attempt)
        return set(self.context.terms.group).difference(adverts, self.context.suspects)

    @property
    def is_short(self) -> bool:
        """Whether too few members adverted for a sum, though the group's patience is over."""
        if self.enrolled is not None:
            return False
        is_over = self._is_closed or self.context.deadlines.is_due(Wait.ALONE)
        return is_over and not self._are_enough and not self._awaits_more

    @property
    def _awaits_more(self) -> bool:
        """Whether the first attempt waits beyond the group's patience, for members that a liar may hold back."""
        here = self.context.statements.signed(Advert, 0).keys() - self.context.suspects
        return self._awaits_held_back or (self.attempt == 0 and self._leaves_many_behind(here))

    @property
    def _awaits_held_back(self) -> bool:
        """Whether a session without the member that stands aside needs members that are linked, but not here yet.

        A liar could hold one of them in the round before, and so be needed whenever it is its turn.
        """
        context, may_begin = self.context, self.context.terms.may_begin
        if context.suspended.aside is None or self.attempt > 0 or context.deadlines.is_due(Wait.HELD_BACK):
            return False
        here = set(context.statements.signed(Advert, 0))
        out = context.suspects | self._unfit(context.suspended.resting) | {context.suspended.aside}
        return not may_begin(here - out) and may_begin((here | context.linked) - out)

    def _leaves_many_behind(self, members: Collection[int]) -> bool:
        """Return whether these are fewer than T of the members that came to an attempt or round that has failed.

        Members give those up at different times. A liar could hold most of them there, and go on with the few whose
        updates it wants to learn.
        """
        context = self.context
        if not self._is_strict or context.masks is None:
            return False
        if self.attempt > 0:
            came = context.linked.intersection(context.statements.signed(Advert, 0))
            there = {who for who in came if context.is_here(who) or context.heard_at(who) == -math.inf}
        elif context.suspended.follows_failure and not context.deadlines.is_due(Wait.HELD_BACK):
            there = set(self._expected)
        else:
            return False
        aside = self._set_aside()
        taken = set(members) - aside
        behind = there.difference(taken, aside, context.suspects, self._outvoted, self._silent)
        return len(behind) > self._few and len(taken) < threshold(len(taken | behind))

    @property
    def _are_enough(self) -> bool:
        return self.context.terms.may_begin(self.context.statements.signed(Advert, self.attempt))

    @property
    def _is_closed(self) -> bool:
        """Whether no more adverts are waited for."""
        deadlines, late = self.context.deadlines, self._late.difference(self.context.statements.signed(Advert, 0))
        return deadlines.is_due(Wait.CLOSE) and (not late or deadlines.is_due(Wait.CLOSE_FOR_LATE))

    # Who has no part

    def _set_aside(self) -> frozenset[int]:
        """Return who has no part in the session, and does not lead."""
        context, unfit = self.context, self._unfit(self.context.suspended.resting)
        if context.suspended.aside is None:
            return unfit
        # Members that are about to advert count, or a liar could propose a session with itself before they do.
        here = {*context.statements.signed(Advert, self.attempt), *(() if self._is_closed else self._expected)}
        aside = unfit | {context.suspended.aside}
        return aside if self._awaits_held_back or context.terms.may_begin(here - context.suspects - aside) else unfit

    def _unfit(self, resting: frozenset[int]) -> frozenset[int]:
        """Return who is here and must not be in the session: who rests, and who has another base than most members.

        Members prove the length of their updates from a base that all of them have. The others adopt the average, and
        then have it, too. Nobody is set aside if too few members for a sum would be left. A leader that lies could
        propose a session with such members, so no honest one joins it.
        """
        context, adverts = self.context, self.context.statements.of(Advert, self.attempt)
        resting, odd = resting & adverts.keys(), frozenset[int]()
        if context.terms.max_update:
            odd = _with_another_base({who: each.base for who, each in adverts.items()})
        here = adverts.keys() - context.suspects
        choices = odd | resting, odd, resting
        return next((aside for aside in choices if context.terms.may_begin(here - aside)), frozenset())

    def _may_yet_be_measured(self, members: Collection[int]) -> bool:
        """Return whether these members have several bases, and adverts may still come that give enough a common one.

        A session of such members runs without the norm check. So a leader could turn the check off, if it named another
        base and proposed early, or first made an early attempt fail.
        """
        adverts = self.context.statements.of(Advert, self.attempt)
        if not self.context.terms.max_update or len({adverts[who].base for who in members}) == 1:
            return False
        return not (self._expected <= adverts.keys() or (self._is_closed and self._has_gathered_first))

    def _to_propose(self, came: Collection[int]) -> set[int]:
        """Return whom to propose of these members: at first not one that failed earlier rounds, if T are left."""
        context, aside = self.context, self._set_aside()
        members = {who for who in came if not self._is_left_out(who)} - context.suspects - aside - self._outvoted
        rest, here = members - {context.suspended.unready}, self._expected.union(members) - aside
        are_enough = context.terms.may_begin(rest) and len(rest) >= threshold(len(here))
        return rest if self.attempt == 0 and are_enough else members

    def _is_left_out(self, who: int) -> bool:
        """Return whether a member has no part in this attempt, the last one, because it kept others from beginning."""
        return self.attempt + 1 == MAX_ATTEMPTS and who in self._silent


def _with_another_base(bases: Mapping[int, bytes]) -> frozenset[int]:
    """Return the members that do not have the base that most have; of several such bases, the one that comes first."""
    count = Counter(bases.values())
    usual = min(count, key=lambda base: (-count[base], base), default=b"")
    return frozenset(who for who, base in bases.items() if base != usual)
