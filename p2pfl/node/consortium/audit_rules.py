"""Finds what is missing from an audited ledger, and the entries that an honest member would not have written.

The *ledger* is the consortium's log of signed entries about jobs. A job has a `Propose`, each member's `Approve`, the
proposer's `Start`, each member's `Sign`, and each member's `End`. Every entry belongs to a *version* of the
consortium's charter. `audit.py` has checked the signatures, and then calls these functions.
"""

from collections import Counter
from collections.abc import Iterator

from p2pfl.core.ledger import Approve, End, Sign, Start
from p2pfl.gossip.consortium.ledger import JobEntries, Ledger
from p2pfl.gossip.consortium.participants import proposal_of, valid_starts
from p2pfl.node.consortium.audit_report import Audit


def broken_rules(ledger: Ledger, job: JobEntries) -> Iterator[str]:
    """Yield a line for each entry of a job that an honest member would not have written."""
    what = f"job {job.id[:8]}"
    allowed_starts = {participants.start: participants for participants in valid_starts(ledger, job)}
    entry_ids = {entry.id for entry in job.entries}
    signed_charters = {(entry.author, sign.charter) for entry, sign in job.of(Sign)}
    for name, count in sorted(Counter(author for author, _ in signed_charters).items()):
        if count > 1:
            yield f"{what}: {name} has signed it {count} times"
    for entry, start in job.of(Start):
        has_its_approvals = entry_ids.issuperset(start.approvals)  # Without them, this copy cannot judge the start.
        if entry.id not in allowed_starts and has_its_approvals:
            yield f"{what}: {entry.author} has written a start that the rules do not allow"
    for entry, sign in job.of(Sign):
        participants = allowed_starts.get(sign.start)
        if participants is not None and entry.author not in participants.signs:  # `signs` has only the valid ones.
            yield f"{what}: {entry.author} has signed another charter than the others, or with a wrong salt"
    for entry, end in job.of(End):
        has_signed = job.first(Sign, entry.author) is not None
        # A copy may lack entries of an earlier version, so only under the present one is this a finding.
        if end.outcome == "done" and not has_signed and job.version == ledger.present:
            yield f"{what}: {entry.author} names a result, and has not signed"
    for entry, _ in job.of(Approve):
        if entry.author not in proposal_of(job).invited:
            yield f"{what}: {entry.author} has approved it, and is not invited"


def check_chains(report: Audit, ledger: Ledger) -> None:
    """Report gaps and forks in each author's chain of entries."""
    # Each entry has the id of its author's previous one. If that is missing, there is a gap; if two share it, a fork.
    followers = Counter((entry.body.version, entry.author, entry.body.previous) for entry in ledger.entries)
    gaps: Counter[tuple[str, str]] = Counter()
    forks = set()
    for (version, author, previous), count in followers.items():
        if previous is not None and ledger.place(previous) is None:
            gaps[version, author] += 1
        if count > 1:
            forks.add(author)
    for (version, author), count in sorted(gaps.items()):
        number = ledger.versions[version].charter.version
        text = f"{count} or more entries of {author} under version {number} are missing"
        if version == ledger.present:
            report.findings.append(f"{text}; ask for the ledger again when the peers have been connected")
        else:
            report.notes.append(f"{text}; members complete only the signatures and ends of an earlier version")
    report.notes += [f"the entries of {name} fork, as after a restored backup" for name in sorted(forks)]
