"""Finds, by elimination, the member that lies about the norm of its masked update.

The norm check shows that somebody lied, but not who. The round is then void, and members sign who took part
(`Mismatch`). Those that were in every void session are suspended in turn, and one is cleared if the round is void
without it. The statements convict the last one left. Among n members that takes at most n void rounds, however the liar
spreads them.

This assumes a single liar. If two lie in turns, nobody was in all sessions, and nobody is suspended or convicted.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from p2pfl.core.ids import Round
from p2pfl.core.statements import Mismatch, Statement

SIGNERS = 2
"""So many signatures include an honest member's."""
MEMORY = 1000
"""A void round is forgotten after this many rounds, so that a passing fault does not suspend members for ever."""


def suspects(sessions: Iterable[frozenset[int]]) -> frozenset[int]:
    """Return the members that were in all these sessions; none if there are no sessions."""
    memberships = list(sessions)
    return frozenset.intersection(*memberships) if memberships else frozenset()


class _VoidRound(NamedTuple):
    """The members of a session, and the signed statements that somebody among them lied."""

    members: frozenset[int]
    statements: tuple[Statement, ...]


class Elimination:
    """One peer's record of void rounds, from which it derives whom to suspend or convict. Members are numbered."""

    def __init__(self) -> None:
        self._void_rounds: dict[Round, _VoidRound] = {}

    @property
    def _suspects(self) -> frozenset[int]:
        return suspects(each.members for each in self._void_rounds.values())

    def note(self, round: Round, signed: Mapping[int, Statement]) -> None:
        """Remember a round if enough members have signed that somebody lied. A round that clears nobody is left out."""
        by_members: dict[tuple[int, ...], list[Statement]] = {}
        for statement in signed.values():
            if isinstance(statement.content, Mismatch):
                by_members.setdefault(statement.content.members, []).append(statement)
        self._void_rounds = {
            void_round: each for void_round, each in self._void_rounds.items() if void_round > round - MEMORY
        }
        earlier_suspects = self._suspects
        for members, statements in by_members.items():
            clears_suspect = not earlier_suspects <= set(members)
            is_news = not earlier_suspects or clears_suspect
            if len(statements) >= SIGNERS and is_news:
                self._void_rounds[round] = _VoidRound(frozenset(members), tuple(statements[:SIGNERS]))

    def exclude(self, who: int) -> None:
        """Forget the void rounds that a convicted member explains, so that nobody is suspended for them any more."""
        if who in self._suspects:
            self._void_rounds = {}

    def suspended(self, round: Round) -> frozenset[int]:
        """Return the member that is suspended in a round; nobody unless at least two are suspected."""
        possible = sorted(self._suspects)
        return frozenset([possible[round % len(possible)]]) if len(possible) > 1 else frozenset()

    def proof(self) -> tuple[Statement, ...]:
        """Return the statements that convict a member; none while several can have lied."""
        if len(self._suspects) != 1:
            return ()
        return tuple(each for void in self._void_rounds.values() for each in void.statements)
