"""Derives who takes part in a job. The same entries give the same result, in whatever order they arrived."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ledger import Approve, Propose, Sign, Start
from p2pfl.crypto.charter.beacon import commitment_to
from p2pfl.gossip.consortium.entries import JOB_CHARTER_VERSION, charter_name
from p2pfl.gossip.consortium.ledger import JobEntries, Ledger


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


def proposal_of(job: JobEntries) -> Propose:
    """Return a job's proposal, which must be here."""
    if job.proposal is None:
        raise InvalidConfig(f"the proposal of job {job.id[:8]} is not in this ledger")
    return job.proposal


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
        # There are fewer members than approvals if an approval is not here, or if two are by the same member.
        has_member_for_each_approval = len(members) == len(start.approvals)
        are_enough = len(members) >= proposal.min_members
        if has_member_for_each_approval and are_enough and job.proposer in members and members.keys() <= invited:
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
        commitment = commitment_to(bytes.fromhex(sign.salt), name, JOB_CHARTER_VERSION, member.peer_id)
        if commitment == members[author].commitment:
            by_charter.setdefault(sign.charter, {}).setdefault(author, sign)
    if not by_charter:
        return {}
    most_signed = max(by_charter, key=lambda charter: (len(by_charter[charter]), charter))
    return by_charter[most_signed]
