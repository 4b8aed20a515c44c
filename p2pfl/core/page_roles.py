"""The people of the page, and what each may do. Every start of the command line imports this, so it stays light."""

from dataclasses import dataclass
from enum import StrEnum


class Role(StrEnum):
    """What a person may do. Every role may read."""

    APPROVER = "approver"
    PROPOSER = "proposer"
    READER = "reader"


@dataclass(frozen=True)
class Person:
    """Somebody who may use the page."""

    name: str
    roles: tuple[Role, ...]

    @property
    def may_approve(self) -> bool:
        """Whether this person approves and refuses jobs."""
        return Role.APPROVER in self.roles

    @property
    def may_propose(self) -> bool:
        """Whether this person proposes jobs, and starts them."""
        return Role.PROPOSER in self.roles

    @property
    def may_decide(self) -> bool:
        """Whether this person is more than a reader."""
        return self.may_approve or self.may_propose


UNNAMED = Person("", (Role.APPROVER, Role.PROPOSER))
"""Whoever opens a link that was made without a name."""
