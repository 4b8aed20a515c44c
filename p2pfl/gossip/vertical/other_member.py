"""What a member that runs a script knows of one other member, and the messages that it sends to it.

`machine.py` keeps an `OtherMember` for each. Between the two, bytes travel in two *streams*, one for each direction,
cut into *pieces* (`stream.py`). Each also sends a `Status`, which confirms pieces and says whether its script still
runs. An *attempt* is one run of all members' scripts, and an *incarnation* is the random name of a member's process.
"""

from dataclasses import dataclass, field

from p2pfl.gossip.vertical.messages import State, Status
from p2pfl.gossip.vertical.stream import Incoming, Outgoing, Piece

RESEND = 60.0
"""Seconds without a confirmation after which pieces count as lost, although the link seems to be up."""


@dataclass
class OtherMember:
    """What this member knows of another one.

    Attributes:
        incarnations: all that it has shown, the present one last.
        attempt, state: as in its last `Status`.
        written: how many bytes its script has written for this member in all. It says so only when that has ended.
        heard_at: when that status came.
        progressed_at: when a piece was last sent to it, or confirmed by it.
        sent_status: the last status that it was sent; None if the next one is to be sent even if it is the same.
    """

    name: str
    incarnations: list[bytes] = field(default_factory=list)
    attempt: bytes = b""
    state: State = State.RUNNING
    written: int = 0
    is_linked: bool = False
    heard_at: float = 0.0
    progressed_at: float = 0.0
    sent_status: Status | None = None
    outgoing: Outgoing = field(default_factory=Outgoing)
    incoming: Incoming = field(default_factory=Incoming)

    def has_ended(self, attempt: bytes) -> bool:
        """Return whether its script is done or has failed, in this attempt."""
        return self.attempt == attempt and self.state != State.RUNNING

    def can_send_more(self) -> bool:
        """Return whether bytes may still come from it, after its script has ended."""
        has_all_arrived = self.incoming.received >= self.written
        is_gone = self.state == State.FAILED and not self.is_linked
        return not has_all_arrived and not is_gone

    def note_link(self, *, is_up: bool) -> None:
        """Note that the link has come or gone. The last status and unconfirmed pieces may be lost, so they go again."""
        self.is_linked = is_up
        self.sent_status = None
        self.outgoing.rewind()

    def note_status(self, status: Status, attempt: bytes, now: float) -> None:
        """Take its status. Its confirmation of pieces counts only if it is in this member's `attempt`."""
        self.attempt = status.attempt
        self.state = status.state
        self.written = status.written
        if status.attempt == attempt:
            if status.received > self.outgoing.confirmed:
                self.progressed_at = now
            self.outgoing.confirm(status.received, status.limit)

    def begin_attempt(self) -> None:
        """Drop both streams."""
        self.outgoing = Outgoing()
        self.incoming = Incoming()

    def repeat(self, now: float) -> None:
        """Have the status and overdue pieces sent again."""
        self.sent_status = None
        if now - self.progressed_at > RESEND:
            self.outgoing.rewind()

    def due_status(self, incarnation: bytes, attempt: bytes, state: State) -> Status | None:
        """Return this member's status, and count it as sent; None if it was sent already."""
        # The total only matters once it is final. Until then it stays 0, so that not every write changes the status.
        written = 0 if state == State.RUNNING else self.outgoing.written
        status = Status(incarnation, attempt, state, written, self.incoming.received, self.incoming.limit)
        if status == self.sent_status:
            return None
        self.sent_status = status
        return status

    def due_pieces(self, attempt: bytes, now: float) -> list[Piece]:
        """Return the pieces to send now, and count them as sent. There are none while it is in another attempt."""
        pieces = self.outgoing.due() if self.attempt == attempt else []
        if pieces:
            self.progressed_at = now
        return pieces
