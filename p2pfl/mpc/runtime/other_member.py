"""The state of this member's exchange with one other member in a vertical job. `machine.py` keeps one for each.

Each member runs a *script*, its side of the job's protocol, which writes bytes to the others and reads theirs. Between
two members, bytes travel in two *streams*, one for each direction, cut into *pieces* (`stream.py`). Each member also
sends a `Status`, which confirms pieces and says whether its script still runs. An *attempt* is one run of all members'
scripts, and an *incarnation* is the random name of a member's process, which changes with each restart.
"""

from dataclasses import dataclass, field

from p2pfl.mpc.runtime.messages import State, Status
from p2pfl.mpc.runtime.stream import Incoming, Outgoing, Piece

RESEND = 60.0
"""Seconds without a confirmation after which pieces count as lost, although the link seems to be up."""


@dataclass
class OtherMember:
    """What this member knows of another one.

    Attributes:
        incarnations: the other member's incarnations so far, the present one last.
        attempt, state: as in the last `Status` from the other member.
        written: how many bytes the other's script has written for this member in all; 0 until that script has ended.
        heard_at: when the last status came.
        progressed_at: when this member last sent a piece, or got one confirmed.
        awaited_since: since when this member has needed the other and got no data from it; None if it does not wait.
        sent_status: the last status that this member sent; None if the next one is to be sent even if it is the same.
    """

    name: str
    incarnations: list[bytes] = field(default_factory=list)
    attempt: bytes = b""
    state: State = State.RUNNING
    written: int = 0
    is_linked: bool = False
    heard_at: float = 0.0
    progressed_at: float = 0.0
    awaited_since: float | None = None
    sent_status: Status | None = None
    outgoing: Outgoing = field(default_factory=Outgoing)
    incoming: Incoming = field(default_factory=Incoming)

    def has_ended(self, attempt: bytes) -> bool:
        """Return whether the other's script is done or has failed, in this attempt."""
        return self.attempt == attempt and self.state != State.RUNNING

    def can_send_more(self) -> bool:
        """Return whether bytes may still come from the other member, after its script has ended."""
        has_all_arrived = self.incoming.received >= self.written
        is_gone = self.state == State.FAILED and not self.is_linked
        return not has_all_arrived and not is_gone

    def note_link(self, *, is_up: bool) -> None:
        """Note that the link has come or gone. The last status and unconfirmed pieces may be lost, so they go again."""
        self.is_linked = is_up
        self.sent_status = None
        self.outgoing.rewind()

    def note_status(self, status: Status, attempt: bytes, now: float) -> None:
        """Record the other's status. Its confirmation of pieces counts only if both are in the same `attempt`."""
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
        self.awaited_since = None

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
        """Return the pieces to send now, and count them as sent. None are sent to a member in another attempt."""
        pieces = self.outgoing.due() if self.attempt == attempt else []
        if pieces:
            self.progressed_at = now
        return pieces
