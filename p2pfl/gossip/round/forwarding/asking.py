"""Asks the other members for an upload that this peer has to sum, and that its uploader does not send.

An *upload* is one chunk of a member's vector. The uploader signs its hash, so anybody can verify a copy. If an upload
is overdue, this peer asks all *third members*, those other than the uploader and itself. Each fetches the upload
(`fetching.py`) and forwards a copy, or answers that the uploader withholds it.

While a copy may still come, `holdings.forwarding.is_asking` keeps this peer from telling the group which uploads it has
got. Otherwise the uploader would be left out of the sum. `stages/forward.py` calls this file.
"""

from p2pfl.core.machine import Effect, Send
from p2pfl.core.wire import Part, Want
from p2pfl.gossip.round.chunks import Hashed
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.forwarding.waits import await_askers, usual_wait
from p2pfl.gossip.round.payloads.chunk_store import ChunkStore

_Upload = tuple[int, int]
"""The number of a chunk, and its uploader."""


class Asking:
    """One peer's requests to third members, in one session.

    Attributes:
        hashing: the copies that have come and are being hashed, each as (third member, chunk, uploader).
    """

    def __init__(self, holdings: ChunkStore) -> None:
        self.context = holdings.context
        self.holdings = holdings
        self.enrolled = holdings.enrolled
        self.hashing: set[tuple[int, int, int]] = set()
        self._idle_since: dict[_Upload, float] = {}
        """Since when an upload has been neither here nor under way, although its uploader has signed its hash."""
        self._asked: set[_Upload] = set()
        """The uploads that this peer has asked the third members for, and still lacks."""
        self._failed_thirds: set[tuple[int, int]] = set()
        """The pairs (third member, uploader) where the third member could not deliver, and is asked no more."""

    def advance(self, *, is_repeated: bool) -> list[Effect]:
        """Ask for the uploads that have become overdue. `is_repeated` says that it is time to repeat lost requests."""
        holdings = self.holdings
        # `Wait.COLLECT` is the deadline for all uploads. It matters until this peer has closed its list of them.
        are_all_overdue = not holdings.is_closed and self.context.deadlines.is_over(Wait.COLLECT)
        if not (is_repeated or are_all_overdue or self._asked):
            return []
        lacking = holdings.lacking()
        self._asked.intersection_update(lacking)
        effects: list[Effect] = []
        for chunk, uploader in lacking:
            if (chunk, uploader) in self._asked:
                if is_repeated:
                    effects += self._ask_thirds(chunk, uploader)
            elif are_all_overdue or self._is_overdue(chunk, uploader):
                effects += self._ask_first_time(chunk, uploader)
        holdings.forwarding.is_asking = self._may_copy_still_come()
        return effects

    def _ask_first_time(self, chunk: int, uploader: int) -> list[Effect]:
        """Ask for an upload, and make the round wait until even the slowest honest third member will have answered."""
        deadlines = self.context.deadlines
        self._asked.add((chunk, uploader))
        answers_due_at = self.holdings.forwarding.answered_at
        deadlines.set(Wait.FORWARD, answers_due_at - deadlines.now)
        await_askers(self.holdings)  # puts off the proposal of whose uploads are summed
        return self._ask_thirds(chunk, uploader)

    def _may_copy_still_come(self) -> bool:
        """Return whether an answer is worth waiting for. It is not once the group has voted on whose uploads count."""
        context = self.context
        thirds = {who for _, uploader in self._asked for who in self._thirds(uploader)}
        # A member that has not uploaded itself may never have begun the session, and then it does not answer.
        may_answer = any(context.is_here(who) and self.holdings.uploads.has_signed(who) for who in thirds)
        return may_answer and self.holdings.certificate is None and not context.deadlines.is_due(Wait.FORWARD)

    def _is_overdue(self, chunk: int, uploader: int) -> bool:
        """Return whether an upload cannot come for lack of a link, or has been idle for longer than usual."""
        context = self.context
        now = self.context.deadlines.now
        if uploader not in context.linked:
            return True
        if not self.holdings.uploads.has_signed(uploader) or uploader in context.traffic.coming:
            self._idle_since.pop((chunk, uploader), None)
            return False
        return now >= self._idle_since.setdefault((chunk, uploader), now) + usual_wait(self.holdings, chunk)

    def _ask_thirds(self, chunk: int, uploader: int) -> list[Effect]:
        """Ask each third member for an upload, unless something from it is coming in or being hashed."""
        terms = self.context.terms
        want = Want(terms.charter, terms.round, self.enrolled.id, Part.FORWARDED, chunk, uploader)
        effects: list[Effect] = []
        for who in self._thirds(uploader):
            if who not in self.context.traffic.coming and (who, chunk, uploader) not in self.hashing:
                effects.append(Send(terms.roster[who], want))
        return effects

    def _thirds(self, uploader: int) -> list[int]:
        """Return the members that may still forward an uploader's chunks to this peer."""
        others = (who for who in self.enrolled.members if who not in (uploader, self.context.terms.me))
        return [who for who in others if who in self.context.linked and (who, uploader) not in self._failed_thirds]

    # Answers

    def take_withheld(self, sender: int, uploader: int) -> None:
        """Take a third member's answer that the uploader withholds its upload from that member, too."""
        if sender in self.enrolled.members and any(uploader == who for _, who in self._asked):
            self._failed_thirds.add((sender, uploader))

    def awaits(self, sender: int, chunk: int, uploader: int) -> bool:
        """Return whether this peer wants a third member's copy. It takes several at once, since some may be false."""
        if (sender, chunk, uploader) in self.hashing or (chunk, uploader) not in self._asked:
            return False
        return sender in self._thirds(uploader) and self.holdings.uploads.has_signed(uploader)

    def take_copy(self, sender: int, chunk: int, uploader: int, copy: Hashed | None) -> None:
        """Keep a third member's copy, now that it is hashed. `copy` is None if the hash is not the signed one."""
        self.hashing.discard((sender, chunk, uploader))
        if copy is None:
            # The third member may have forged it, so the uploader is not blamed.
            self._failed_thirds.add((sender, uploader))
        elif (chunk, uploader) in self.holdings.lacking():
            self.holdings.uploads.hashed[chunk, uploader] = copy
