"""What follows from a ledger, as pure functions: who takes part in a job, whether it is in force, what is left to do.

The *ledger* holds the signed entries that the members write about jobs. Each entry belongs to a *version* of the
consortium's charter; `ledger.present` is the latest.

A member proposes a job, and the invited approve or refuse it. The proposer then writes a *start*, which names the
approvals of those who take part. Once all of these have signed the job's charter, the job is *in force*. Each of them
writes an *end* when it is over for it.

Members with the same entries see the same state, in whatever order these arrived. Another member's time only orders
that member's own entries. docs/design/consortium.md gives the reason for each rule.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import Enum, StrEnum, auto
from itertools import islice

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ledger import Approve, End, Entry, Propose, Refuse, Sign, Start, Withdraw
from p2pfl.core.text import size_text
from p2pfl.crypto.charter.beacon import commitment_to
from p2pfl.gossip.consortium.entries import charter_name
from p2pfl.gossip.consortium.ledger import JobEntries, Ledger

DAY = 86_400
APPROVAL_SECONDS = 14 * DAY
"""How long an approval holds. Else a member that keeps its signature back could begin a job years later."""
MAX_OPEN_JOBS = 4
"""The most jobs that a member has approved or started, and that have not ended. Each may take a process."""
MAX_OPEN_PROPOSALS = 20
MAX_OPEN_BYTES = 4 << 30
"""The most open proposals of one member, and the most bytes of all their files, which the invited store."""
ENTRIES_A_DAY = 1000
"""How many entries an author may have for each day since a version began. A job takes three to five."""


class State(StrEnum):
    """How far a job is, as one member sees it."""

    WAITING = "waiting"
    SIGNING = "signing"
    RUNNING = "running"
    DONE = "done"
    FAILED = "failed"
    REFUSED = "refused"
    WITHDRAWN = "withdrawn"
    LAPSED = "lapsed"

    @property
    def is_open(self) -> bool:
        """Whether the job may still run or runs."""
        return self in (State.WAITING, State.SIGNING, State.RUNNING)


class Duty(Enum):
    """What a member's peer has to do next for a job."""

    START = auto()  # As the proposer, name who takes part: all have answered.
    SIGN = auto()  # Sign the job's charter.
    RUN = auto()  # All have signed, so run the job.
    LAPSE = auto()  # Say that the job will not come into force with this member.
    LEAVE = auto()  # End a job in force that this member has refused since.
    GIVE_UP = auto()  # The job is in force, but the approval got too old before it began here.


@dataclass(frozen=True)
class Participants:
    """A valid start, and who has signed it.

    Attributes:
        start: the start's id.
        members: who takes part, each with its approval.
        signs: by member's name, its valid signature of the job's charter.
    """

    start: str
    members: Mapping[str, Approve]
    signs: Mapping[str, Sign]

    @property
    def is_in_force(self) -> bool:
        """Whether all have signed."""
        return len(self.signs) == len(self.members)

    @property
    def datasets(self) -> dict[str, str]:
        """Each member's own name for the data set that it gives."""
        return {name: self.members[name].dataset for name in sorted(self.members)}


@dataclass(frozen=True)
class JobStatus:
    """A job as one member sees it.

    Attributes:
        state: how far it is.
        participants: the start that counts for this member; None before there is one.
        approved: who has approved, and has not gone back on it.
        waits_for: who has to answer, to start, to sign or to finish.
    """

    state: State
    participants: Participants | None
    approved: tuple[str, ...]
    waits_for: tuple[str, ...]


def proposal_of(job: JobEntries) -> Propose:
    """Return a job's proposal, which must be here."""
    if job.proposal is None:
        raise InvalidConfig(f"the proposal of job {job.id[:8]} is not in this ledger")
    return job.proposal


# Who takes part


def valid_starts(ledger: Ledger, job: JobEntries) -> list[Participants]:
    """Return the valid starts of a job. Only a proposer that lies, or whose backup was restored, writes two."""
    proposal = proposal_of(job)
    valid = []
    invited = set(proposal.invited)
    approvals = {entry.id: (entry.author, content) for entry, content in job.of(Approve)}
    # Grouped once, so that a dishonest member's many starts and signatures cost their sum, and not their product.
    signs_of: dict[str, list[tuple[str, Sign]]] = {}
    for entry, sign in job.of(Sign):
        signs_of.setdefault(sign.start, []).append((entry.author, sign))
    for entry, start in job.of(Start, job.proposer):
        members = dict(approvals[each] for each in start.approvals if each in approvals)
        # All approvals that it names are here, are by different members, and are enough.
        is_whole = len(members) == len(start.approvals) >= proposal.min_members
        if is_whole and job.proposer in members and members.keys() <= invited:
            valid.append(Participants(entry.id, members, _signs(ledger, job, signs_of.get(entry.id, ()), members)))
    return sorted(valid, key=lambda each: each.start)


def _signs(
    ledger: Ledger, job: JobEntries, signs: Iterable[tuple[str, Sign]], members: Mapping[str, Approve]
) -> dict[str, Sign]:
    """Return the signatures of the charter that most members have signed. An honest member signs only the right one."""
    version = ledger.versions[job.version].charter
    name = charter_name(job.id)
    by_charter: dict[str, dict[str, Sign]] = {}
    for author, sign in signs:
        member = version.member(author)
        if member is None or author not in members:
            continue
        # The members' salts together seed the random draw of the job's groups. Each member has committed to its salt in
        # its approval. If it could sign with another one, it could choose the groups.
        if commitment_to(bytes.fromhex(sign.salt), name, 1, member.peer_id) == members[author].commitment:
            by_charter.setdefault(sign.charter, {}).setdefault(author, sign)
    if not by_charter:
        return {}
    most_signed = max(by_charter, key=lambda charter: (len(by_charter[charter]), charter))
    return by_charter[most_signed]


# How far a job is


@dataclass(frozen=True)
class _Answers:
    """Who has approved a job, who has refused it, and each member's end."""

    approvers: set[str]
    refusers: set[str]
    ends: Mapping[str, End]

    @property
    def gone(self) -> set[str]:
        """The members that have refused or ended the job, whether or not they had approved it."""
        return self.refusers | self.ends.keys()


def job_status(ledger: Ledger, job: JobEntries, me: str) -> JobStatus:
    """Return how far a job is for the member `me`; for an auditor, `me` is empty."""
    answers = _Answers(set(job.firsts(Approve)), set(job.firsts(Refuse)), job.firsts(End))
    participants = _start_that_counts(ledger, job, me)
    state = _own_state(ledger, job, answers, me, _progress(job, participants, answers, me))
    standing_approvers = answers.approvers - answers.gone
    approved = tuple(name for name in proposal_of(job).invited if name in standing_approvers)
    waits_for = sorted(_awaited(job, participants, answers)) if state.is_open else []
    return JobStatus(state, participants, approved, tuple(waits_for))


def job_states(ledger: Ledger, me: str) -> dict[str, State]:
    """Return the state of each job for the member `me`, by the job's id, the oldest first."""
    return {job.id: job_status(ledger, job, me).state for job in ledger.proposals()}


def _start_that_counts(ledger: Ledger, job: JobEntries, me: str) -> Participants | None:
    """Return the start by which a member judges a job; None if there is none.

    That is the one that it has signed. If it has signed none, a start that includes the member is preferred, and then
    one that is in force.
    """
    starts = valid_starts(ledger, job)
    own_sign = job.first(Sign, me)
    if own_sign is not None:
        starts = [each for each in starts if each.start == own_sign.start]
    return max(starts, key=lambda each: (me in each.members, each.is_in_force), default=None)


def _progress(job: JobEntries, participants: Participants | None, answers: _Answers, me: str) -> State:
    """Return how far the members have brought a job. The first rule that applies decides."""
    if participants is not None and participants.is_in_force:
        return _state_in_force(participants, answers.ends, me)
    if job.first(Withdraw, job.proposer) is not None:
        return State.WITHDRAWN
    if participants is not None:  # There is a start, which needs the signature of each of its members.
        lost = answers.gone.intersection(participants.members)
        return _state_without(lost, answers) if lost else State.SIGNING
    proposal = proposal_of(job)
    lost = answers.gone.intersection(proposal.invited)
    can_start = job.proposer not in lost and len(proposal.invited) - len(lost) >= proposal.min_members
    return State.WAITING if can_start else _state_without(lost, answers)


def _state_in_force(participants: Participants, ends: Mapping[str, End], me: str) -> State:
    """Return the state of a job in force. A member outside it goes by the majority, because one may never come back."""
    if me in participants.members:
        if me not in ends:
            return State.RUNNING
        return {"done": State.DONE, "lapsed": State.LAPSED}.get(ends[me].outcome, State.FAILED)
    outcomes = [end.outcome for name, end in ends.items() if name in participants.members]
    if 2 * len(outcomes) <= len(participants.members):
        return State.RUNNING
    return State.DONE if "done" in outcomes else State.FAILED


def _state_without(lost: set[str], answers: _Answers) -> State:
    """Return the state of a job that cannot come into force, because it has lost these members."""
    return State.REFUSED if lost & answers.refusers else State.LAPSED


def _own_state(ledger: Ledger, job: JobEntries, answers: _Answers, me: str, progress: State) -> State:
    """Return a job's state for one member: its `progress`, unless the member is out of it. The first rule decides."""
    if progress is State.WITHDRAWN:
        return progress
    has_finished = me in answers.ends and answers.ends[me].outcome == "done"
    if me in answers.refusers and not has_finished:
        return State.REFUSED
    # Nobody signs under an earlier version. A member that has signed waits: other signatures may be on their way.
    is_too_late_to_sign = job.version != ledger.present and job.first(Sign, me) is None
    if progress in (State.WAITING, State.SIGNING) and is_too_late_to_sign:
        return State.LAPSED
    if progress.is_open and has_other_key(ledger, job.version, me):
        return State.LAPSED
    return progress


def _awaited(job: JobEntries, participants: Participants | None, answers: _Answers) -> set[str]:
    """Return whom an open job waits for: to answer, then to start it, then to sign, then to finish."""
    if participants is None:
        undecided = set(proposal_of(job).invited) - answers.approvers - answers.gone
        return undecided or {job.proposer}
    if not participants.is_in_force:
        return participants.members.keys() - participants.signs.keys()
    return participants.members.keys() - answers.ends.keys()


def has_other_key(ledger: Ledger, version: str, me: str) -> bool:
    """Return whether a member has replaced its key since a version. Then it can write nothing under that version."""
    if version == ledger.present:
        return False
    then = ledger.versions[version].charter.member(me)
    now = ledger.versions[ledger.present].charter.member(me)
    if then is None or now is None:
        return False
    return (then.peer_id, then.sm2_public_key) != (now.peer_id, now.sm2_public_key)


# What is left to do


def duty(ledger: Ledger, job: JobEntries, me: str, now: float, *, has_begun: bool = False) -> Duty | None:
    """Return what the peer of `me` has to do for a job; None for nothing, or not yet.

    Args:
        ledger: its ledger.
        job: a job whose proposal is there.
        me: the member.
        now: its own time, in seconds since 1970.
        has_begun: whether it has started the job's process before.
    """
    if job.first(Approve, me) is None or job.first(End, me) is not None or has_other_key(ledger, job.version, me):
        return None
    status = job_status(ledger, job, me)
    participants = status.participants
    if participants is None:
        return _duty_before_start(ledger, job, status, me, now)
    if me not in participants.members:
        # The job has started without this member. It must write an end, which voids its approval. Else the proposer
        # could use that approval in a second start, when the member takes the job to be over.
        return Duty.LAPSE
    if participants.is_in_force:
        if status.state is State.REFUSED:
            return Duty.LEAVE
        return Duty.GIVE_UP if is_stale(job, me, now) and not has_begun else Duty.RUN
    if not status.state.is_open or is_stale(job, me, now):
        # Others that have signed wait for this member, unless it tells them that it never will.
        return Duty.LAPSE
    return Duty.SIGN if job.first(Sign, me) is None else None


def _duty_before_start(ledger: Ledger, job: JobEntries, status: JobStatus, me: str, now: float) -> Duty | None:
    """Return what a member that has approved a job has to do while no start counts for it."""
    if not status.state.is_open:
        has_signed = job.first(Sign, me) is not None  # Then others may count on it.
        return Duty.LAPSE if has_signed else None
    if is_stale(job, me, now):
        return Duty.LAPSE
    have_all_answered = me == job.proposer and status.waits_for == (me,)
    return Duty.START if have_all_answered and len(open_jobs(ledger, me)) < MAX_OPEN_JOBS else None


def is_stale(job: JobEntries, me: str, now: float) -> bool:
    """Return whether a member's approval is too old to begin a job with, by its own clock."""
    return all(now - entry.body.at > APPROVAL_SECONDS for entry, _ in job.of(Approve, me))


def start_of(ledger: Ledger, job: JobEntries) -> Start:
    """Return the start of a job with all who have approved so far.

    Raises:
        InvalidConfig: they are too few.
    """
    status = job_status(ledger, job, job.proposer)
    needed = proposal_of(job).min_members
    if len(status.approved) < needed:
        raise InvalidConfig(
            f"job {job.id[:8]} needs {needed} members, and only {', '.join(status.approved) or 'nobody'} approved; "
            f"wait for {', '.join(status.waits_for)}, or propose it again with a lower --min-members"
        )
    return Start(job=job.id, approvals=tuple(next(job.of(Approve, name))[0].id for name in status.approved))


# Limits


def open_jobs(ledger: Ledger, me: str) -> list[str]:
    """Return the ids of the jobs that count toward a member's `MAX_OPEN_JOBS`."""
    return [job.id for job in ledger.unended_with(Approve, me) if _is_committed_to(ledger, job, me)]


def _is_committed_to(ledger: Ledger, job: JobEntries, me: str) -> bool:
    """Return whether a member may have to run a job that it has approved, and has not ended."""
    status = job_status(ledger, job, me)
    if not status.state.is_open:
        return False
    if status.participants is None:  # The proposer is not bound before it writes the start.
        return job.proposer != me
    return me in status.participants.members


def open_proposals(ledger: Ledger, proposer: str) -> list[JobEntries]:
    """Return a member's proposals that wait for answers, in the order of their arrival."""
    unended = (job for job in ledger.unended_with(Propose, proposer) if job.version == ledger.present)
    # The empty name asks for the state that an outsider sees.
    return [job for job in unended if job_status(ledger, job, "").state in (State.WAITING, State.SIGNING)]


def verify_room(earlier: Iterable[JobEntries], proposal: Propose, proposer: str) -> None:
    """Check that a proposal is within the limits, beside the open ones that came before it.

    Raises:
        InvalidConfig: it is not.
    """
    proposals = [*map(proposal_of, earlier), proposal]
    if len(proposals) > MAX_OPEN_PROPOSALS:
        raise InvalidConfig(f"{proposer} has {MAX_OPEN_PROPOSALS} open proposals, the most allowed; withdraw one first")
    size = sum(file.size for each in proposals for file in each.files.values())
    if size > MAX_OPEN_BYTES:
        raise InvalidConfig(
            f"the open proposals of {proposer} would have {size_text(size)} of files, and may have "
            f"{size_text(MAX_OPEN_BYTES)}; withdraw one, or take a smaller model"
        )


def allowance(ledger: Ledger, version: str, author: str, now: float) -> int:
    """Return how many more entries of an author this member accepts, at its own time `now`.

    The limit keeps a dishonest member from filling the others' disks. It grows by `ENTRIES_A_DAY` with each day.
    """
    days = 1 + int(max(0.0, now - ledger.versions[version].since) // DAY)
    return days * ENTRIES_A_DAY - ledger.counts[version, author]


# After a job


def proof_of(job: JobEntries, participants: Participants) -> list[Entry]:
    """Return the entries that show how a job ran, in the order of their arrival: at most one of a type by an author.

    They are the proposal, the start with its approvals, the valid signatures, each participant's first end, and each
    member's first refusal and withdrawal.
    """
    start = next(content for entry, content in job.of(Start, job.proposer) if entry.id == participants.start)
    ids = {job.id, participants.start, *start.approvals}
    for name, counted in participants.signs.items():
        ids.add(next(entry.id for entry, sign in job.of(Sign, name) if sign == counted))
    statements: list[tuple[type[End | Refuse | Withdraw], str]] = [(End, name) for name in participants.members]
    statements += [(kind, name) for kind in (Refuse, Withdraw) for name in job.firsts(kind)]
    for kind, name in statements:
        ids.update(entry.id for entry, _ in islice(job.of(kind, name), 1))
    return [entry for entry in job.entries if entry.id in ids]


def agreed_result(
    job: JobEntries, participants: Participants, me: str, colluders: int
) -> tuple[End, tuple[str, ...]] | None:
    """Return an end whose result enough other members report, and their names; None if there is no such result.

    Up to `colluders` members may lie together, so one more must agree. If there are not so many others, all must.
    """
    others = participants.members.keys() - {me}
    by_result: dict[str, dict[str, End]] = {}
    for name, end in job.firsts(End).items():
        if name in others and end.outcome == "done" and end.result is not None:
            by_result.setdefault(end.result, {})[name] = end
    agreeing = max(by_result.values(), key=len, default={})
    needed = min(colluders + 1, len(others))
    if len(agreeing) < needed:
        return None
    return next(iter(agreeing.values())), tuple(agreeing)
