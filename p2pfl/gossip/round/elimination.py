"""Elimination: find out who lies about the length of its update, from several sessions in which somebody did.

Such a lie voids a round, and nothing shows whose it was. But two members or more have signed who was in the session
(`Mismatch`), and the liar was. From then on one member rests in each round: it adopts the sum, and adds nothing to it.
Those that may have lied take turns. So whenever the liar lies again, it clears the member that rests. When all others
are cleared, these signatures convict it. Among n members that takes it at most n void rounds, however it spreads them.

All of this assumes a single liar. If two lie in turns, no member is left that was in all sessions. Then nobody rests,
and nobody is convicted.
"""

from collections.abc import Iterable, Mapping

from p2pfl.core.ids import Round
from p2pfl.core.statements import Mismatch, Statement

SIGNERS = 2
"""So many signatures include an honest member's."""
MEMORY = 1000
"""For how many rounds a void one counts. After that, somebody's broken computer does no harm any more."""


def suspects(sessions: Iterable[frozenset[int]]) -> frozenset[int]:
    """Return the members that were in all these sessions; none if there are no sessions."""
    known = list(sessions)
    return frozenset.intersection(*known) if known else frozenset()


class Elimination:
    """What one peer knows of such sessions."""

    def __init__(self) -> None:
        self._found: dict[Round, tuple[frozenset[int], tuple[Statement, ...]]] = {}

    @property
    def _suspects(self) -> frozenset[int]:
        return suspects(members for members, _ in self._found.values())

    def note(self, round: Round, signed: Mapping[int, Statement]) -> None:
        """Remember a round if enough members have signed that somebody lied. A round that clears nobody is left out."""
        equal: dict[tuple[int, ...], list[Statement]] = {}
        for statement in signed.values():
            if isinstance(statement.content, Mismatch):
                equal.setdefault(statement.content.members, []).append(statement)
        self._found = {known: each for known, each in self._found.items() if known > round - MEMORY}
        before = self._suspects
        for members, given in equal.items():
            if len(given) >= SIGNERS and (not before or not before <= set(members)):
                self._found[round] = frozenset(members), tuple(given[:SIGNERS])

    def exclude(self, who: int) -> None:
        """Forget the void rounds that a convicted member explains, so that nobody rests because of it any more."""
        if who in self._suspects:
            self._found = {}

    def suspended(self, round: Round) -> frozenset[int]:
        """Return the member that rests in a round; nobody if nobody is suspected, or one is convicted."""
        possible = sorted(self._suspects)
        return frozenset([possible[round % len(possible)]]) if len(possible) > 1 else frozenset()

    def proof(self) -> tuple[Statement, ...]:
        """Return the statements that convict a member; none while several can have lied."""
        is_certain = len(self._suspects) == 1
        return tuple(each for _, given in self._found.values() for each in given) if is_certain else ()
