"""Logs whose updates were averaged in each training round, and what was clipped. `participation` counts from it.

Unlike the trace, this log is never cut. It records only what the peer knows for certain, so a lost line makes a count
less exact, and never wrong. It needs no fsync for that reason.
"""

import json
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pfl.core.charter import Charter
from p2pfl.core.ids import Round
from p2pfl.core.trace import TOO_FEW_TRAINED, Bounded, Bounding, Event, RoundEnded, SharedEvaluated
from p2pfl.core.upload_log import Resume
from p2pfl.node.disk.store import KEY_MODE, store_failed, write_atomic

if TYPE_CHECKING:
    from p2pfl.gossip.group.plan import GroupPlan

ROUNDS_FILE = "rounds.jsonl"
"""In the run folder: a `Header`, and then lines that add to the `Facts` of a round."""
FORMAT = 1
AVERAGED = "averaged"
TRAINED = "trained"
IDLE = "idle"
VALUES_CLIPPED = "values"


@dataclass(frozen=True)
class Header:
    """The first line of the log. `members` gives the order of the bits in `Facts`."""

    charter: str
    member: str
    members: list[str]
    rounds: int
    stops_early: bool
    format: int = FORMAT


@dataclass
class Facts:
    """What a peer knows of one round. Sets of members are bit masks; a member in none of them is unknown.

    Attributes:
        present: their updates were averaged.
        absent: their updates were not.
        resting: the schedule had them in no group, as happens with secure aggregation on a fixed graph.
        unheard: neighbors whose updates did not reach this peer, but may have reached others.
        idle: those that were in the sum without an update.
        marks: `AVERAGED` if this peer got an average, `TRAINED` or `IDLE` if the round is known to have had local
            steps or none, `VALUES_CLIPPED`, and the values of `Bounding`.
    """

    present: int = 0
    absent: int = 0
    resting: int = 0
    unheard: int = 0
    idle: int = 0
    marks: list[str] = field(default_factory=list)

    @property
    def updated(self) -> int:
        """The members that took part: they were in the sum with an update."""
        return self.present & ~self.idle

    def add(self, more: "Facts") -> None:
        """Merge another line about the same round, as when it is repeated after a restart."""
        self.present |= more.present
        self.resting |= more.resting
        self.idle |= more.idle
        self.absent = (self.absent | more.absent) & ~self.present & ~self.resting
        self.unheard = (self.unheard | more.unheard) & ~self.present
        self.marks += more.marks


def read_log(run: Path) -> tuple[Header | None, dict[int, Facts]]:
    """Return the header and the facts by round. The header is None without a log, as in runs of release 0.3."""
    try:
        first, *lines = (run / ROUNDS_FILE).read_bytes().splitlines()
        header = Header(**json.loads(first))
    except OSError, ValueError, TypeError:
        return None, {}
    if header.format != FORMAT:
        return None, {}
    rounds: dict[int, Facts] = defaultdict(Facts)
    for line in lines:
        with suppress(ValueError, TypeError):  # cut short by a crash
            round, values = json.loads(line)
            rounds[int(round)].add(Facts(**values))
    return header, dict(rounds)


def begin_log(run: Path, charter: Charter, member: str) -> dict[int, Facts]:
    """Create the log unless this training has one; return what it holds."""
    stops_early = charter.training.patience is not None
    header = Header(charter.hash().hex(), member, sorted(charter.names()), charter.rounds, stops_early)
    stored, rounds = read_log(run)
    if stored == header:
        return rounds
    write_atomic(run / ROUNDS_FILE, json.dumps(vars(header)).encode(), KEY_MODE)
    return {}


class RoundLog:
    """Writes the log from a peer's events. `plan` is None for plain gossip on a fixed graph.

    Attributes:
        has_average: whether the peer has ended a training round with an average, also before a restart.
        last_failure: the last training round that gave it none, since its start.
    """

    def __init__(self, run: Path, charter: Charter, me: str, plan: "GroupPlan | None", resume: Resume | None) -> None:
        self._path = run / ROUNDS_FILE
        self._charter = charter
        self._plan = plan
        self._bit = {name: 1 << place for place, name in enumerate(sorted(charter.names()))}
        self._me = self._bit[me]
        self._all = self._bits(self._bit)
        logged = begin_log(run, charter, me)
        self.has_average = any(self._is_training_average(*each) for each in logged.items())
        self._latest = {max(logged): logged[max(logged)]} if logged else {}
        """The facts of the round that was logged last."""
        self.last_failure: RoundEnded | None = None
        # From this round on, the peer has sent nothing. Plain gossip keeps no upload log that would tell.
        self._untouched = 0 if resume is None else resume.above + 1
        if logged:
            self._untouched = max(self._untouched, max(logged) + (2 if plan is None else 1))

    def note(self, event: Event) -> None:
        """Log what an event says about a round.

        Raises:
            StoreFailed: the log cannot be written.
        """
        if isinstance(event, Bounded):
            self._append(event.round, Facts(marks=[str(event.how)]))
        elif isinstance(event, SharedEvaluated) and event.ends_training:
            self._append(event.rounds, Facts(marks=[IDLE]))
        elif isinstance(event, RoundEnded):
            self.skip_to(event.round)
            if not event.settling:
                self._end_round(event)

    def members_with_me(self, round: int) -> int:
        """Return how many members were in the average of the round that has just ended. Any thread may ask.

        It is 0 unless this peer knows that its own update was among them, and has adopted the average unclipped.
        """
        facts = self._latest.get(round, Facts())
        return facts.present.bit_count() if facts.present & self._me and Bounding.AVERAGE not in facts.marks else 0

    def skip_to(self, round: int) -> None:
        """Log that the peer was away for the rounds since its last one, up to but without `round`."""
        if round >= self._charter.rounds and self._charter.training.patience is not None:
            return  # After an early stop, these rounds have not run.
        for skipped in range(self._untouched, min(round, self._charter.rounds)):
            self._append(skipped, self._without_me(Round(skipped)))
        self._untouched = max(self._untouched, round)

    def _end_round(self, ended: RoundEnded) -> None:
        facts = self._of_gossip(ended) if self._plan is None else self._of_group(ended, self._plan)
        if ended.steps or ended.group_steps or self._plan is None:  # Plain gossip records no steps.
            facts.marks.append(TRAINED)
        elif (facts.present | facts.resting) & self._me:  # Else its steps may only have been late.
            facts.marks.append(IDLE)
        if ended.clipped:
            facts.marks.append(VALUES_CLIPPED)
        if AVERAGED not in facts.marks and not facts.resting & self._me:
            self.last_failure = ended
        self.has_average |= self._is_training_average(ended.round, facts)
        self._append(ended.round, facts)
        self._untouched = max(self._untouched, ended.round + 1)

    def _is_training_average(self, round: int, facts: Facts) -> bool:
        # A table's first rounds only average the statistics of its columns, unless there are no others.
        first = min(self._charter.task.all_member_rounds, self._charter.rounds - 1)
        return AVERAGED in facts.marks and round >= first

    def _of_gossip(self, ended: RoundEnded) -> Facts:
        unheard = self._bits(ended.absent)
        if not ended.heard:
            return Facts(absent=self._me, unheard=unheard)
        return Facts(present=self._me | self._bits(ended.heard), unheard=unheard, marks=[AVERAGED])

    def _of_group(self, ended: RoundEnded, plan: "GroupPlan") -> Facts:
        round = Round(ended.round)
        if ended.outcome == "skip":
            facts = self._without_me(round)
            if ended.reason == TOO_FEW_TRAINED:  # The session was closed, and had no sum at any member.
                facts.absent |= self._bits(ended.enrolled)
            return facts
        facts = Facts(resting=self._resting(round, plan))
        if ended.outcome == "void":  # The others may have got a sum, with or without this peer.
            return facts
        facts.marks.append(AVERAGED)
        if plan.takes_median(round) and ended.outcome != "full":  # Its own group's sum may have failed.
            return facts
        facts.present = self._bits(ended.heard)
        expected = self._all & ~self._me if plan.takes_mean(round) else self._bits(ended.absent)
        facts.absent = expected & ~facts.present
        if ended.outcome == "full":
            facts.present |= self._me
        elif ended.outcome == "late" and not plan.collects(round):
            facts.absent |= self._me
        facts.idle = facts.present & self._bits((*ended.idle, *ended.held_back))
        return facts

    def _without_me(self, round: Round) -> Facts:
        """Return the facts of a round to which this peer added nothing. Its group may have been too small then."""
        plan = self._plan
        if plan is None:
            return Facts(absent=self._me)
        group = plan.terms(round).group
        absent = self._bits(plan.names[who] for who in group) if len(group) <= plan.min_survivors else self._me
        return Facts(absent=absent, resting=self._resting(round, plan))

    def _resting(self, round: Round, plan: "GroupPlan") -> int:
        if plan.graph is None:
            return 0
        return self._all & ~self._bits(plan.names[who] for star in plan.groups(round) for who in star)

    def _bits(self, names: Iterable[str]) -> int:
        return sum({self._bit[name] for name in names})

    def _append(self, round: int, facts: Facts) -> None:
        if round >= max(self._latest, default=0):
            self._latest = {round: self._latest.get(round, Facts())}
            self._latest[round].add(facts)
        values: dict[str, Any] = {key: value for key, value in vars(facts).items() if value}
        try:
            with self._path.open("a") as file:
                file.write("\n" + json.dumps([round, values]))  # The newline comes first, to end a torn line.
        except OSError as error:
            raise store_failed(self._path, error) from error
