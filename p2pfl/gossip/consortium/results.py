"""What the participants' `End` entries show of a job's result."""

from collections.abc import Collection
from itertools import islice

from p2pfl.core.ledger import End, Entry, Refuse, Sign, Start, Withdraw
from p2pfl.gossip.consortium.ledger import JobEntries
from p2pfl.gossip.consortium.participants import Participants

AGREED = "agreed"
"""A key in `End.figures`, after a training on a graph. There, models agree within a tolerance and not bit for bit, so
their hashes differ. 1: settling has shown the author that all members' models agree. 0: it has not."""


def agreeing_members(job: JobEntries, members: Collection[str], name: str) -> tuple[str, ...]:
    """Return those of a job's members that report the result of `name`: the same hash, or agreement as it does."""
    ends = {author: end for author, end in job.firsts(End).items() if author in members and end.result is not None}
    if name not in ends:
        return ()
    results = {ends[name].result}
    if ends[name].figures.get(AGREED) == 1:
        results |= {end.result for end in ends.values() if end.figures.get(AGREED) == 1}
    return tuple(sorted(author for author, end in ends.items() if end.result in results))


def is_common_result(job: JobEntries, participants: Participants, result: str | None, asker: str) -> bool:
    """Return whether most of a job's members report a result. The one who asks for it does not count: it may lie."""
    others = participants.members.keys() - {asker}
    holders = [name for name, end in job.firsts(End).items() if name in others and end.result == result]
    return 2 * len(holders) > len(others)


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
