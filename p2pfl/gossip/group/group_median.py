"""The median over the averages of all groups, so that liars in fewer than half of the groups decide nothing.

When a group has released its average, its members announce it to all others, with its proof. A peer gets each other
group's average from one of that group's members, chunk by chunk, and takes the median of each value. So it holds a few
chunks of each average, and never all of them.

A peer waits for a group while more of its members than may collude are still at their sum, and otherwise for as long as
others wait for a slow member. If a group is done just when this time is over, some members count its average and others
do not. Their medians then differ, but lie between the honest groups' averages, and after the next round in which all
count the same averages, all have the same model again.

With `averaging.combine_groups`, the weighted mean is taken in the same way. It is what one sum of all would give.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from math import inf

import numpy as np

from p2pfl.core.errors import Malformed, RemoteError
from p2pfl.core.ids import Round, Seconds
from p2pfl.core.machine import Block, Compute, Effect, Emit, Send, Vector, WorkKey
from p2pfl.core.trace import Note
from p2pfl.core.wire import Chunk, Part, Proof, Want
from p2pfl.gossip.group.members import Members
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.round.chunks import bounds, digest
from p2pfl.gossip.round.deadlines import LONGEST_SUM, REPEATS
from p2pfl.gossip.round.release import Keyring, Released, verified_release
from p2pfl.gossip.round.rules import Terms
from p2pfl.gossip.round.secure_sum import MaskTerms
from p2pfl.gossip.round.session import NO_SESSION, Outcome, Session
from p2pfl.gossip.round.traffic import MIN_RATE
from p2pfl.gossip.vectors import write_mean, write_median

MIN_GROUPS, MAX_GROUPS = 5, 32
"""How many groups a median is taken over. With five, two may contain a liar, or one may and two fail. With more than 32
a peer would receive too much; groups can be large enough for any consortium to have fewer."""
OPENED, COMBINED = "announced", "median"
"""The steps of this file's computations."""
LAST_STAGES = 2
"""Stages in which a peer asks two members for an average that must be there by now, if it ever will. A guess."""
LONGEST_HOLD = 40
"""How many times `deadlines.round` a peer waits for a group that is still at its sum. In tests, one liar held a group
for 23. An honest member's own deadlines end its sum, so the limit is for groups with more liars than may collude."""
_WINDOW = 1 << 18
"""How many values of one average are requested or held at a time, if two chunks have fewer: 1 MiB."""
_AT_ONCE = 4
"""How many chunks are requested at a time: a link queues so many payloads, and drops further ones."""


def tolerated(groups: int) -> int:
    """Return how many of so many groups may contain liars, if all announce an average."""
    return (groups - 1) // 2


def enough(groups: int) -> int:
    """Return of how many of so many groups a median needs the averages: of more than half."""
    return groups // 2 + 1


@dataclass
class _Announced:
    """One group's average, as far as it is here.

    Attributes:
        members: those who can be asked for it.
        until: when this peer stops waiting for it.
        late_until: an earlier such time, which holds while the average is either there already or will not come.
        ask_at: when the next of them is asked.
        asked: how often each was asked.
        owing: who was asked, and has not answered since. Else a liar could become the source again and again.
        without: who has no such average.
        failed: who has proved it, and did not send it in time.
        source: who sends it, and has proved it.
        released: what the source has proved.
        due: when the source must have sent the next chunk.
        coming: the chunks that were requested, with their sizes in values.
        opening: the chunks that came and are being checked, with their sizes.
        offered: the chunks whose transfer the source has begun.
        parts: parts of the average by the index of their first value.
        requested: the index of the first value that was not requested.
        weight: of its members together, in units of 1 / WEIGHT_ONE; 0 before chunk 0 is here.
        survivors: who is in it.
        is_out: whether it does not count.
        is_busy: whether its group was still at its sum when this peer last looked.
        look_at: when to look at it again; minus infinity for at once. Of many groups, an input concerns only one.
    """

    members: tuple[int, ...]
    until: float
    late_until: float = inf
    ask_at: float = 0.0
    asked: Counter[int] = field(default_factory=Counter)
    owing: set[int] = field(default_factory=set)
    without: set[int] = field(default_factory=set)
    failed: set[int] = field(default_factory=set)
    source: int | None = None
    released: Released | None = None
    due: float = inf
    coming: dict[int, int] = field(default_factory=dict)
    opening: dict[int, int] = field(default_factory=dict)
    offered: set[int] = field(default_factory=set)
    parts: dict[int, Vector] = field(default_factory=dict)
    requested: int = 0
    weight: int = 0
    survivors: tuple[int, ...] = ()
    is_out: bool = False
    is_busy: bool = False
    look_at: float = -inf

    def part_at(self, place: int) -> Vector | None:
        """Return what is here from this index to the end of its part; None if nothing is."""
        for first, values in self.parts.items():
            if first <= place < first + len(values):
                return values[place - first :]
        return None

    def has_room(self) -> bool:
        """Return whether a further chunk may be requested."""
        held = [*self.coming.values(), *self.opening.values(), *map(len, self.parts.values())]
        return len(self.coming) < _AT_ONCE and (len(held) < 2 or sum(held) < _WINDOW)


class GroupMedian:
    """Takes the median, or the weighted mean, of the groups' averages of one round at a time.

    Args:
        plan: this peer's plan.
        members: what is known of the others.
        keyring: checks signatures.
        masks: how vectors are masked; None if they are summed in the clear.

    Attributes:
        round: the round whose averages are being collected; None if there is none.
        is_over: whether the median is there, or will not come.
    """

    def __init__(self, plan: GroupPlan, members: Members, keyring: Keyring, masks: MaskTerms | None) -> None:
        self._plan = plan
        self._members = members
        self._keyring = keyring
        self._masks = masks
        self._terms: tuple[Terms, ...] = ()
        self._groups: list[_Announced] = []
        self._group_of: dict[int, _Announced] = {}
        """By member, the average of its group."""
        self._median: Vector | None = None
        """The median or mean as far as it is written, float32 [parameters]."""
        self._done = 0
        """How many values of the median are there."""
        self._is_combining = False
        """Whether a computation of `_combine` is under way; there is one at a time."""
        self._failures: Counter[int] = Counter()
        """How often each member did not send what it had proved. Those with the fewest failures are asked first."""
        self._are_most_ahead = False
        """Whether most members were in a later round when `advance` last looked."""
        self._is_mean = False
        """Whether this round takes the weighted mean, and not the median."""
        self._now = 0.0
        self._stage = 0.0
        self._latest = 0.0
        """When this peer stops waiting even for a group that is still at its sum."""
        self.round: Round | None = None
        self.is_over = False

    @property
    def held(self) -> int:
        """How many chunks are in memory, or requested."""
        return sum(len(group.coming) + len(group.opening) + len(group.parts) for group in self._groups)

    @property
    def wakes_at(self) -> float | None:
        """When to call `advance` if nothing comes in before."""
        return min([group.look_at for group in self._groups if self._now < group.look_at < inf], default=None)

    def in_mean(self) -> tuple[list[int], int] | None:
        """Return who is in the mean, and their weight in units of 1 / WEIGHT_ONE; None if there is no mean."""
        if self.round is None or not self._is_mean or self._done < self._plan.parameters:
            return None
        counted = [group for group in self._groups if not group.is_out]
        return sorted(who for group in counted for who in group.survivors), sum(group.weight for group in counted)

    def begin(self, round: Round, session: Session | None, now: Seconds, stage: float, *, is_late: bool) -> None:
        """Begin to collect the averages of a round.

        Args:
            round: the round's number.
            session: this peer's own in that round, which has ended; None if it took no part. If it has an average, the
                median is written over that.
            now: the time.
            stage: how many seconds a stage of a round waits for an answer.
            is_late: whether the others are so far ahead that this peer will catch up with a later median instead.
        """
        plan = self._plan
        average = None if session is None else session.average()
        self.round = round
        self.is_over = is_late
        self._is_mean = plan.takes_mean(round)
        self._now = now
        self._stage = stage
        self._done = 0
        self._is_combining = False
        self._latest = now + LONGEST_HOLD * plan.deadlines.round
        self._terms = plan.all_terms(round)
        self._median = np.empty(plan.parameters, np.float32) if average is None else average
        # Members ask different members of a group, so that these share the work.
        self._groups = [
            _Announced(
                tuple(terms.group[(plan.me + place) % len(terms.group)] for place in range(len(terms.group))),
                now + plan.deadlines.round + LONGEST_SUM * stage,
            )
            for terms in self._terms
        ]
        self._group_of = {who: group for group in self._groups for who in group.members}
        # No other group can count an average without a proof, and all are to count the same ones.
        if session is not None and average is not None and (session.proof() or not self._is_mean):
            own = self._group_of[plan.me]
            own.parts = {0: average}
            own.requested = plan.parameters
            own.weight = 0 if session.totals is None else session.totals.weight
            own.survivors = session.survivors or ()

    def is_awaited_in_vain(self, session: Session, seconds: float, stage: float) -> bool:
        """Return whether to give up a session, `seconds` old, because too few of its members are linked for a sum.

        The other groups wait for it, and cannot decide this themselves: a liar may stay linked to its own group alone.
        A peer without links to most members keeps waiting, so that a minority does not get rounds ahead.
        """
        if not self._plan.collects(session.terms.round):
            return False
        is_short = session.is_trained and len(session.linked) < self._plan.min_survivors
        return is_short and seconds >= LAST_STAGES * stage and 2 * len(self._members.linked()) >= len(self._plan.roster)

    def end(self, outcome: Outcome, *, has_left: bool) -> tuple[Vector | None, Outcome, list[Effect]]:
        """Return the median, and how the round ended with it.

        Args:
            outcome: of this peer's own session.
            has_left: whether its update may have left it.

        Returns:
            The median, float32 [parameters], or None if too few groups announced an average; the outcome; and a note if
            a group's average does not count.
        """
        median = self._median if self._done == self._plan.parameters else None
        if median is None:
            outcome = Outcome.VOID if has_left else Outcome.SKIP
        elif outcome is not Outcome.FULL:
            outcome = Outcome.LATE
        notes = self._notes(median is not None)
        self.round = None
        self._median = None
        self._groups = []
        self._group_of = {}
        return median, outcome, notes

    def _notes(self, is_there: bool) -> list[Effect]:
        groups = self._groups
        names = self._plan.names
        missing = [group for group in groups if group.is_out]
        if not missing:
            return []
        who = "; ".join(", ".join(names[place] for place in sorted(group.members)) for group in missing)
        count = f"{len(groups) - len(missing)} of {len(groups)} groups announced an average in time"
        what = "mean" if self._is_mean else "median"
        then = (
            f"the {what} is over these" if is_there else f"that is too few for a {what}, so the model stays as it was"
        )
        return [Emit(Note(f"round {self.round}: {count}; {then}; missing: {who}"))]

    # What follows

    def advance(self, now: Seconds) -> list[Effect]:
        """Ask for what is missing, and combine what is there."""
        self._now = now
        if self.round is None or self.is_over:
            return []
        are_most_ahead = 2 * self._members.reached(Round(self.round + 1)) > len(self._plan.roster)
        while self._members.stirred:
            self._stirred_by(self._members.stirred.pop())
        due = [group for group in self._groups if group.look_at <= now or are_most_ahead != self._are_most_ahead]
        if not due:
            return []
        self._are_most_ahead = are_most_ahead
        effects: list[Effect] = []
        for group in due:
            if self._is_open(group):
                effects += self._pursue(group, now)
            group.look_at = self._next_look(group, now)
        counted = [group for group in self._groups if not group.is_out]
        # Capture of the median: liars keep honest groups from announcing, until their own groups decide it.
        needed = 1 if self._is_mean else enough(len(self._groups))
        if len(counted) < needed:
            self.is_over = True
        # Combining begins once every group's average is here or has a source.
        elif self._done or all(group.source is not None or self._is_whole(group) for group in counted):
            effects += self._combine(counted)
        return effects

    def _next_look(self, group: _Announced, now: Seconds) -> float:
        """Return a group's next deadline; infinity if nothing more is expected of it."""
        if not self._is_open(group):
            return inf
        times = (group.due,) if group.source is not None else (group.until, group.late_until, group.ask_at)
        return min([at for at in times if now < at], default=inf)

    def _stirred_by(self, place: int) -> _Announced | None:
        """Return a member's group, and have the next `advance` look at it."""
        if (group := self._group_of.get(place)) is not None:
            group.look_at = -inf
        return group

    def _is_open(self, group: _Announced) -> bool:
        """Return whether a group's average counts, and is not all here yet."""
        return not group.is_out and not self._is_whole(group)

    def _is_whole(self, group: _Announced) -> bool:
        """Return whether all of a group's average has come and is checked."""
        return group.requested == self._plan.parameters and not group.coming and not group.opening

    def _pursue(self, group: _Announced, now: Seconds) -> list[Effect]:
        """Request a group's next chunks, or ask who has its average."""
        if group.source is not None:
            if self._members[group.source].linked and now < group.due:
                return self._request(group, now)
            self._lose_source(group, now)
        may_have_it = [who for who in group.members if who != self._plan.me and who not in group.without]
        linked = [who for who in may_have_it if self._members[who].linked]
        # A liar can hold its group for many stages. Left behind, those members would be missing in the next groups.
        is_busy = sum(self._members[who].claim == self.round for who in linked) > self._plan.colluders
        if is_busy or group.is_busy:
            group.until = max(group.until, min(now + LAST_STAGES * self._stage, self._latest))
        group.is_busy = is_busy
        # If too few are left for a sum, or most members went on, the average is there already or will not come.
        is_late = len(linked) < self._plan.min_survivors or self._are_most_ahead
        group.late_until = min(group.late_until, now + LAST_STAGES * self._stage) if is_late else inf
        is_overdue = now >= group.late_until and (self._are_most_ahead or not is_busy)
        group.is_out = not may_have_it or is_overdue or now >= group.until
        if group.is_out or not linked or now < group.ask_at:
            return []
        who = min(linked, key=lambda each: (group.asked[each], self._failures[each]))
        group.asked[who] += 1
        group.owing.add(who)
        group.ask_at = now + self._stage
        return [self._want(who, NO_SESSION, 0)]

    def _lose_source(self, group: _Announced, now: Seconds) -> None:
        """Look for another member that can send the rest."""
        if group.source is not None:
            self._failures[group.source] += 1
            if group.source not in group.failed:  # It has used up the others' time, but must not renew its own.
                group.failed.add(group.source)
                group.late_until = inf
        group.source = group.released = None
        group.coming = {}
        group.opening = {}
        group.offered = set()
        group.due = inf
        group.ask_at = now
        soonest = now + REPEATS * self._stage
        # Members that count different groups have different means, so one slow sender does not shorten the wait.
        group.until = max(soonest, group.until) if self._is_mean else soonest
        # Keep the parts that continue the median without a gap. The next source is asked for the rest.
        group.requested = self._done
        while (part := group.part_at(group.requested)) is not None:
            group.requested += len(part)
        group.parts = {first: part for first, part in group.parts.items() if first < group.requested}

    def _request(self, group: _Announced, now: Seconds) -> list[Effect]:
        """Request further chunks of a group's average from its source, as far as there is room for them."""
        effects: list[Effect] = []
        released = group.released
        parameters = self._plan.parameters
        while released is not None and group.requested < parameters and group.has_room():
            chunks = released.format.chunks
            chunk = next(each for each in range(chunks) if bounds(parameters, chunks, each)[1] > group.requested)
            first, end = bounds(parameters, chunks, chunk)
            if not group.coming:
                group.due = now + self._stage
            group.coming[chunk] = end - first
            group.requested = end
            effects.append(self._want(group.source or 0, released.session, chunk))
        return effects

    def _want(self, who: int, session: bytes, chunk: int) -> Effect:
        round = Round(0) if self.round is None else self.round
        return Send(self._plan.roster[who], Want(self._plan.charter, round, session, Part.ANNOUNCED, chunk))

    def _combine(self, groups: Sequence[_Announced]) -> list[Effect]:
        """Take the median of all values that are here from every group."""
        median = self._median
        end = self._done
        pieces: list[tuple[Vector, list[Vector]]] = []
        while median is not None and not self._is_combining and end < len(median):
            if any(group.part_at(end) is None for group in groups):
                break
            parts = [part for group in groups if (part := group.part_at(end)) is not None]
            size = min(map(len, parts))
            pieces.append((median[end : end + size], [part[:size] for part in parts]))
            end += size
        if not pieces:
            return []
        self._is_combining = True
        weights = [group.weight for group in groups]
        write = partial(write_mean, weights=weights) if self._is_mean else write_median

        def combined() -> int:
            for out, vectors in pieces:
                write(out, vectors)
            return end

        return [Compute(WorkKey(COMBINED, self.round), combined, 4 * len(groups) * (end - self._done))]

    # What comes in

    def on_proof(self, place: int, proof: Proof) -> bool:
        """Take what a member says of its group's average; return whether this peer had asked for that.

        Raises:
            RemoteError: the statements prove no average of the member's group.
        """
        group = self._stirred_by(place)
        if group is None or not group.asked[place] or proof.round != self.round:
            return False
        is_answer = place in group.owing
        group.owing.discard(place)
        # Flooding: only an answer that this peer has asked for is checked.
        if not is_answer or group.source is not None or self._is_whole(group):
            return True
        if not proof.statements:
            group.without.add(place)
            group.ask_at = self._now
            return True
        group.without.add(place)  # It stays there if the check of its proof raises.
        masks = self._plan.masks_in(proof.round, self._masks)
        released = verified_release(self._terms, self._keyring, proof.statements, masks)
        # Replay, or double counting: one group's average is announced as another's.
        if released.round != self.round or not set(released.members) <= set(group.members):
            raise Malformed("announced an average that is not its group's")
        group.without.discard(place)
        group.source = place
        group.released = released
        group.due = inf
        group.survivors = released.survivors
        return True

    def refusal(self, place: int, chunk: Chunk) -> str | None:
        """Return why an offered chunk is refused; None to take it.

        Raises:
            Malformed: its length contradicts its proof.
        """
        group = self._sent_by(place, chunk)
        if group is None or group.released is None:
            return "this peer did not ask for this part of an average"
        # Memory exhaustion: the proof fixes the length.
        if chunk.length != group.released.format.size(chunk.chunk):
            raise Malformed("offered a part of an average whose length contradicts its proof")
        return None

    def _sent_by(self, place: int, chunk: Chunk) -> _Announced | None:
        """Return the group whose average has this chunk, if this peer waits for it from this member."""
        group = self._stirred_by(place)
        if group is None or group.source != place or group.released is None or self.is_over:
            return None
        return group if chunk.chunk in group.coming and group.released.session == chunk.session else None

    def accepted(self, place: int, chunk: Chunk, now: Seconds) -> None:
        """Give a chunk that begins to come in the time that it takes; once, or its sender could offer it for ever."""
        group = self._sent_by(place, chunk)
        if group is not None and chunk.chunk not in group.offered:
            group.offered.add(chunk.chunk)
            group.due = max(group.due, now + self._stage + chunk.length / MIN_RATE)

    def received(self, place: int, chunk: Chunk, payload: Block, now: Seconds) -> list[Effect]:
        """Have a chunk checked against its proof and decoded; `computed` takes the answer."""
        group = self._sent_by(place, chunk)
        if group is None or group.released is None:
            return []
        group.opening[chunk.chunk] = group.coming.pop(chunk.chunk)
        group.due = now + self._stage if group.coming else inf
        released = group.released
        number = chunk.chunk
        key = WorkKey(OPENED, self.round, number, place)
        return [Compute(key, lambda: _opened(released, number, payload), len(payload))]

    def computed(self, key: WorkKey, result: object) -> None:
        """Take the answer to a `Compute`.

        Raises:
            Malformed: a chunk contradicts its proof.
        """
        if key.round != self.round or self.is_over:
            return
        if isinstance(result, int):  # from `_combine`: how many values of the median are there now
            self._done = result
            self._is_combining = False
            self.is_over = self._done == self._plan.parameters
            for group in self._groups:
                group.parts = {first: part for first, part in group.parts.items() if first + len(part) > self._done}
                group.look_at = -inf
        elif isinstance(result, _Opened) and key.peer is not None:
            sender = self._stirred_by(key.peer)
            if sender is not None and sender.released is result.released:
                self._take_part(sender, result)

    def _take_part(self, group: _Announced, opened: "_Opened") -> None:
        size = group.opening.pop(opened.chunk)
        if opened.values is None:
            group.without.add(group.source or 0)
            group.coming[opened.chunk] = size
            group.due = self._now  # another member has to send it
            raise Malformed("sent a part of an average that contradicts its proof")
        group.parts[bounds(self._plan.parameters, opened.released.format.chunks, opened.chunk)[0]] = opened.values
        # Split mean: a liar can put another weight into each chunk, and choose which comes first.
        if opened.chunk == 0:
            group.weight = opened.weight


@dataclass(frozen=True, slots=True)
class _Opened:
    """A chunk of an average, float32 [its values]; None if it is not what the members signed."""

    released: Released
    chunk: int
    values: Vector | None
    weight: int = 0


def _opened(released: Released, chunk: int, payload: Block) -> _Opened:
    """Check a chunk against its proof, and decode it."""
    layout = released.format
    part = layout.read(payload)
    # Substitution: a true proof with other values.
    if digest(part) != released.digests[chunk]:
        return _Opened(released, chunk, None)
    first, end = bounds(layout.parameters, layout.chunks, chunk)
    values: Vector = np.empty(end - first, np.float32)
    try:
        alone = replace(layout, parameters=end - first, chunks=1)
        totals, _ = alone.decode_into(values, 0, part, len(released.survivors))
    except RemoteError:
        return _Opened(released, chunk, None)
    return _Opened(released, chunk, values, totals.weight)
