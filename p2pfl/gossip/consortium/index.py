"""What a ledger knows of its entries without reading them. It is all that a standing peer keeps of an ended job.

An entry's *place* is its number in the order of arrival, from 0.
"""

import re
from typing import NamedTuple

from p2pfl.core.ledger import Content, Entry, Propose

_ID = re.compile("[0-9a-f]{64}")


class JobKey(NamedTuple):
    """Names a job. A liar's entry that names it under another version of the charter is no part of it."""

    version: str
    id: str


class Heading(NamedTuple):
    """The hash of an entry's version of the charter, its author, and the type of its content."""

    version: str
    author: str
    type: type[Content]


class Index:
    """The ids and headings of a ledger's entries, and which of them belong to each job.

    Attributes:
        ids: by place, each entry's id as 32 bytes.
        headings: by place, each entry's heading.
        jobs: the places of the entries about each job. The jobs are in the order in which their first entries arrived.
    """

    def __init__(self) -> None:
        self.ids: list[bytes] = []
        self.headings: list[Heading] = []
        self.jobs: dict[JobKey, list[int]] = {}
        self._places: dict[bytes, int] = {}
        self._distinct_headings: dict[Heading, Heading] = {}
        """There are few, and all entries with an equal heading share one object."""

    def add(self, entry: Entry) -> JobKey:
        """Give the next place to an entry that has none, and return the key of its job."""
        place = len(self.ids)
        entry_id = bytes.fromhex(entry.id)
        heading = Heading(entry.body.version, entry.author, type(entry.body.content))
        heading = self._distinct_headings.setdefault(heading, heading)
        key = JobKey(heading.version, entry.job)
        self.ids.append(entry_id)
        self.headings.append(heading)
        self.jobs.setdefault(key, []).append(place)
        self._places[entry_id] = place
        return key

    def place(self, entry: str) -> int | None:
        """Return the place of the entry with this id; None if there is none, or the text is no id."""
        return self._places.get(bytes.fromhex(entry)) if _ID.fullmatch(entry) else None

    def proposals(self) -> list[JobKey]:
        """Return the jobs whose proposals are here."""
        headings = self.headings
        return [key for key, places in self.jobs.items() if any(headings[each].type is Propose for each in places)]

    def types_by(self, author: str, job: JobKey) -> set[type[Content]]:
        """Return the types of the entries that an author has written about a job."""
        headings = (self.headings[place] for place in self.jobs[job])
        return {heading.type for heading in headings if heading.author == author}
