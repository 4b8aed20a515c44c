"""Whose data is in a model: the members that a peer has seen in a sum with local steps."""

import json
from contextlib import suppress
from pathlib import Path

from p2pfl.core.trace import RoundEnded
from p2pfl.node.disk.store import replace_durably


class Contributors:
    """Each member's first round in such a sum. It is kept in a file, because a trace is cut and a peer restarts."""

    def __init__(self, path: Path, me: str) -> None:
        self._path = path
        self._me = me
        self._first: dict[str, int] = {}
        with suppress(OSError, ValueError):
            self._first = {name: int(round) for name, round in json.loads(path.read_bytes()).items()}

    def note(self, ended: RoundEnded) -> None:
        """Count a round.

        Raises:
            StoreFailed: the file cannot be written.
        """
        # If the steps of the whole group are unknown, as under noise, this member's own steps stand for them.
        has_steps = ended.steps if ended.group_steps is None else ended.group_steps
        # Rounds that settle only average. Gossip with neighbors records no outcome and no steps, and so always counts.
        is_known_to_lack_steps = ended.settling or (ended.outcome and not has_steps)
        if is_known_to_lack_steps or ended.outcome in ("skip", "void"):
            return
        # A peer that was late has taken over an average without its own update.
        members = ended.heard if ended.outcome == "late" else (*ended.heard, self._me)
        if new := set(members).difference(self._first, ended.idle, ended.held_back):
            self._first |= dict.fromkeys(new, ended.round)
            replace_durably(self._path, [json.dumps(self._first, sort_keys=True).encode()])

    def before(self, rounds: int) -> list[str]:
        """Return the members whose data is in the model after so many rounds."""
        return sorted(name for name, round in self._first.items() if round < rounds)
