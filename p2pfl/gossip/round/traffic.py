"""Keeps track of the payloads that a peer sends and receives in a round, so that none is sent or asked for twice."""

from dataclasses import dataclass, field

from p2pfl.core.wire import Chunk, Part
from p2pfl.gossip.transfers import MIN_RATE

MIN_WORK = 2.0**22
"""Values a second that every member can mask, cut or sum. A guess: a hundredth of what one core does."""
ANSWER_PAUSE = 0.05
"""Seconds in which a member gets one answer to the same request. A guess: shorter than any honest member's interval."""
_NEVER = -1.0
"""Stands for the time of the last answer to a request that has had none."""

Request = tuple[object, ...]
"""Identifies a request: the member, and what it is about. Examples: `(3, Part.RESULT, chunk)`, `(3, "have")`."""


@dataclass(frozen=True, slots=True)
class Transfer:
    """A payload that is coming in: its kind (`part`), its chunk, and the time at which it counts as failed."""

    part: Part
    chunk: int
    until: float


@dataclass
class Traffic:
    """The payloads that one peer exchanges in a round.

    Sending and receiving only leave a note here. `advance` is called with the current time, and dates these notes.

    Attributes:
        quiet_at: the last time at which a payload was coming in. It has been quiet since.
        has_new_payload: whether a payload began to come in, or arrived, since the last `advance`.
        coming: by sender, the payload that was accepted and has not fully arrived.
        answered: when each request was last answered.
        sent: the payloads that were sent since the last `advance`, each as the request that would ask for it.
        signed_at: by chunk, since when this peer has had the signed digest of a sum, but not the sum.
        fallback_requests: how often this peer has stopped relying on a result's signer, and asked any member for the
            sum. The count picks that member, so that all are asked in turn.
    """

    quiet_at: float
    has_new_payload: bool = False
    coming: dict[int, Transfer] = field(default_factory=dict)
    answered: dict[Request, float] = field(default_factory=dict)
    sent: set[Request] = field(default_factory=set)
    signed_at: dict[int, float] = field(default_factory=dict)
    fallback_requests: int = 0

    def accept(self, sender: int, chunk: Chunk, begins_by: float, sharing: int = 1) -> None:
        """Note that a payload is coming in. From `begins_by` on it must keep the lowest rate, divided by `sharing`."""
        self.coming[sender] = Transfer(chunk.part, chunk.chunk, begins_by + sharing * chunk.length / MIN_RATE)
        self.has_new_payload = True

    def arrive(self, sender: int) -> None:
        """Note that a sender's payload has arrived."""
        self.coming.pop(sender, None)
        self.has_new_payload = True

    def advance(self, now: float) -> None:
        """Date what was sent and received since the last call, and give up transfers that took too long."""
        # A payload that is on its way counts as an answer, so a request that crosses it does not get a second copy.
        self.answered.update(dict.fromkeys(self.sent, now))
        self.sent.clear()
        self.coming = {sender: transfer for sender, transfer in self.coming.items() if now < transfer.until}
        if self.coming or self.has_new_payload:
            self.quiet_at = now
            self.has_new_payload = False

    def may_answer(self, request: Request, now: float, pause: float) -> bool:
        """Return whether `pause` seconds have passed since this request was answered; if so, count it as answered."""
        if now < self.answered.get(request, _NEVER) + pause:
            return False
        self.answered[request] = now
        return True

    def drop_link(self, who: int) -> None:
        """Forget what was under way from and to a member whose link has closed, so that it may ask again at once."""
        self.coming.pop(who, None)
        self.answered = {(member, *about): at for (member, *about), at in self.answered.items() if member != who}


def usual_seconds(size: int) -> float:
    """Return the seconds in which so many bytes should arrive, at eight times the lowest rate; a guess."""
    return size / MIN_RATE / 8


def forwarding_seconds(size: int) -> float:
    """Return the seconds in which a third member relays a chunk of so many bytes, at the lowest rate.

    That takes three transfers: a chunk that may be ahead in the queue, this chunk to the third member, and from there
    on.
    """
    return 3 * size / MIN_RATE
