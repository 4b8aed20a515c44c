"""The rule of `deadlines.reconnect` for groups, stars and neighbors: a member that is *busy* is not given up.

A member on a thin link needs minutes for a model, and one behind a firewall loses its connections now and then. A
timeout that suits both would make every crash expensive. So timeouts stay short, and run only while nobody is busy:

* A payload from the member is coming in.
* Its pings report a transfer: it receives from this peer or from a third member.
* It has missed a heartbeat, so its link is congested or about to close.
* Its link has closed, and its time to dial again is not over.

A malicious member can be busy forever. So each wait has a hard limit, which is fixed when it begins, from the model's
size. Nothing that is recorded here moves such a limit.

After a new link, the members of a sum ask for what they lack. Without masks, and in settling, a ping says whether its
sender has the receiver's update, and the receiver sends those of its last two rounds that are missing.

A member that has missed rounds is awaited by its group while it is busy fetching an average, and gets no results of
later rounds meanwhile. If it holds up a round for over `deadlines.round` and then takes no part, it meets the back-off
of a member that hangs. If a link breaks, it asks again; for a member without a newer average, only once. A running sum
does not wait for the vote or the result of a member that has restarted into the next round.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass

from p2pfl.core.ids import PeerId, Round
from p2pfl.core.machine import BulkOffered, BulkReceived, BulkSkipped, Input, LinkDown, LinkUp, Received
from p2pfl.core.terms import Deadlines
from p2pfl.core.trace import Waiting, WaitingForReturn
from p2pfl.core.wire import Activity, Bye, LinkReport, Ping
from p2pfl.gossip.membership import NO_ROUND

MIN_RATE = 64 * 1024.0
"""Bytes a second below which a transfer counts as failed; a guess."""
_SILENT_BEATS = 1.5
"""A member that was not heard for so many heartbeats has missed one."""
_LULL_BEATS = 3
"""A member stays busy for so many heartbeats more. In that time a neighbor notices a silence, and reports it."""


def longest_transfer(parameters: int, models: int) -> float:
    """Return the seconds in which so many models of float32 pass the slowest link that is supported."""
    return models * 4 * parameters / MIN_RATE


@dataclass
class _Link:
    """What a peer knows of one member's link.

    Attributes:
        heard_at: when the member last sent anything.
        lost_at: when the link closed; None while it is open.
        sent_until: when the member's last payload ended; infinity while one is coming in.
        busy_at: when it last returned or reported a transfer.
        round, activity, report: those of its last ping.
        has_left: whether it has said goodbye on this link.
    """

    heard_at: float
    lost_at: float | None = None
    sent_until: float = -math.inf
    busy_at: float = -math.inf
    round: Round = NO_ROUND
    activity: Activity | None = None
    report: LinkReport = LinkReport.IDLE
    has_left: bool = False


class Transfers:
    """Tracks which members are busy. Without `deadlines.reconnect` none ever is, and both attributes are 0.

    Attributes:
        lull: the seconds for which a member stays busy after the last sign of it.
        longest_outage: the seconds from the start of an outage until its member is given up.
    """

    def __init__(self, deadlines: Deadlines) -> None:
        self._reconnect = deadlines.reconnect or 0.0
        self._silent_after = _SILENT_BEATS * deadlines.heartbeat
        self.lull = _LULL_BEATS * deadlines.heartbeat if self._reconnect else 0.0
        self.longest_outage = deadlines.silence + deadlines.heartbeat + self._reconnect if self._reconnect else 0.0
        self._links: dict[PeerId, _Link] = {}
        self._given_up: set[PeerId] = set()
        self._now = 0.0
        self._started_at = math.inf

    def record(self, input: Input, now: float) -> None:
        """Take note of an input and its time, to which all answers refer. It does no harm to record one twice."""
        self._now = now
        if not self._reconnect:
            return
        self._started_at = min(self._started_at, now)
        if not isinstance(input, (Received, BulkOffered, BulkReceived, BulkSkipped, LinkUp, LinkDown)):
            return
        link = self._links.get(input.peer)
        if link is None:
            if input.peer in self._given_up:
                return
            link = self._links[input.peer] = _Link(now, lost_at=-math.inf)
        if now > link.heard_at + self._silent_after:
            link.busy_at = now
        link.heard_at = now
        match input:
            case Received(_, Ping(_, round, activity, report)):
                link.round, link.activity, link.report = round, activity, report
                if report & (LinkReport.RECEIVING | LinkReport.NEIGHBOR_BUSY):
                    link.busy_at = now
            case Received(_, Bye()):
                link.has_left = True
            case BulkOffered():
                link.sent_until = math.inf
            case BulkReceived() | BulkSkipped():
                link.sent_until = now
            case LinkUp(peer):  # A payload may have begun already.
                self._links[peer] = _Link(now, sent_until=link.sent_until, busy_at=now)
            case LinkDown() if link.lost_at is None:
                link.lost_at = now
                # If its goodbye has overtaken a payload, it stays to repeat that.
                link.has_left = link.has_left and link.sent_until < math.inf
                link.sent_until = -math.inf

    def give_up(self, peer: PeerId) -> None:
        """Never wait for a member again, because it is excluded or has ended the job."""
        self._given_up.add(peer)
        self._links.pop(peer, None)

    def busy_until(self, peer: PeerId, round: Round | None = None) -> float:
        """Return until when a member is busy, as far as is known now; a time in the past if it is not.

        With `round`, the reports of a member that is in a later round do not count.
        """
        link = self._links.get(peer)
        if link is None:
            return -math.inf
        if link.lost_at is not None:
            return -math.inf if link.has_left else link.lost_at + self._reconnect
        if round is not None and link.round > round:
            return link.sent_until + self.lull
        return math.inf if self._is_silent(link) else max(link.sent_until, link.busy_at) + self.lull

    def _is_silent(self, link: _Link) -> bool:
        return self._now > link.heard_at + self._silent_after

    def is_busy(self, peer: PeerId, round: Round | None = None) -> bool:
        """Return whether a member moves bytes or dials again; see `busy_until`."""
        return self._now < self.busy_until(peer, round)

    def may_return(self, peer: PeerId) -> bool:
        """Return whether a member has lost its link, however long ago, and has not left for good."""
        link = self._links.get(peer)
        return link is not None and link.lost_at is not None and not link.has_left

    def is_dialing(self, peer: PeerId) -> bool:
        """Return whether a member has lost its link, and still has time to connect again."""
        return self.may_return(peer) and self.is_busy(peer)

    def narrow_wait(self, waiting: Waiting, members: Iterable[tuple[str, PeerId]]) -> Waiting:
        """Return the wait to report. Members that dial again are named alone, because their time is much shorter."""
        if not waiting.training or not waiting.missing:
            return waiting
        due = {
            name: self.busy_until(peer) for name, peer in members if self.is_dialing(peer) and name in waiting.missing
        }
        if not due:
            return waiting
        seconds = min(waiting.seconds, max(due.values()) - self._now)
        return WaitingForReturn(waiting.round, tuple(due), waiting.needed, seconds, training=True)

    def is_heard(self, peer: PeerId) -> bool:
        """Return whether a member is linked, and has missed no heartbeat."""
        link = self._links.get(peer)
        return link is not None and link.lost_at is None and not self._is_silent(link)

    def may_be_dialing(self, peer: PeerId) -> bool:
        """Return whether this peer has started too recently to know if a member without a link is gone."""
        is_unknown = peer not in self._links and peer not in self._given_up
        return is_unknown and self._started_at <= self._now < self._started_at + self._reconnect

    def has_trained(self, peer: PeerId, round: Round) -> bool:
        """Return whether a member's last ping says that it has its update of a round. A restart undoes that."""
        link = self._links.get(peer)
        return link is not None and link.round == round and link.activity is Activity.WAITING

    def is_behind(self, peer: PeerId, round: Round) -> bool:
        """Return whether a member's last ping is of an earlier round."""
        return peer in self._links and self._links[peer].round < round

    def is_sending(self, peer: PeerId, within: float = 0.0) -> bool:
        """Return whether a member's payload is coming in, even a refused one, or has ended within so many seconds."""
        return peer in self._links and self._now < self._links[peer].sent_until + within

    def report(self, neighbors: Iterable[PeerId] = ()) -> LinkReport:
        """Return what this peer's pings say of itself, and of these neighbors, which may have no link to each other."""
        if any(link.sent_until == math.inf for link in self._links.values()):
            return LinkReport.RECEIVING
        return LinkReport.NEIGHBOR_BUSY if any(map(self._is_busy_itself, neighbors)) else LinkReport.IDLE

    def _is_busy_itself(self, peer: PeerId) -> bool:
        # `NEIGHBOR_BUSY` is not passed on, or two peers would keep each other busy.
        link = self._links.get(peer)
        if link is None or link.lost_at is not None:
            return self.is_dialing(peer)
        return LinkReport.RECEIVING in link.report or self._is_silent(link)
