"""Fetches the averages of all groups in one round, so that `group_median.py` can take their median or mean.

For each group, the peer

1. asks that group's members, one after the other, for the *proof* of their average: the signed digests of its chunks.
   The first member to send a valid proof becomes the *source* (`source_search.py`);
2. requests the chunks from the source, a few at a time (`group_average.py`);
3. has a worker check each chunk against the proof.

`group_median.py` has the requests sent, and takes the checked chunks out of `groups`. The inbox brings the answers: a
proof to `on_proof`, and a chunk to `refusal`, `accepted` and `received`. A member's `place` is its index in the roster.
"""

from collections import Counter
from dataclasses import dataclass, replace
from functools import partial
from math import inf

import numpy as np

from p2pfl.core.errors import Malformed, RemoteError
from p2pfl.core.ids import Round, Seconds
from p2pfl.core.machine import Block, Compute, Effect, Send, Vector, WorkKey
from p2pfl.core.wire import Chunk, Part, Proof, Want
from p2pfl.gossip.group.group_average import GroupAverage, Transfer
from p2pfl.gossip.group.members import Members
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.group.source_search import SourceSearch
from p2pfl.gossip.round.chunks import bounds, digest
from p2pfl.gossip.round.enrolled import NO_SESSION
from p2pfl.gossip.round.keyring import Keyring
from p2pfl.gossip.round.release import Released
from p2pfl.gossip.round.release_proof import verified_release
from p2pfl.gossip.round.rules import RoundConfig
from p2pfl.gossip.round.secure_sum import MaskTerms
from p2pfl.gossip.round.traffic import MIN_RATE

OPENED = "announced"
"""The `WorkKey.step` of the computation that checks a chunk."""
_AT_ONCE = -inf
"""The `GroupAverage.look_at` of a group that has news, so that `due_groups` returns it whatever the time is."""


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
        self._stage = 0.0

    @property
    def wakes_at(self) -> float | None:
        """When the next group is due, if nothing comes in before."""
        return min([group.look_at for group in self.groups if self._now < group.look_at < inf], default=None)

    def begin(self, round: Round, now: Seconds, stage: float) -> None:
        """Begin with a round. `stage` is how many seconds to wait for one answer."""
        plan = self._plan
        self.round = round
        self.is_stopped = False
        self._now = now
        self._stage = stage
        self._terms = plan.all_terms(round)
        self.groups = []
        for terms in self._terms:
            search = SourceSearch(
                plan, self._members, self._failures, group=terms.group, round=round, now=now, stage=stage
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
                chunks = group.request_chunks(transfer, due=now + self._stage)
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
            transfer.due = max(transfer.due, now + self._stage + chunk.length / MIN_RATE)

    def received(self, place: int, chunk: Chunk, payload: Block, now: Seconds) -> list[Effect]:
        """Have a chunk checked against its proof and decoded; `on_opened` takes the answer."""
        transfer = self._transfer_of(place, chunk)
        if transfer is None:
            return []
        number = chunk.chunk
        transfer.checking[number] = transfer.coming.pop(number)
        transfer.due = now + self._stage if transfer.coming else inf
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
