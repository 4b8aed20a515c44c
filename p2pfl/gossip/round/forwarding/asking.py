"""Asks the other members for an upload that this peer has to sum, and that its uploader does not send.

An *upload* is one chunk of a member's vector. A *third member* is any other than the uploader and this peer. It fetches
the upload (`fetching.py`) and forwards it, or says that it is withheld. While that may still happen, this peer does not
sign whose uploads it has (`holdings.forwarding.is_asking`). `stages/forward.py` says why, and calls this file.
"""

from p2pfl.core.machine import Effect, Send
from p2pfl.core.wire import Part, Want
from p2pfl.gossip.round.chunks import Hashed
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.forwarding.waits import await_askers, usual_wait
from p2pfl.gossip.round.payloads.holdings import Holdings


class Asking:
    """One peer's requests to third members, in one session.

    Attributes:
        hashing: third member, chunk and uploader of the copies that have come, and are being hashed.
    """

    def __init__(self, holdings: Holdings) -> None:
        self.context = holdings.context
        self.holdings = holdings
        self.enrolled = holdings.enrolled
        self.hashing: set[tuple[int, int, int]] = set()
        self._idle_since: dict[tuple[int, int], float] = {}
        """By chunk and uploader, since when an upload has been signed for, and neither here nor under way."""
        self._asked: set[tuple[int, int]] = set()
        """Chunk and uploader of what this peer has asked the third members for, and still lacks."""
        self._asked_in_vain: set[tuple[int, int]] = set()
        """Third member and uploader, if the one forwards nothing of the other."""

    def advance(self, *, is_repeated: bool) -> list[Effect]:
        """Ask the third members for each upload that is overdue here; again if `is_repeated`, at regular intervals."""
        context = self.context
        holdings = self.holdings
        deadlines = self.context.deadlines
        effects: list[Effect] = []
        is_over = not holdings.is_closed and deadlines.is_over(Wait.COLLECT)
        if not (is_repeated or is_over or self._asked):
            return []
        lacking = holdings.lacking()
        self._asked.intersection_update(lacking)
        for chunk, uploader in lacking:
            is_asked = (chunk, uploader) in self._asked
            if is_asked and is_repeated:
                effects += self._ask_thirds(chunk, uploader)
            elif not is_asked and (is_over or self._is_overdue(chunk, uploader)):
                self._asked.add((chunk, uploader))
                deadlines.set(Wait.FORWARD, holdings.forwarding.answered_at - deadlines.now)
                await_askers(holdings)
                effects += self._ask_thirds(chunk, uploader)
        # A member that has not uploaded itself may never have begun the session, and then it does not answer.
        thirds = {who for _, uploader in self._asked for who in self._thirds(uploader)}
        is_awaited = any(context.is_here(who) and holdings.uploads.has_signed(who) for who in thirds)
        holdings.forwarding.is_asking = (
            is_awaited and holdings.certificate is None and not deadlines.is_due(Wait.FORWARD)
        )
        return effects

    def _is_overdue(self, chunk: int, uploader: int) -> bool:
        """Return whether an upload cannot come, or has been requested in vain for a stage."""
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
        return [who for who in others if who in self.context.linked and (who, uploader) not in self._asked_in_vain]

    # Answers

    def take_withheld(self, sender: int, uploader: int) -> None:
        """Wait no longer for a third member that this peer has asked."""
        if sender in self.enrolled.members and any(uploader == who for _, who in self._asked):
            self._asked_in_vain.add((sender, uploader))

    def awaits(self, sender: int, chunk: int, uploader: int) -> bool:
        """Return whether this peer wants a third member's copy. No member's copy stands in the way of another's."""
        if (sender, chunk, uploader) in self.hashing or (chunk, uploader) not in self._asked:
            return False
        return sender in self._thirds(uploader) and self.holdings.uploads.has_signed(uploader)

    def take_copy(self, sender: int, chunk: int, uploader: int, copy: Hashed | None) -> None:
        """Keep a third member's copy, now that it is hashed. None stands for one that the uploader has not signed."""
        self.hashing.discard((sender, chunk, uploader))
        if copy is None:
            # Substitution, and framing: a false copy neither enters the sum nor counts against the uploader.
            self._asked_in_vain.add((sender, uploader))
        elif (chunk, uploader) in self.holdings.lacking():  # It replaces a false one that the uploader has sent.
            self.holdings.uploads.hashed[chunk, uploader] = copy
