"""Decides whom a peer asks for another group's average, and when it gives up.

In some rounds, members average in small groups, and each peer then collects the averages of all groups
(`median_fetcher.py`). It has one `SourceSearch` for each group, which asks that group's members in turn for the
signatures that prove the average. The first member to send them becomes the *source*, from which the peer fetches the
values. If no source is found in time (`_Deadlines`), the peer goes on without that group's average.

Members are named by their index in the roster. A *stage* is the usual time to wait for an answer, in seconds.
"""

from collections import Counter
from math import inf

from p2pfl.core.ids import Round
from p2pfl.gossip.group.members import Members
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.round.deadlines import LONGEST_SUM, REPEATS

LAST_STAGES = 2
"""How many more stages a peer searches once a group's sum is over or cannot succeed: time to ask two members. A
guess."""
LONGEST_HOLD = 40
"""The longest wait for a group that is still summing, as a multiple of `deadlines.round`. In tests, one liar delayed a
group by 23 times that deadline. An honest member's own deadlines end its sum, so this matters only with more liars than
may collude."""


class SourceSearch:
    """Looks for a member that has the average which its `group` released in `round`.

    Args:
        failures: how often each member has failed as a source; shared by all searches.

    Attributes:
        has_given_up: whether this peer waits for the average no longer.
    """

    def __init__(
        self,
        plan: GroupPlan,
        members: Members,
        failures: Counter[int],
        *,
        group: tuple[int, ...],
        round: Round,
        now: float,
        stage: float,
    ) -> None:
        self._plan = plan
        self._members = members
        self._failures = failures
        self._round = round
        self._stage = stage
        self.has_given_up = False

        # Whom to ask. Each peer begins with another member of the group, so that these share the work.
        first = plan.me % len(group)
        self._group = group[first:] + group[:first]
        self._next_question_at = 0.0
        self._questions: Counter[int] = Counter()
        """How often each member was asked."""
        self._owing: set[int] = set()
        """The members that owe an answer. Only theirs count, or a liar could become the source again and again."""
        self._ruled_out: set[int] = set()
        """The members that have no such average, or have sent a false one."""
        self._failed_sources: set[int] = set()
        """The members that have proved the average, and then did not send it in time."""

        self._deadlines = _Deadlines(now, stage, plan.deadlines.round, plan.training_timeout(round))

    @property
    def wake_times(self) -> tuple[float, ...]:
        """The times at which `next_to_ask` should be called again."""
        return self._deadlines.usual, self._deadlines.short, self._next_question_at

    def next_to_ask(self, now: float, *, are_most_ahead: bool) -> int | None:
        """Return the member to ask now, and count the question; None to wait, or if this search gives up.

        `are_most_ahead` says whether most members of all groups are in a later round.
        """
        candidates = [who for who in self._group if who != self._plan.me and who not in self._ruled_out]
        linked = [who for who in candidates if self._members[who].linked]
        is_time_over = self._update_deadlines(linked, now, are_most_ahead=are_most_ahead)
        self.has_given_up = not candidates or is_time_over
        if self.has_given_up or not linked or now < self._next_question_at:
            return None
        who = min(linked, key=lambda each: (self._questions[each], self._failures[each]))
        self._questions[who] += 1
        self._owing.add(who)
        self._next_question_at = now + self._stage
        return who

    def _update_deadlines(self, linked: list[int], now: float, *, are_most_ahead: bool) -> bool:
        """Move the deadlines by what the group's linked members are doing; return whether the time is over."""
        deadlines = self._deadlines
        # A member's `claim` is the round that it says it is in. Of more members than may collude, one tells the truth.
        in_this_round = sum(self._members[who].claim == self._round for who in linked)
        is_summing = in_this_round > self._plan.colluders
        deadlines.extend_while_summing(now, is_summing=is_summing)

        are_too_few_for_sum = len(linked) < self._plan.min_survivors
        if are_too_few_for_sum or are_most_ahead:
            deadlines.start_short(now)
        else:
            deadlines.cancel_short()

        # A group that is summing may have enough members, though too few have a link with this peer. So the short
        # deadline does not count then, unless most members have gone on to a later round.
        if is_summing and not are_most_ahead:
            return now >= deadlines.usual
        return now >= min(deadlines.usual, deadlines.short)

    def was_asked(self, who: int) -> bool:
        """Return whether this member was ever asked."""
        return self._questions[who] > 0

    def take_answer(self, who: int) -> bool:
        """Note that a member has answered; return whether it owed an answer."""
        did_owe = who in self._owing
        self._owing.discard(who)
        return did_owe

    def rule_out(self, who: int) -> None:
        """Ask this member no more."""
        self._ruled_out.add(who)

    def readmit(self, who: int) -> None:
        """Ask a member again that was ruled out."""
        self._ruled_out.discard(who)

    def ask_next_at(self, time: float) -> None:
        """Ask the next member at this time, instead of a whole stage after the last question."""
        self._next_question_at = time

    def lose_source(self, source: int, now: float) -> None:
        """Search again, because the source did not send the average."""
        self._failures[source] += 1
        if source not in self._failed_sources:  # The short deadline begins anew, but only once for each source.
            self._failed_sources.add(source)
            self._deadlines.cancel_short()
        self._next_question_at = now
        after_retries = now + REPEATS * self._stage
        if self._plan.takes_mean(self._round):
            # A peer that leaves a group out gets another mean than the rest. So a failed source never shortens the
            # wait.
            self._deadlines.usual = max(after_retries, self._deadlines.usual)
        else:
            self._deadlines.usual = after_retries


class _Deadlines:
    """The two times at which a search gives up.

    Attributes:
        usual: at first as late as members wait for a slow one. It is put off while the group is still summing.
        short: is set when the average either exists already or never will, so that only a few more questions are
            worthwhile. Infinite while it is not set.
    """

    def __init__(self, now: float, stage: float, round_seconds: float, training_seconds: float) -> None:
        self.usual = now + training_seconds + round_seconds + LONGEST_SUM * stage
        self.short = inf
        self._last_questions_seconds = LAST_STAGES * stage
        self._latest_extension = now + training_seconds + LONGEST_HOLD * round_seconds
        self._was_summing = False

    def extend_while_summing(self, now: float, *, is_summing: bool) -> None:
        """Keep the usual deadline ahead while the group sums, and once more when it has finished, so it can answer.

        A liar can delay its group for many stages. If the others went on, its members would be missing in their groups
        of the next round.
        """
        if is_summing or self._was_summing:
            extended = min(now + self._last_questions_seconds, self._latest_extension)
            self.usual = max(self.usual, extended)
        self._was_summing = is_summing

    def start_short(self, now: float) -> None:
        """Set the short deadline, unless it is set already."""
        self.short = min(self.short, now + self._last_questions_seconds)

    def cancel_short(self) -> None:
        self.short = inf
