"""A draft on this member's disk, to which other members and commands may add at the same time."""

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ids import PeerId
from p2pfl.core.invitation import Invitation, read_invitation
from p2pfl.core.text import quoted
from p2pfl.crypto.charter.merge import merge_charters
from p2pfl.learning.loading.built_in import BUILT_IN
from p2pfl.node.disk.charter_file import load_charter, save_charter
from p2pfl.node.disk.store import KEY_MODE, read_text, write_atomic

INVITATION_FILE = "invitation"
"""In a draft's folder: the invitation with which its members were asked to join."""


class DraftDesk:
    """The copy of a draft that this member keeps.

    Args:
        path: the draft's file. Its folder also has the initial model, the task's file and the invitation.
    """

    def __init__(self, path: Path) -> None:
        self.path = path

    def read(self) -> Charter:
        """Read the draft.

        Raises:
            InvalidConfig: it is missing or wrong.
        """
        return load_charter(self.path)

    def take(self, theirs: Charter, sender: PeerId) -> Charter:
        """Add to the draft what another member's copy has, and return the result.

        Args:
            theirs: that copy.
            sender: who sent it. Of the entries that are here already, it may change only its own.

        Raises:
            InvalidConfig: the copy does not fit this draft.
        """
        with self.changing():
            own = self.read()
            merged = merge_charters({str(self.path): own, f"the copy of {sender}": theirs}, sender).charter
            if merged != own:
                save_charter(self.path, merged)
        return merged

    @contextmanager
    def changing(self) -> Iterator[None]:
        """Keep other processes from changing the draft while the context lasts. It may take milliseconds."""
        try:
            descriptor = os.open(self.path.parent, os.O_RDONLY)
        except OSError as error:
            raise InvalidConfig(f"{self.path.parent}: cannot be used: {error.strerror}") from error
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            yield
        finally:
            os.close(descriptor)

    def files(self) -> dict[str, Path]:
        """Return the files that new members need beside the draft, by name, as far as they are here."""
        return {name: path for name in files_of(self.read()) if (path := self.path.parent / name).is_file()}

    @property
    def invitation(self) -> Invitation | None:
        """The invitation to this draft; None if it was passed on by hand."""
        path = self.path.parent / INVITATION_FILE
        return read_invitation(read_text(path, "the invitation"), str(path)) if path.exists() else None

    def keep(self, invitation: Invitation) -> None:
        """Write the invitation into the draft's folder, readable only for its owner."""
        write_atomic(self.path.parent / INVITATION_FILE, f"{invitation}\n".encode(), KEY_MODE)


def files_of(draft: Charter) -> tuple[str, ...]:
    """Return the names of the files that a draft refers to: the initial model, and the task's own file."""
    source = draft.task.source
    return (draft.model.file,) if source in BUILT_IN else (draft.model.file, source.rpartition(":")[0])


def invited_step(draft: Path, folder: Path | str) -> str:
    """Return how the member in `folder` brings a draft into force; empty if the draft did not come by invitation."""
    if not (draft.parent / INVITATION_FILE).exists():
        return ""
    return f"p2pfl sign {quoted(folder)}, which waits until all have joined and signed"
