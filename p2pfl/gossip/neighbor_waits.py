"""How long a peer on a fixed graph waits for each neighbor under `deadlines.training`: in stars, gossip and settling.

With one timeout for all, a hung member's neighbors would look hung to theirs. So pings say whether their sender starts,
trains or waits, and a neighbor's time runs from when it began with that. It starts anew only on progress, so a hung
member is awaited once. Reports can be false: whatever they say, `begin_wait` limits each round, and a neighbor that
has used up that limit gets one turn in a round until it delivers.
"""

import math
from collections import defaultdict
from dataclasses import dataclass
from typing import TYPE_CHECKING

from p2pfl.core.ids import PeerId, Round
from p2pfl.core.machine import BulkOffered, Input, LinkDown, LinkUp, Received
from p2pfl.core.terms import Deadlines
from p2pfl.core.terms.network import RECONNECT
from p2pfl.core.wire import Activity, Hello, Ping, Update
from p2pfl.gossip.membership import NO_ROUND
from p2pfl.gossip.transfers import Transfers, longest_transfer

if TYPE_CHECKING:
    import networkx as nx

TURNS = 3
"""A round waits for so many slow members in a row, of which each holds up the next. A guess."""
VOID_SUM = 4
"""By how many times `deadlines.round` a turn is longer than its local steps. A failing sum takes about that long."""


def longest_exchange(graph: "nx.Graph", parameters: int) -> float:
    """Return the seconds that a round's transfers may take at the member with the most neighbors."""
    return longest_transfer(parameters, models=1 + max(len(graph[node]) for node in graph))


@dataclass
class _Progress:
    """How far a neighbor has come, by its own reports.

    Attributes:
        round, activity: its furthest report.
        reported_at: when that came.
        trained_in: the last round whose local steps it has finished.
        since: when it began that activity.
        lost_at: when its link fell; infinity while it has one, and minus infinity before the first.
        back_at: when its link first came back since it last finished local steps; None if it has not.
        has_stalled: whether it has used up a round's limit, and has sent only greetings and pings since.
    """

    round: Round = NO_ROUND
    activity: Activity = Activity.STARTING
    reported_at: float = -math.inf
    trained_in: Round = NO_ROUND
    since: float = -math.inf
    lost_at: float = -math.inf
    back_at: float | None = None
    has_stalled: bool = False


class NeighborWaits:
    """One peer's deadlines for its neighbors.

    Args:
        start_timeout: how long a member waits for links before round 0.
        transfers: says which neighbors are busy. The caller keeps it up to date.
        exchange: the seconds of `longest_exchange`, which the limits allow for under `deadlines.reconnect`.
    """

    def __init__(
        self, deadlines: Deadlines, start_timeout: float | None, transfers: Transfers, exchange: float
    ) -> None:
        self.transfers = transfers
        self._exchange = exchange + transfers.longest_outage if deadlines.reconnect else 0.0
        self._reconnect = deadlines.reconnect or RECONNECT * deadlines.round
        self._deadlines = deadlines
        self._training_timeout = deadlines.training or 0.0
        self._start_timeout = start_timeout or self._training_timeout
        self._neighbors: defaultdict[PeerId, _Progress] = defaultdict(_Progress)
        self.activity = Activity.STARTING
        """What this peer reports of itself."""
        self._steps_began = 0.0
        self._own_seconds = 0.0
        """How long this peer's last local steps took. `deadlines.training` is what others may take beyond that."""
        self._round = NO_ROUND
        self._waits_since = math.inf
        self._limit = math.inf
        self._update_limits: dict[PeerId, float] = {}
        """By neighbor that has trained, the hard limit for its update of this round."""
        self._settling_limit = math.inf
        self._stalled_round = NO_ROUND
        """The last round whose limit was used up."""

    # This peer

    def begin_steps(self, now: float) -> None:
        """Note that this peer trains, unless it still does."""
        if self.activity is not Activity.TRAINING:
            self.activity = Activity.TRAINING
            self._steps_began = now
        self._waits_since = self._limit = math.inf
        self._update_limits = {}

    def end_steps(self, now: float) -> None:
        """Note that this peer has no more local steps to make in its round."""
        if self.activity is Activity.TRAINING:
            self._own_seconds = now - self._steps_began
        self.activity = Activity.WAITING

    def begin_wait(self, round: Round, now: float) -> None:
        """Start the clock that limits all waits of a round, unless it runs."""
        if round != self._round:
            self._round = round
            self._waits_since = now
            self._update_limits = {}
            limit = min(now + TURNS * self._turn, self._settling_limit)
            self._limit = max(limit, now + self._deadlines.round + self._exchange)

    def begin_settling(self, diameter: int, now: float) -> None:
        """Start one clock for all settling rounds, unless it runs."""
        self._settling_limit = min(self._settling_limit, now + self.longest_lag(diameter))

    def begin_last_wait(self, round: Round, diameter: int, now: float) -> None:
        """Start the clock of the last sum, unless it runs. It is as long as that of settling."""
        if round != self._round:
            self.begin_wait(round, now)
            self._limit = now + self.longest_lag(diameter)
            for neighbor in self._neighbors.values():  # Distant members have had no occasion to deliver anything.
                neighbor.has_stalled = False

    def longest_lag(self, diameter: int) -> float:
        """Return the seconds by which an honest member can end later. One d hops away can be d rounds behind."""
        return (TURNS + diameter) * self._turn

    @property
    def _turn(self) -> float:
        """The seconds for which one honest member can hold up a round."""
        timeout = max(self._training_timeout, self._start_timeout)
        return self._own_seconds + timeout + VOID_SUM * self._deadlines.round + self._exchange

    # Its neighbors

    def record(self, input: Input, own_round: Round, now: float) -> None:
        """Take note of a member's link or report. It does no harm to record an input twice."""
        self._note_stalled(now)
        if isinstance(input, Received | BulkOffered) and not isinstance(input.message, Hello | Ping):
            # A late message counts, too: a liar's honest neighbor is late, and must be awaited again.
            self._neighbors[input.peer].has_stalled = False
        match input:
            case Received(peer, Ping(_, round, activity)) if activity is not None:
                self._on_report(self._neighbors[peer], round, activity, own_round, now)
            case BulkOffered(peer, Update(round=round)):
                self._on_report(self._neighbors[peer], round, Activity.WAITING, own_round, now)
            case LinkUp(peer):
                self._on_link_up(self._neighbors[peer], now)
            case LinkDown(peer):
                neighbor = self._neighbors[peer]
                neighbor.lost_at = min(neighbor.lost_at, now)

    def _note_stalled(self, now: float) -> None:
        if now < self._limit or self._stalled_round == self._round:
            return
        self._stalled_round = self._round
        for peer, neighbor in self._neighbors.items():
            if not self.has_trained(peer, self._round):
                neighbor.has_stalled = True

    def _on_link_up(self, neighbor: _Progress, now: float) -> None:
        if neighbor.since == -math.inf:
            neighbor.since = now
        elif neighbor.lost_at < math.inf and neighbor.back_at is None:  # Flapping: only one return gains time.
            neighbor.back_at = now
        neighbor.lost_at = math.inf

    def _on_report(self, neighbor: _Progress, round: Round, activity: Activity, own_round: Round, now: float) -> None:
        round = Round(min(round, own_round + 1))  # Ever higher rounds would count as progress without end.
        if activity is Activity.WAITING and round > neighbor.trained_in:  # A later ping may have overtaken this report.
            neighbor.trained_in = round
            neighbor.since = now
            neighbor.back_at = None
        if (round, activity) > (neighbor.round, neighbor.activity):
            # A member whose steps hang follows its neighbors from round to round, which is no progress.
            if activity is not neighbor.activity:
                neighbor.since = now
            neighbor.round, neighbor.activity = round, activity
            neighbor.reported_at = now

    def round_of(self, peer: PeerId) -> Round:
        """Return the furthest round that a neighbor has reported, up to the one after this peer's."""
        return self._neighbors[peer].round

    def has_trained(self, peer: PeerId, round: Round) -> bool:
        """Return whether a neighbor says that it is past the local steps of a round."""
        neighbor = self._neighbors[peer]
        return (neighbor.round, neighbor.activity) >= (round, Activity.WAITING)

    def until(self, peer: PeerId) -> float:
        """Return until when a neighbor may take to make progress; a time in the past if it is gone or overdue."""
        neighbor = self._neighbors[peer]
        for_steps = self._own_seconds + self._training_timeout
        if neighbor.activity is Activity.TRAINING:
            deadline = neighbor.since + for_steps
        elif neighbor.activity is Activity.STARTING:
            deadline = neighbor.since + self._turn
        else:  # An honest neighbor ends its own wait a turn before this.
            deadline = neighbor.since + (TURNS + 1) * self._turn
        if neighbor.back_at is not None:  # After a restart, it waits for its links and repeats its steps.
            deadline = max(deadline, neighbor.back_at + self._deadlines.start + for_steps)
        if neighbor.has_stalled:
            deadline = min(deadline, self._waits_since + self._turn)
        return min(deadline, self._limit, neighbor.lost_at + self._reconnect)

    def first_link_due(self, peer: PeerId, since: float) -> float:
        """Return until when a member that is needed `since` then may open its first link; in the past if it had one."""
        return since + self._reconnect if self._neighbors[peer].lost_at == -math.inf else -math.inf

    def may_deliver(self, peer: PeerId, since: float, now: float) -> bool:
        """Return whether a member that is needed `since` then still has time, to make progress or its first link."""
        return now < max(self.until(peer), self.first_link_due(peer, since))

    def update_due(self, peer: PeerId, round: Round) -> float:
        """Return until when to wait for a neighbor's update or advert. Once it has trained, that is only a message."""
        if not self.has_trained(peer, round):
            return self.until(peer)
        sent_at = max(self._waits_since, self._neighbors[peer].reported_at)
        due = sent_at + RECONNECT * self._deadlines.round
        if self._exchange:
            limit = self._update_limits.setdefault(peer, due + self._exchange)  # A further report gains no time.
            due = min(max(due, self.transfers.busy_until(peer)), limit)
        return min(self.until(peer), due)
