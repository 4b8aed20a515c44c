"""Tells all ranks why one of them has ended, and sees to it that none hangs.

The others usually wait for the failed rank in a collective operation of the script, where no message reaches them. So
each rank has a thread, and these exchange a *note* five times a second. A note is empty until its rank leaves
`p2pfl.join`; then it says why. The threads stop as soon as any rank's note is not empty, or an exchange breaks.
"""

import os
import sys
import threading

from p2pfl.core.errors import P2pflError
from p2pfl.core.text import printable
from p2pfl.script.links.ranks.group import Group

BEAT_SECONDS = 0.2
GRACE_SECONDS = 10.0
"""How long a rank has to leave `p2pfl.join` after another has failed. Then its process is ended."""
_NOTE_BYTES = 1024
_LEFT = "left"
"""The note of a rank that leaves without an error."""
_VANISHED = "a rank was killed, or its machine does not answer; see the output of torchrun there, and start all again"


class Heartbeat:
    """One rank's thread. It runs from the start, and closes the group when it stops."""

    def __init__(self, group: Group) -> None:
        self._group = group
        self._note = ""
        self._is_leaving = threading.Event()
        self._reason: str | None = None
        self._thread = threading.Thread(target=self._run, name="p2pfl heartbeat", daemon=True)
        self._thread.start()

    def leave(self, error: BaseException | None) -> str | None:
        """Tell the other ranks that this one leaves, with its error if it has one, and wait until they know.

        Returns:
            Why another rank has ended before this one; None if none has.
        """
        self._note = _note_of(error)
        self._is_leaving.set()
        self._thread.join()
        return self._reason

    def _run(self) -> None:
        notes = self._last_notes()
        self._group.close()
        if notes is None:
            self._end_after_failure(_VANISHED)
            return
        if notes[self._group.rank]:  # This rank leaves for a reason of its own.
            return
        failures = [f"rank {rank} has failed: {note}" for rank, note in enumerate(notes) if note not in ("", _LEFT)]
        if failures:
            self._end_after_failure(failures[0])
        else:
            # Another rank has left without an error, so this one may go on. The reason is reported only if it later
            # fails in a collective operation, for lack of that rank.
            self._reason = f"rank {notes.index(_LEFT)} has left p2pfl.join; let all ranks run the same rounds"

    def _last_notes(self) -> list[str] | None:
        """Exchange notes until one is not empty, and return them by rank; None if the exchange breaks."""
        notes = [""]
        while not any(notes):
            self._is_leaving.wait(BEAT_SECONDS)
            try:
                padded = self._group.all_gather(self._note.encode()[:_NOTE_BYTES].ljust(_NOTE_BYTES, b"\0"))
            except RuntimeError:
                return None
            notes = [note.rstrip(b"\0").decode(errors="ignore") for note in padded]
        return notes

    def _end_after_failure(self, reason: str) -> None:
        self._reason = reason
        # The reason is printed at once, because torchrun ends all ranks as soon as the failed one has exited.
        sys.stderr.write(f"p2pfl.join: rank {self._group.rank} stops, because {reason}\n")
        sys.stderr.flush()
        if not self._is_leaving.wait(GRACE_SECONDS):
            os._exit(1)  # No exception reaches a thread that waits in a collective operation.


def _note_of(error: BaseException | None) -> str:
    is_plain_exit = isinstance(error, SystemExit) and not error.code
    if error is None or is_plain_exit:
        return _LEFT
    first_line = printable(str(error).partition("\n")[0])
    if isinstance(error, P2pflError):
        return first_line
    return f"{type(error).__name__}: {first_line}".removesuffix(": ")
