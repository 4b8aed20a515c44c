"""The ledger in memory: a set of entries that only grows, sorted by job. `rules` says what follows from it."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import TypeVar

from p2pfl.core.charter import BaseCharter
from p2pfl.core.ledger import Content, Entry, Propose

C = TypeVar("C", bound=Content)
MAX_ABOUT_A_JOB = 16
"""How many entries of one author about one job count. An honest member writes at most six."""


@dataclass(frozen=True)
class Version:
    """A version of the consortium's charter, and when this member began under it, in seconds since 1970."""

    charter: BaseCharter
    since: float


@dataclass
class JobEntries:
    """All entries about one job under one version, in the order of their arrival. The proposal may be missing yet."""

    id: str
    version: str
    entries: list[Entry] = field(default_factory=list)
    proposal: Propose | None = None
    proposer: str = ""

    def of(self, kind: type[C], author: str | None = None) -> Iterator[tuple[Entry, C]]:
        """Yield the entries of one type with their contents: those of one author, or of all."""
        for entry in self.entries:
            content = entry.body.content
            if type(content) is kind and author in (None, entry.body.author):
                yield entry, content

    def first(self, kind: type[C], author: str) -> C | None:
        """Return the content of an author's first entry of a type. An honest member writes only one."""
        return next((content for _, content in self.of(kind, author)), None)


def _has_room(job: JobEntries, author: str) -> bool:
    return sum(entry.body.author == author for entry in job.entries) < MAX_ABOUT_A_JOB


class Ledger:
    """The entries that a member has on its disk.

    Attributes:
        versions: the versions under which this member has served, by their hashes.
        present: the hash of the newest of them.
        entries: in the order of their arrival.
        jobs: by version and id. A liar's entry that names a job under another version is no part of that job.
        counts: how many entries there are, by version and author.
        last: the id of the newest entry, by version and author.
    """

    def __init__(self) -> None:
        self.versions: dict[str, Version] = {}
        self.present = ""
        self.entries: list[Entry] = []
        self.jobs: dict[tuple[str, str], JobEntries] = {}
        self.counts: Counter[tuple[str, str]] = Counter()
        self.last: dict[tuple[str, str], str] = {}
        self._places: dict[str, int] = {}

    def add_version(self, version: Version) -> None:
        """Note a version."""
        digest = version.charter.hash().hex()
        self.versions.setdefault(digest, version)
        if not self.present or version.charter.version > self.versions[self.present].charter.version:
            self.present = digest

    def add(self, entry: Entry) -> None:
        """Add an entry that has been verified, unless it is here."""
        if entry.id in self._places:
            return
        body, job = entry.body, entry.job
        self._places[entry.id] = len(self.entries)
        self.entries.append(entry)
        self.counts[body.version, body.author] += 1
        self.last[body.version, body.author] = entry.id
        found = self.jobs.get((body.version, job))
        if found is None:
            found = self.jobs[body.version, job] = JobEntries(job, body.version)
        # A liar's thousand starts and signatures of one job would make every look at that job take long.
        if isinstance(body.content, Propose) or len(found.entries) < MAX_ABOUT_A_JOB or _has_room(found, body.author):
            found.entries.append(entry)
        if isinstance(body.content, Propose):
            found.proposal, found.proposer = body.content, body.author

    def place(self, entry: str) -> int | None:
        """Return the place of the entry with this id in `entries`; None if it is not here."""
        return self._places.get(entry)

    def job(self, job: str) -> JobEntries | None:
        """Return the entries about a job whose proposal is here."""
        place = self._places.get(job)
        return None if place is None else self.jobs.get((self.entries[place].body.version, job))

    def proposals(self) -> list[JobEntries]:
        """Return the jobs whose proposals are here, the oldest first."""
        return [job for job in self.jobs.values() if job.proposal is not None]
