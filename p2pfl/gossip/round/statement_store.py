"""The signed statements of one round. Their number is bounded, whatever members sign."""

from collections.abc import Mapping
from typing import Any, TypeVar

from p2pfl.core.statements import MAX_ATTEMPTS, Advert, Content, Enrollment, Result, Statement

MAX_SESSIONS = 2 * MAX_ATTEMPTS
"""In how many sessions of a round each member's statements are kept."""

_OF_ATTEMPTS = (Advert, Enrollment)
_Content = TypeVar("_Content", bound=Content)


def _place_of(statement: Statement) -> tuple[tuple[int, bytes | int], int]:
    """Return a statement's place: its kind with its attempt or session, and its signer, or chunk for results."""
    content = statement.content
    key = content.attempt if isinstance(content, _OF_ATTEMPTS) else content.session
    return (content.kind, key), content.chunk if isinstance(content, Result) else statement.signer


class Statements:
    """Keeps one statement of each kind by each signer, in each attempt to enroll or session.

    Results are kept by chunk instead of signer, because either the aggregator or its deputy may sign them.

    Attributes:
        session: the session that this peer takes part in or follows. Its statements are kept beyond `MAX_SESSIONS`,
            or a member could use up its room with invented sessions, and so keep this peer from getting ready.
    """

    def __init__(self) -> None:
        self.session = b""
        # The statements, and their contents alone, by the two parts of `_place_of`.
        self._held: dict[tuple[int, bytes | int], dict[int, Statement]] = {}
        self._contents: dict[tuple[int, bytes | int], dict[int, Any]] = {}
        self._counts: dict[tuple[int, int], int] = {}
        """By kind and signer or chunk, how many statements are here."""

    def __len__(self) -> int:
        return sum(map(len, self._held.values()))

    def of(self, kind: type[_Content], key: bytes | int) -> Mapping[int, _Content]:
        """Return the contents of statements in this attempt or session, by signer, or by chunk for results."""
        return self._contents.get((kind.kind, key), {})

    def signed(self, kind: type[Content], key: bytes | int) -> Mapping[int, Statement]:
        """Return the same statements with their signatures."""
        return self._held.get((kind.kind, key), {})

    def add(self, statement: Statement) -> bool:
        """Keep a statement if its place is free; return whether it was."""
        if not self.takes(statement):
            return False
        key, who = _place_of(statement)
        self._held.setdefault(key, {})[who] = statement
        self._contents.setdefault(key, {})[who] = statement.content
        self._counts[key[0], who] = self._counts.get((key[0], who), 0) + 1
        return True

    def forget(self, kind: type[Content], key: bytes | int, who: int) -> None:
        """Forget a statement, so that its place is free again."""
        if self._held.get((kind.kind, key), {}).pop(who, None) is not None:
            self._counts[kind.kind, who] -= 1
        self._contents.get((kind.kind, key), {}).pop(who, None)

    def takes(self, statement: Statement) -> bool:
        """Return whether a statement's place is free."""
        key, who = _place_of(statement)
        return who not in self._held.get(key, {}) and not self._is_full(statement.content, who)

    def holds(self, statement: Statement) -> bool:
        """Return whether this very statement is here."""
        key, who = _place_of(statement)
        held = self._held.get(key, {}).get(who)
        return held is not None and held.body == statement.body

    def contradicts(self, statement: Statement) -> bool:
        """Return whether the signer signed something else for the same place; False for results."""
        key, who = _place_of(statement)
        held = None if isinstance(statement.content, Result) else self._held.get(key, {}).get(who)
        return held is not None and held.body != statement.body

    def _is_full(self, content: Content, who: int) -> bool:
        # Memory exhaustion: a member signs statements of ever new sessions.
        is_full = self._counts.get((content.kind, who), 0) >= MAX_SESSIONS
        return is_full and not isinstance(content, _OF_ATTEMPTS) and content.session != self.session


def said_as(kind: type[_Content], statement: Statement) -> _Content:
    """Return the content of a statement that is known to be of this kind."""
    content = statement.content
    if not isinstance(content, kind):
        raise TypeError(f"expected a {kind.__name__}, got a {type(content).__name__}")
    return content
