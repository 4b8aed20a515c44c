"""Derives a job's state from its entries, whatever the order in which they arrived."""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum

from p2pfl.core.ledger import Approve, End, Refuse, Sign, Withdraw
from p2pfl.gossip.consortium.ledger import JobEntries, Ledger
from p2pfl.gossip.consortium.participants import Participants, proposal_of, valid_starts

OUTSIDER = ""
"""Stands for `me`, to get the state of a job as somebody sees it who is no member, such as an auditor."""


class State(StrEnum):
    """How far a job is, as one member sees it."""

    WAITING = "waiting"
    SIGNING = "signing"
    RUNNING = "running"
    DONE = "done"
    FAILED = "failed"
    REFUSED = "refused"
    WITHDRAWN = "withdrawn"
    LAPSED = "lapsed"  # It can no longer run, for another reason than a refusal or withdrawal.

    @property
    def is_open(self) -> bool:
        """Whether the job may still run or runs."""
        return self in (State.WAITING, State.SIGNING, State.RUNNING)


@dataclass(frozen=True)
class JobStatus:
    """A job as one member sees it.

    Attributes:
        state: how far it is.
        participants: who takes part; None before the job is started.
        approved: who has approved, and has not gone back on it.
        waits_for: who has to answer, to start, to sign or to finish.
    """

    state: State
    participants: Participants | None
    approved: tuple[str, ...]
    waits_for: tuple[str, ...]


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
    """Return how far a job is for the member `me`, or for an `OUTSIDER`."""
    answers = _Answers(set(job.firsts(Approve)), set(job.firsts(Refuse)), job.firsts(End))
    participants = _participants(ledger, job, me)
    progress = _progress(job, participants, answers, me)
    state = _state_for_member(ledger, job, answers, me, progress)
    standing_approvers = answers.approvers - answers.gone
    approved = tuple(name for name in proposal_of(job).invited if name in standing_approvers)
    waits_for = sorted(_awaited(job, participants, answers)) if state.is_open else []
    return JobStatus(state, participants, approved, tuple(waits_for))


def job_states(ledger: Ledger, me: str) -> dict[str, State]:
    """Return the state of each job for the member `me`, by the job's id, the oldest first."""
    return {job.id: job_status(ledger, job, me).state for job in ledger.proposals()}


def _participants(ledger: Ledger, job: JobEntries, me: str) -> Participants | None:
    """Return the participants of a job; None if it has no valid `Start`.

    If the proposer wrote several, the member goes by the one that it has signed. If it has signed none, it prefers one
    that includes it, and then one that is in force.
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
        return _refused_or_lapsed(lost, answers) if lost else State.SIGNING
    proposal = proposal_of(job)
    lost = answers.gone.intersection(proposal.invited)
    can_start = job.proposer not in lost and len(proposal.invited) - len(lost) >= proposal.min_members
    return State.WAITING if can_start else _refused_or_lapsed(lost, answers)


def _state_in_force(participants: Participants, ends: Mapping[str, End], me: str) -> State:
    """Return the state of a job in force.

    A participant goes by its own `End`. Others wait only until most participants have ended, since one may be gone for
    good.
    """
    if me in participants.members:
        if me not in ends:
            return State.RUNNING
        return {"done": State.DONE, "lapsed": State.LAPSED}.get(ends[me].outcome, State.FAILED)
    outcomes = [end.outcome for name, end in ends.items() if name in participants.members]
    if 2 * len(outcomes) <= len(participants.members):
        return State.RUNNING
    return State.DONE if "done" in outcomes else State.FAILED


def _refused_or_lapsed(lost: set[str], answers: _Answers) -> State:
    """Return the state of a job that cannot come into force, because it has lost these members."""
    return State.REFUSED if lost & answers.refusers else State.LAPSED


def _state_for_member(ledger: Ledger, job: JobEntries, answers: _Answers, me: str, progress: State) -> State:
    """Return the job's `progress`, unless this member has refused the job, or an amended charter keeps it out."""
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
