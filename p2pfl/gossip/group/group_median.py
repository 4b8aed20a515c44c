"""Fetches the averages of all groups and takes their median, so that liars in a minority of groups decide nothing.

After its own group's sum has ended, a peer does this for each other group:

1. It asks that group's members, one after the other, for the *proof* of their average: the signed digests of its
   chunks. The first member to send a valid proof becomes the *source* (`source_search.py`).
2. It requests the chunks from the source, a few at a time (`group_average.py`). A worker checks each against the proof.
3. It takes the median of each value as soon as that is here from every group (`combined_average.py`).

A group *counts* until the peer gives up waiting for it. If a group is done just when that wait ends, it counts for some
members and not for others. Their medians then differ, but lie between the honest groups' averages, and after the next
round in which the same groups count for all, all have the same model again.

The peer's state machine calls `begin`, then `advance` after each input until `is_over`, and then `end`. Members are
given by their `place` in the roster. With `averaging.combine_groups`, the weighted mean is taken in place of the
median. It is what one sum of all members would give.
"""

from collections import Counter
from dataclasses import dataclass, replace
from functools import partial
from math import inf

import numpy as np

from p2pfl.core.errors import Malformed, RemoteError
from p2pfl.core.ids import Round, Seconds
from p2pfl.core.machine import Block, Compute, Effect, Emit, Send, Vector, WorkKey
from p2pfl.core.trace import Note
from p2pfl.core.wire import Chunk, Part, Proof, Want
from p2pfl.gossip.group.combined_average import CombinedAverage
from p2pfl.gossip.group.group_average import GroupAverage, Transfer
from p2pfl.gossip.group.members import Members
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.group.source_search import LAST_STAGES, SourceSearch
from p2pfl.gossip.round.chunks import bounds, digest
from p2pfl.gossip.round.enrolled import NO_SESSION
from p2pfl.gossip.round.keyring import Keyring
from p2pfl.gossip.round.outcome import Outcome
from p2pfl.gossip.round.release import Released
from p2pfl.gossip.round.release_proof import verified_release
from p2pfl.gossip.round.rules import Terms
from p2pfl.gossip.round.secure_sum import MaskTerms
from p2pfl.gossip.round.session import Session
from p2pfl.gossip.round.traffic import MIN_RATE

MIN_GROUPS, MAX_GROUPS = 5, 32
"""How many groups a median is taken over. With five, two may contain a liar, or one may and two fail. With more than 32
a peer would receive too much; groups can be large enough for any consortium to have fewer."""
OPENED, COMBINED = "announced", "median"
"""The `WorkKey.step` of this file's two computations: checking a chunk, and combining values."""
_AT_ONCE = -inf
"""The `GroupAverage.look_at` of a group that the next `advance` must attend to, whatever the time is."""


def tolerated(groups: int) -> int:
    """Return how many of so many groups may contain liars, if all announce an average."""
    return (groups - 1) // 2


def enough(groups: int) -> int:
    """Return how many groups' averages a median needs: more than half."""
    return groups // 2 + 1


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
        self._failures: Counter[int] = Counter()
        """How often each member did not send what it had proved. Those with the fewest failures are asked first."""
        self._are_most_ahead = False
        """Whether most members were in a later round when `advance` last looked. Then the waits are shorter."""

        # `begin` sets the rest anew for each round.
        self.round: Round | None = None
        self.is_over = False
        self._terms: tuple[Terms, ...] = ()
        """The rules of each group's sum, against which proofs are checked."""
        self._groups: list[GroupAverage] = []
        self._group_of: dict[int, GroupAverage] = {}
        """By member, the average of its group."""
        self._result = _no_result()
        self._now = 0.0
        self._stage = 0.0
        """How many seconds this peer waits for one answer."""

    @property
    def held(self) -> int:
        """How many chunks are in memory, or requested."""
        return sum(len(group.sizes()) for group in self._groups)

    @property
    def wakes_at(self) -> float | None:
        """When to call `advance` if nothing comes in before."""
        return min([group.look_at for group in self._groups if self._now < group.look_at < inf], default=None)

    @property
    def _is_result_complete(self) -> bool:
        return self._result.written == self._plan.parameters

    def in_mean(self) -> tuple[list[int], int] | None:
        """Return who is in the mean, and their weight in units of 1 / WEIGHT_ONE; None if there is no mean."""
        if self.round is None or not self._result.is_mean or self._result.written < self._plan.parameters:
            return None
        counted = [group for group in self._groups if group.counts]
        members = sorted(who for group in counted for who in group.survivors)
        return members, sum(group.weight for group in counted)

    def begin(self, round: Round, session: Session | None, now: Seconds, stage: float, *, is_late: bool) -> None:
        """Begin to collect the averages of a round.

        Args:
            round: the round's number.
            session: the sum of this peer's own group, which has ended; None if it took no part. If it has an average,
                the median overwrites that vector.
            now: the time.
            stage: how many seconds to wait for one answer.
            is_late: whether the others are so far ahead that this peer will catch up with a later median instead.
        """
        plan = self._plan
        average = None if session is None else session.output.average()
        self.round = round
        self.is_over = is_late
        self._now = now
        self._stage = stage
        self._terms = plan.all_terms(round)
        values = np.empty(plan.parameters, np.float32) if average is None else average
        self._result = CombinedAverage(values, is_mean=plan.takes_mean(round))
        self._groups = []
        for terms in self._terms:
            search = SourceSearch(
                plan, self._members, self._failures, group=terms.group, round=round, now=now, stage=stage
            )
            self._groups.append(GroupAverage(terms.group, plan.parameters, search))
        self._group_of = {who: group for group in self._groups for who in group.members}
        if session is not None and average is not None:
            self._take_own_average(session, average)

    def _take_own_average(self, session: Session, average: Vector) -> None:
        """Enter the average of this peer's own group, which need not be fetched."""
        # For a mean, all members must count the same averages, and the others cannot count one without a proof.
        if not session.output.proof() and self._result.is_mean:
            return
        own_group = self._group_of[self._plan.me]
        own_group.parts = {0: average}  # one part with all values, from index 0 on
        own_group.requested = self._plan.parameters
        own_group.weight = 0 if session.output.totals is None else session.output.totals.weight
        own_group.survivors = session.survivors or ()

    def is_awaited_in_vain(self, session: Session, seconds: float, stage: float) -> bool:
        """Return whether this peer should give up its own group's sum, which has run for `seconds`, before `begin`.

        All other groups wait for that sum, and it cannot succeed if too few of its members are connected. Only its own
        members can tell, because a liar may stay connected to them alone. But a peer that has lost its connections to
        most members keeps waiting, so that a minority does not get rounds ahead.
        """
        if not self._plan.collects(session.terms.round):  # This round takes neither a median nor a mean.
            return False
        lacks_members = session.is_trained and len(session.linked) < self._plan.min_survivors
        if not lacks_members or seconds < LAST_STAGES * stage:
            return False
        return 2 * len(self._members.linked()) >= len(self._plan.roster)

    def end(self, outcome: Outcome, *, has_left: bool) -> tuple[Vector | None, Outcome, list[Effect]]:
        """Return the median, and how the round ended with it.

        Args:
            outcome: how the sum of this peer's own group ended.
            has_left: whether this peer may have sent its update, so that it must not send it again.

        Returns:
            The median, float32 [parameters], or None if too few groups announced an average; the outcome; and a note if
            a group's average does not count.
        """
        median = self._result.values if self._is_result_complete else None
        if median is None:
            outcome = Outcome.VOID if has_left else Outcome.SKIP
        elif outcome is not Outcome.FULL:
            outcome = Outcome.LATE  # This peer adopts a result, although its own update may not be in it.
        notes = self._notes_on_missing_groups(has_result=median is not None)
        self.round = None
        self._result = _no_result()
        self._groups = []
        self._group_of = {}
        return median, outcome, notes

    def _notes_on_missing_groups(self, *, has_result: bool) -> list[Effect]:
        groups = self._groups
        names = self._plan.names
        missing = [group for group in groups if not group.counts]
        if not missing:
            return []
        who = "; ".join(", ".join(names[place] for place in sorted(group.members)) for group in missing)
        count = f"{len(groups) - len(missing)} of {len(groups)} groups announced an average in time"
        what = "mean" if self._result.is_mean else "median"
        if has_result:
            then = f"the {what} is over these"
        else:
            then = f"that is too few for a {what}, so the model stays as it was"
        return [Emit(Note(f"round {self.round}: {count}; {then}; missing: {who}"))]

    # Requesting and combining

    def advance(self, now: Seconds) -> list[Effect]:
        """Request what is missing, and combine what has arrived."""
        self._now = now
        if self.round is None or self.is_over:
            return []
        groups = self._groups_to_attend_to(self.round, now)
        if not groups:
            return []
        effects: list[Effect] = []
        for group in groups:
            if group.is_awaited:
                effects += self._request_from(group, now)
            group.look_at = group.next_deadline(now)
        return effects + self._combine_or_give_up()

    def _groups_to_attend_to(self, round: Round, now: Seconds) -> list[GroupAverage]:
        """Return the groups that have news or whose deadline has come. With many groups, most inputs concern one."""
        are_most_ahead = 2 * self._members.reached(Round(round + 1)) > len(self._plan.roster)
        while self._members.recently_changed:
            self._wake_group_of(self._members.recently_changed.pop())
        if are_most_ahead != self._are_most_ahead:  # That changes the deadlines of all groups.
            self._are_most_ahead = are_most_ahead
            return self._groups
        return [group for group in self._groups if group.look_at <= now]

    def _wake_group_of(self, place: int) -> GroupAverage | None:
        """Return a member's group, and have the next `advance` attend to it."""
        if (group := self._group_of.get(place)) is not None:
            group.look_at = _AT_ONCE
        return group

    def _request_from(self, group: GroupAverage, now: Seconds) -> list[Effect]:
        """Request a group's next chunks from its source; without a working source, ask a member for the proof."""
        transfer = group.transfer
        if transfer is not None:
            if self._members[transfer.source].linked and now < transfer.due:
                chunks = group.request_chunks(transfer, due=now + self._stage)
                return [self._want(transfer.source, transfer.released.session, chunk) for chunk in chunks]
            group.search.lose_source(transfer.source, now)
            group.end_transfer(self._result.written)
        who = group.search.next_to_ask(now, are_most_ahead=self._are_most_ahead)
        return [] if who is None else [self._want(who, NO_SESSION, chunk=0)]

    def _want(self, who: int, session: bytes, chunk: int) -> Effect:
        """Return a request for a chunk of a session's average. With `NO_SESSION`, it asks for the proof instead."""
        round = Round(0) if self.round is None else self.round
        return Send(self._plan.roster[who], Want(self._plan.charter, round, session, Part.ANNOUNCED, chunk))

    def _combine_or_give_up(self) -> list[Effect]:
        """Combine further values of the groups that count, or give up if too few groups are left."""
        counted = [group for group in self._groups if group.counts]
        # A median needs most groups. Else liars could delay honest groups until their own groups decide it.
        needed = 1 if self._result.is_mean else enough(len(self._groups))
        if len(counted) < needed:
            self.is_over = True
            return []
        has_begun = self._result.written > 0
        if has_begun or all(group.transfer is not None or group.is_whole for group in counted):
            return self._result.write_more(counted, WorkKey(COMBINED, self.round))
        return []  # A group has no source yet, so it is still open whether it will count.

    # Proofs and chunks that come in

    def on_proof(self, place: int, proof: Proof) -> bool:
        """Take a member's answer to the request for a proof. With a valid proof, it becomes its group's source.

        Returns:
            Whether this peer has asked that member in this round. If not, the message is meant for another purpose.

        Raises:
            RemoteError: the statements prove no average of the member's group.
        """
        group = self._wake_group_of(place)
        if group is None or not group.search.was_asked(place) or proof.round != self.round:
            return False
        is_answer = group.search.take_answer(place)
        # Signatures are dear to check. So a proof is checked once for each request, and only if it is still needed.
        if not is_answer or group.transfer is not None or group.is_whole:
            return True
        # The checks below may raise. So the member is ruled out first, and readmitted once it has passed them.
        group.search.rule_out(place)
        if not proof.statements:  # It has no average.
            group.search.ask_next_at(self._now)
            return True
        masks = self._plan.masks_in(proof.round, self._masks)
        released = verified_release(self._terms, self._keyring, proof.statements, masks)
        # A liar could present the true proof of an earlier round, or of another group, which would then count twice.
        if released.round != self.round or not set(released.members) <= set(group.members):
            raise Malformed("announced an average that is not its group's")
        group.search.readmit(place)
        group.transfer = Transfer(place, released)
        group.survivors = released.survivors
        return True

    def refusal(self, place: int, chunk: Chunk) -> str | None:
        """Return why an offered chunk is refused; None to take it.

        Raises:
            Malformed: its length contradicts its proof.
        """
        transfer = self._transfer_of(place, chunk)
        if transfer is None:
            return "this peer did not ask for this part of an average"
        # The proof fixes the length, so a liar cannot make this peer allocate more.
        if chunk.length != transfer.released.format.size(chunk.chunk):
            raise Malformed("offered a part of an average whose length contradicts its proof")
        return None

    def _transfer_of(self, place: int, chunk: Chunk) -> Transfer | None:
        """Return the transfer to which a chunk belongs, if this peer waits for it from this member."""
        group = self._wake_group_of(place)
        transfer = None if group is None else group.transfer
        if transfer is None or transfer.source != place or self.is_over:
            return None
        is_requested = chunk.chunk in transfer.coming and transfer.released.session == chunk.session
        return transfer if is_requested else None

    def accepted(self, place: int, chunk: Chunk, now: Seconds) -> None:
        """Extend the source's deadline by the time that a chunk takes, when it begins to send that chunk.

        This is done once for each chunk. Otherwise a source could offer it again and again, and hold this peer up.
        """
        transfer = self._transfer_of(place, chunk)
        if transfer is not None and chunk.chunk not in transfer.offered:
            transfer.offered.add(chunk.chunk)
            transfer.due = max(transfer.due, now + self._stage + chunk.length / MIN_RATE)

    def received(self, place: int, chunk: Chunk, payload: Block, now: Seconds) -> list[Effect]:
        """Have a chunk checked against its proof and decoded; `computed` takes the answer."""
        transfer = self._transfer_of(place, chunk)
        if transfer is None:
            return []
        number = chunk.chunk
        transfer.checking[number] = transfer.coming.pop(number)
        transfer.due = now + self._stage if transfer.coming else inf
        key = WorkKey(OPENED, self.round, number, place)
        return [Compute(key, partial(_opened, transfer.released, number, payload), len(payload))]

    def computed(self, key: WorkKey, result: object) -> None:
        """Take a worker's answer to a `Compute` of `received` or of `CombinedAverage.write_more`.

        Raises:
            Malformed: a chunk contradicts its proof.
        """
        if key.round != self.round or self.is_over:
            return
        if isinstance(result, int):
            self._take_written(end=result)
        elif isinstance(result, _Opened) and key.peer is not None:
            self._take_opened(key.peer, result)

    def _take_written(self, end: int) -> None:
        """Note that the result is written up to the index `end`, and free the groups' values for further chunks."""
        self._result.note_written(end)
        self.is_over = self._is_result_complete
        for group in self._groups:
            group.drop_parts_before(end)
            group.look_at = _AT_ONCE

    def _take_opened(self, sender: int, opened: "_Opened") -> None:
        """Keep a chunk that a worker has checked, or drop its sender as the source if the chunk is false."""
        group = self._wake_group_of(sender)
        if group is None or group.transfer is None or group.transfer.released is not opened.released:
            return  # Its transfer has ended meanwhile.
        if opened.values is None:
            group.reject(group.transfer, opened.chunk, self._now)
            raise Malformed("sent a part of an average that contradicts its proof")
        group.add_part(group.transfer, opened.chunk, opened.values, opened.weight)


def _no_result() -> CombinedAverage:
    """Return the placeholder for the time between rounds, which holds no memory."""
    return CombinedAverage(np.empty(0, np.float32))


@dataclass(frozen=True, slots=True)
class _Opened:
    """A chunk of a group's average, checked and decoded. Traces show this class's name.

    Attributes:
        released: the proof against which it was checked.
        chunk: its number.
        values: float32 [its values]; None if it is not what the members signed.
        weight: the group's total weight, as the chunk's header gives it.
    """

    released: Released
    chunk: int
    values: Vector | None
    weight: int = 0


def _opened(released: Released, chunk: int, payload: Block) -> _Opened:
    """Check a chunk against its proof, and decode it."""
    layout = released.format
    part = layout.read(payload)
    if digest(part) != released.digests[chunk]:
        return _Opened(released, chunk, None)
    first, end = bounds(layout.parameters, layout.chunks, chunk)
    values: Vector = np.empty(end - first, np.float32)
    try:
        # `decode_into` writes into a whole vector, so the chunk is treated as chunk 0 of a vector that has no other.
        alone = replace(layout, parameters=end - first, chunks=1)
        totals, _ = alone.decode_into(values, 0, part, len(released.survivors))
    except RemoteError:
        return _Opened(released, chunk, None)
    return _Opened(released, chunk, values, totals.weight)
