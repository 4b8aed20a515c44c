"""Fills in a proposal from an earlier job, for `p2pfl propose --like`. The kind of job drafts the terms again."""

from dataclasses import replace

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ledger import Approve
from p2pfl.gossip.consortium.ledger import JobEntries
from p2pfl.gossip.consortium.participants import proposal_of
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.consortium.proposing import JobRequest


def request_like(file: LedgerFile, original: JobEntries, changes: JobRequest) -> JobRequest:
    """Return the request for a job like `original`, with all that `changes` gives in place of what that had.

    Raises:
        InvalidConfig: this member has not approved that job, or `changes` names another model to begin with.
    """
    proposal = proposal_of(original)
    approval = original.first(Approve, file.me)
    if approval is None:  # Proposing approves too, and would run that job's code before anybody here has seen it.
        raise InvalidConfig(
            f"--like {original.id[:8]}: {file.me} has not approved that job; {original.proposer} can propose it again"
        )
    if changes.continues is not None:
        raise InvalidConfig("--like keeps the model with which a job begins; remove it, or --continue")
    members = changes.members
    min_members = changes.min_members
    if members is None:
        members = tuple(name for name in proposal.invited if name in file.charter.names())
    if min_members is None and proposal.min_members < len(proposal.invited):
        min_members = min(proposal.min_members, len({file.me, *members}))
    options = JobFolder.of(file.home, original.id).options
    options.pop("consent", None)  # It was given for that job, and perhaps by another person.
    return replace(
        changes,
        kind=proposal.kind,
        note=proposal.note if changes.note is None else changes.note,
        members=members,
        min_members=min_members,
        continues=proposal.continues,
        unfinished=proposal.continues is not None,
        dataset=changes.dataset or approval.dataset,
        options={**options, **changes.options},
        like=original.id,
    )
