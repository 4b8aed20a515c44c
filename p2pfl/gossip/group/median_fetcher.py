"""Downloads the averages of all groups in one round.

A group's members are asked in turn for its proof. The first to send a valid one is the *source* of the chunks. If it is
late or sends a false chunk, another member sends the rest; without a source in time, the peer goes on without that
group. Only a few chunks are in memory at a time:

    requested (`Transfer.coming`) > received (`Transfer.checking`) > verified (`GroupAverage.parts`) > combined, dropped

A member that is asked too early answers when its round is over. Without an answer within a stage, another is asked too.
When the source changes, the wait for the group begins anew; the short wait of 2 stages does so once for each member. A
member gets the time to transfer a chunk once, however often it offers it.
"""

from collections import Counter
from dataclasses import dataclass, field, replace
from functools import partial
from math import inf

import numpy as np

from p2pfl.core.errors import Malformed, RemoteError
from p2pfl.core.ids import Round, Seconds
from p2pfl.core.machine import Block, Compute, Effect, Send, Vector, WorkKey
from p2pfl.core.wire import Chunk, Part, Proof, Want
from p2pfl.gossip.group.members import Members
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.round.chunks import bounds, digest
from p2pfl.gossip.round.deadlines import LONGEST_SUM, REPEATS
from p2pfl.gossip.round.enrolled import NO_SESSION
from p2pfl.gossip.round.keyring import Keyring
from p2pfl.gossip.round.release import Released
from p2pfl.gossip.round.release_proof import verified_release
from p2pfl.gossip.round.rules import RoundConfig
from p2pfl.gossip.round.secure_sum import MaskTerms
from p2pfl.gossip.transfers import MIN_RATE

LAST_STAGES = 2
"""How many more stages a peer searches once a group's sum is over or cannot succeed: time to ask two members. A
guess."""
LONGEST_HOLD = 40
"""The longest wait for a group that is still summing, as a multiple of `deadlines.round`. In tests, one liar delayed a
group by 23 times that deadline. An honest member's own deadlines end its sum, so this matters only with more liars than
may collude."""

_WINDOW = 1 << 18
"""No further chunk is requested once so many values (1 MiB) are under way or in memory."""
_MIN_WINDOW_CHUNKS = 2
"""So many chunks always fit into that window, however large they are."""
_MAX_COMING = 4
"""How many chunks are requested at a time: a link queues so many payloads, and drops further ones."""

OPENED = "announced"
"""The `WorkKey.step` of the computation that checks a chunk."""
_AT_ONCE = -inf
"""The `GroupAverage.look_at` of a group that has news, so that `due_groups` returns it whatever the time is."""


@dataclass
class Transfer:
    """The sending of an average by one source. Chunks are named by their numbers.

    Attributes:
        source: the sender's index in the list of members.
        released: the signed description of the average, with the number of chunks and their hashes.
        due: when it must have sent the next chunk; infinity if none is requested.
        coming: the chunks that were requested and have not come, with their sizes in values.
        checking: the chunks that came and are being checked, with their sizes.
        offered: the chunks that the source has begun to send.
    """

    source: int
    released: Released
    due: float = inf
    coming: dict[int, int] = field(default_factory=dict)
    checking: dict[int, int] = field(default_factory=dict)
    offered: set[int] = field(default_factory=set)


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
        step_timeout: float,
    ) -> None:
        self._plan = plan
        self._members = members
        self._failures = failures
        self._round = round
        self._step_timeout = step_timeout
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

        self._deadlines = _Deadlines(now, step_timeout, plan.deadlines.round, plan.training_timeout(round))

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
        self._next_question_at = now + self._step_timeout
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
        after_retries = now + REPEATS * self._step_timeout
        if self._plan.takes_mean(self._round):
            # A peer that leaves a group out gets another mean than the rest. So a failed source never shortens the
            # wait.
            self._deadlines.usual = max(after_retries, self._deadlines.usual)
        else:
            self._deadlines.usual = after_retries


@dataclass
class GroupAverage:
    """What is here of one group's average.

    Attributes:
        members: the members of the group.
        parameters: how many values the average has.
        search: finds a source, or gives up.
        transfer: the download from the present source; None while there is no source.
        parts: the verified chunks, float32 [values] each, by the index of their first value in the average.
        requested: the index of the first value that was not requested.
        weight: the total weight of the group's members, in units of 1 / WEIGHT_ONE; 0 before chunk 0 is here.
        survivors: the members whose vectors are in the average.
        look_at: the time at which the fetcher must next process this group; minus infinity for at once. So it
            need not go through all groups after each message.
    """

    members: tuple[int, ...]
    parameters: int
    search: SourceSearch
    transfer: Transfer | None = None
    parts: dict[int, Vector] = field(default_factory=dict)
    requested: int = 0
    weight: int = 0
    survivors: tuple[int, ...] = ()
    look_at: float = -inf

    @property
    def counts(self) -> bool:
        """Whether this group takes part in the combination: its average is here, or may still come."""
        return not self.search.has_given_up

    @property
    def is_whole(self) -> bool:
        """Whether all of it has come and is checked."""
        is_under_way = self.transfer is not None and bool(self.transfer.coming or self.transfer.checking)
        return self.requested == self.parameters and not is_under_way

    @property
    def is_awaited(self) -> bool:
        """Whether it counts, and is not all here yet."""
        return self.counts and not self.is_whole

    def sizes(self) -> list[int]:
        """Return how many values each chunk has that is requested or in memory."""
        under_way = [] if self.transfer is None else [*self.transfer.coming.values(), *self.transfer.checking.values()]
        return [*under_way, *map(len, self.parts.values())]

    def next_deadline(self, now: float) -> float:
        """Return when something is next due; infinity if nothing is."""
        if not self.is_awaited:
            return inf
        times = self.search.wake_times if self.transfer is None else (self.transfer.due,)
        return min([at for at in times if now < at], default=inf)

    def request_chunks(self, transfer: Transfer, due: float) -> list[int]:
        """Return the next chunks for which there is room, and mark them as requested. The first must come by `due`."""
        requests = []
        chunks = transfer.released.format.chunks
        while self.requested < self.parameters and self._has_room(transfer):
            # Find the chunk with the first missing value. After a change of source, it may begin before that value.
            chunk = next(each for each in range(chunks) if self._end_of(each, chunks) > self.requested)
            first, end = bounds(self.parameters, chunks, chunk)
            if not transfer.coming:
                transfer.due = due
            transfer.coming[chunk] = end - first
            self.requested = end
            requests.append(chunk)
        return requests

    def _end_of(self, chunk: int, chunks: int) -> int:
        _, end = bounds(self.parameters, chunks, chunk)
        return end

    def _has_room(self, transfer: Transfer) -> bool:
        sizes = self.sizes()
        has_room_in_window = len(sizes) < _MIN_WINDOW_CHUNKS or sum(sizes) < _WINDOW
        return len(transfer.coming) < _MAX_COMING and has_room_in_window

    def add_part(self, transfer: Transfer, chunk: int, values: Vector, weight: int) -> None:
        """Keep a verified chunk's `values`, float32 [its size]. `weight` is what it states as the group's weight."""
        del transfer.checking[chunk]
        first, _ = bounds(self.parameters, transfer.released.format.chunks, chunk)
        self.parts[first] = values
        # All peers must use the same weight, so only chunk 0 decides. A liar could put another weight into each chunk,
        # and choose which one reaches a peer first.
        if chunk == 0:
            self.weight = weight

    def reject(self, transfer: Transfer, chunk: int, now: float) -> None:
        """Let the transfer fail, because a chunk contradicts its proof. Another member has to send it."""
        self.search.rule_out(transfer.source)
        # The chunk now looks overdue, so the caller ends this transfer as it does after any timeout.
        transfer.coming[chunk] = transfer.checking.pop(chunk)
        transfer.due = now

    def part_at(self, index: int) -> Vector | None:
        """Return what is here from this index to the end of its part; None if nothing is."""
        for first, values in self.parts.items():
            if first <= index < first + len(values):
                return values[index - first :]
        return None

    def drop_parts_before(self, index: int) -> None:
        """Forget the parts that end before this index, because they are combined."""
        self.parts = {first: part for first, part in self.parts.items() if first + len(part) > index}

    def end_transfer(self, combined: int) -> None:
        """Forget the source. The next one has to send everything from the first missing value on.

        The first `combined` values are not missing: they have been combined with those of the other groups already.
        """
        self.transfer = None
        self.requested = combined
        while (part := self.part_at(self.requested)) is not None:
            self.requested += len(part)
        # The parts beyond that gap will be sent again.
        self.parts = {first: part for first, part in self.parts.items() if first < self.requested}


class MedianFetcher:
    """Fetches the groups' averages of one round at a time.

    Args:
        members: what is known of the others.
        keyring: checks signatures.
        masks: how vectors are masked; None if they are summed in the clear.

    Attributes:
        round: the round whose averages are being fetched; None if there is none.
        groups: what is here of each group's average.
        is_stopped: whether no further chunk is wanted.
    """

    def __init__(self, plan: GroupPlan, members: Members, keyring: Keyring, masks: MaskTerms | None) -> None:
        self._plan = plan
        self._members = members
        self._keyring = keyring
        self._masks = masks
        self._failures: Counter[int] = Counter()
        """How often each member did not send what it had proved. Those with the fewest failures are asked first."""
        self._are_most_ahead = False
        """Whether most members were in a later round when `due_groups` last looked. Then the waits are shorter."""

        # `begin` sets the rest anew for each round.
        self.round: Round | None = None
        self.groups: list[GroupAverage] = []
        self.is_stopped = False
        self._terms: tuple[RoundConfig, ...] = ()
        """The rules of each group's sum, against which proofs are checked."""
        self.group_of: dict[int, GroupAverage] = {}
        """By member, the average of its group."""
        self._now = 0.0
        self._step_timeout = 0.0

    @property
    def wakes_at(self) -> float | None:
        """When the next group is due, if nothing comes in before."""
        return min([group.look_at for group in self.groups if self._now < group.look_at < inf], default=None)

    def begin(self, round: Round, now: Seconds, step_timeout: float) -> None:
        """Begin with a round. `step_timeout` is how many seconds to wait for one answer."""
        plan = self._plan
        self.round = round
        self.is_stopped = False
        self._now = now
        self._step_timeout = step_timeout
        self._terms = plan.all_terms(round)
        self.groups = []
        for terms in self._terms:
            search = SourceSearch(
                plan, self._members, self._failures, group=terms.group, round=round, now=now, step_timeout=step_timeout
            )
            self.groups.append(GroupAverage(terms.group, plan.parameters, search))
        self.group_of = {who: group for group in self.groups for who in group.members}

    def end(self) -> None:
        """Forget the round."""
        self.round = None
        self.groups = []
        self.group_of = {}

    # Requests

    def due_groups(self, now: Seconds) -> list[GroupAverage]:
        """Return the groups that have news or whose deadline has come. With many groups, most inputs concern one."""
        self._now = now
        if self.round is None or self.is_stopped:
            return []
        are_most_ahead = 2 * self._members.reached(Round(self.round + 1)) > len(self._plan.roster)
        while self._members.recently_changed:
            self._wake_group_of(self._members.recently_changed.pop())
        if are_most_ahead != self._are_most_ahead:  # That changes the deadlines of all groups.
            self._are_most_ahead = are_most_ahead
            return self.groups
        return [group for group in self.groups if group.look_at <= now]

    def _wake_group_of(self, place: int) -> GroupAverage | None:
        """Return a member's group, and make it due."""
        if (group := self.group_of.get(place)) is not None:
            group.look_at = _AT_ONCE
        return group

    def request(self, groups: list[GroupAverage], combined: int, now: Seconds) -> list[Effect]:
        """Request what is missing of these groups' averages, whose first `combined` values are no longer needed."""
        effects: list[Effect] = []
        for group in groups:
            if group.is_awaited:
                effects += self._request_from(group, combined, now)
            group.look_at = group.next_deadline(now)
        return effects

    def _request_from(self, group: GroupAverage, combined: int, now: Seconds) -> list[Effect]:
        """Request a group's next chunks from its source; without a working source, ask a member for the proof."""
        transfer = group.transfer
        if transfer is not None:
            if self._members[transfer.source].linked and now < transfer.due:
                chunks = group.request_chunks(transfer, due=now + self._step_timeout)
                return [self._want(transfer.source, transfer.released.session, chunk) for chunk in chunks]
            group.search.lose_source(transfer.source, now)
            group.end_transfer(combined)
        who = group.search.next_to_ask(now, are_most_ahead=self._are_most_ahead)
        return [] if who is None else [self._want(who, NO_SESSION, chunk=0)]

    def _want(self, who: int, session: bytes, chunk: int) -> Effect:
        """Return a request for a chunk of a session's average. With `NO_SESSION`, it asks for the proof instead."""
        round = Round(0) if self.round is None else self.round
        return Send(self._plan.roster[who], Want(self._plan.charter, round, session, Part.ANNOUNCED, chunk))

    def free(self, combined: int) -> None:
        """Forget the first `combined` values of all averages, which makes room for further chunks."""
        for group in self.groups:
            group.drop_parts_before(combined)
            group.look_at = _AT_ONCE

    # Answers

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
        if transfer is None or transfer.source != place or self.is_stopped:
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
            transfer.due = max(transfer.due, now + self._step_timeout + chunk.length / MIN_RATE)

    def received(self, place: int, chunk: Chunk, payload: Block, now: Seconds) -> list[Effect]:
        """Have a chunk checked against its proof and decoded; `on_opened` takes the answer."""
        transfer = self._transfer_of(place, chunk)
        if transfer is None:
            return []
        number = chunk.chunk
        transfer.checking[number] = transfer.coming.pop(number)
        transfer.due = now + self._step_timeout if transfer.coming else inf
        key = WorkKey(OPENED, self.round, number, place)
        return [Compute(key, partial(_opened, transfer.released, number, payload), len(payload))]

    def on_opened(self, sender: int, opened: object) -> None:
        """Keep a chunk that a worker has checked, or drop its sender as the source and raise `Malformed`."""
        if not isinstance(opened, _Opened):
            return
        group = self._wake_group_of(sender)
        if group is None or group.transfer is None or group.transfer.released is not opened.released:
            return  # Its transfer has ended meanwhile.
        if opened.values is None:
            group.reject(group.transfer, opened.chunk, self._now)
            raise Malformed("sent a part of an average that contradicts its proof")
        group.add_part(group.transfer, opened.chunk, opened.values, opened.weight)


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


class _Deadlines:
    """The two times at which a search gives up.

    Attributes:
        usual: at first as late as members wait for a slow one. It is put off while the group is still summing.
        short: is set when the average either exists already or never will, so that only a few more questions are
            worthwhile. Infinite while it is not set.
    """

    def __init__(self, now: float, step_timeout: float, round_seconds: float, training_seconds: float) -> None:
        self.usual = now + training_seconds + round_seconds + LONGEST_SUM * step_timeout
        self.short = inf
        self._last_questions_seconds = LAST_STAGES * step_timeout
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
