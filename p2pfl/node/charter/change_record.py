"""A draft of the next charter, with all that a member knows about it.

Its id is a hash of its terms and its kept members, so it stays the same while members join and sign.
"""

from dataclasses import dataclass
from typing import Literal

from pydantic import BaseModel

from p2pfl.core.charter import BaseCharter
from p2pfl.crypto.charter.succession import (
    DraftResponse,
    Verb,
)
from p2pfl.node.charter.draft_store import DraftStore

ChangeState = Literal["open", "withdrawn", "refused", "replaced", "lapsed", "in force"]
"""An `open` draft waits for signatures, and is `in force` when it has all. It is `replaced` by a later draft of its
proposer, and has `lapsed` if another version came into force first."""


class Record(BaseModel):
    """What is known about a draft beside its terms.

    Attributes:
        kept: the names of its kept members.
        source: the member from which the first copy came; empty if that is not known.
        arrived: when, in nanoseconds by this member's clock.
        stances: what members have said about it. All their signatures are verified.
    """

    kept: tuple[str, ...]
    source: str = ""
    arrived: int = 0
    stances: tuple[DraftResponse, ...] = ()


@dataclass(frozen=True)
class Change:
    """A draft of the next charter.

    Attributes:
        id: its id, in hexadecimal.
        store: its files.
        charter: its content.
        record: what members have said about it.
        signed: the members with a valid signature.
        state: see `ChangeState`.
    """

    id: str
    store: DraftStore
    charter: BaseCharter
    record: Record
    signed: frozenset[str]
    state: ChangeState

    def who(self, verb: Verb) -> tuple[str, ...]:
        """Return the members who have proposed, withdrawn or refused it."""
        return tuple(sorted(response.member for response in self.record.stances if response.verb == verb))

    @property
    def proposers(self) -> tuple[str, ...]:
        """Who proposed it: several if they drafted the same, nobody if it began at a peer of release 0.1."""
        return self.who("propose")

    @property
    def owners(self) -> tuple[str, ...]:
        """The names under which the limit of one open draft for each member applies to this draft.

        These are its proposers. A draft without any is charged to the member that sent it, as "via NAME".
        """
        return self.proposers or (f"via {self.record.source}",)

    @property
    def members(self) -> frozenset[str]:
        """All who are in it, or are to join it."""
        return frozenset({*self.charter.names(), *self.charter.awaited()})

    @property
    def waits_for(self) -> tuple[str, ...]:
        """Who has not signed it."""
        return tuple(sorted(self.members - self.signed))
