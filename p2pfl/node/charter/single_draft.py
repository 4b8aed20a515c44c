"""Chooses among several drafts of the next charter, for peers whose protocol knows only a single draft.

The *charter* is the members' signed agreement, and several drafts of its next version, each a `Change`, can be open at
once. A draft is "open" while it waits for signatures, and "in force" when it has all.

Two kinds of peers speak an older protocol (`protocol.py`) whose messages do not say which draft they mean: peers of
release 0.1, and *guests*, who are invited but not members yet. `DraftServer` answers them, and asks `SingleDraft` for
the draft to use. All other peers exchange all drafts by id, in `change_exchange.py`.
"""

from collections.abc import Callable

from p2pfl.core.charter import BaseCharter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ids import PeerId
from p2pfl.crypto.charter.guest_keys import guest_ids
from p2pfl.crypto.charter.merging import state_of
from p2pfl.crypto.charter.succession import has_majority
from p2pfl.node.charter.change_record import Change
from p2pfl.node.charter.draft_store import DraftStore
from p2pfl.node.charter.drafts import Drafts
from p2pfl.node.charter.protocol import NOTHING


class SingleDraft:
    """Shows each guest, and each peer of release 0.1, one of this member's drafts.

    Args:
        drafts: returns this member's drafts. They have the `present` charter, and this member's `name`.
    """

    def __init__(self, drafts: Callable[[], Drafts]) -> None:
        self._drafts = drafts
        self._last_sent: dict[PeerId, str] = {}
        """For each peer of release 0.1, the id of the draft that it has last sent."""

    def guests(self) -> set[PeerId]:
        """Return who may connect without being a member: to join an open draft, and for nothing else."""
        drafts = self._drafts()
        invited = {peer for change in drafts.open() for peer in _admitted_peers(change)}
        return invited - set(drafts.present.roster())

    def store_for(self, peer: PeerId, known: bytes = NOTHING) -> DraftStore | None:
        """Return the files of the draft that a guest or a peer of release 0.1 most likely means; None if there is none.

        Args:
            peer: who asks.
            known: the hash (`state_of`) of the copy that this peer has; `NOTHING` if it has none.
        """
        drafts = self._drafts()
        binding = [change for change in drafts.all() if _is_binding(change, drafts)]
        changes = [*drafts.open(), *binding]
        if peer not in drafts.present.roster():
            changes = [change for change in changes if peer in _admitted_peers(change)]
        last_sent = self._last_sent.get(peer) if known != NOTHING else None

        def preference(change: Change) -> tuple[bool, bool, bool, int]:
            """Prefer the draft that equals the peer's copy, then the last it sent, one signed here, the newest."""
            is_same = state_of(change.charter) == known
            return is_same, change.id == last_sent, drafts.name in change.signed, change.record.arrived

        best = max(changes, key=preference, default=None)
        return None if best is None else best.store

    def take(self, theirs: BaseCharter, sender: PeerId) -> BaseCharter:
        """Add the copy of a guest or of a peer of release 0.1 to its draft, and return the result.

        Raises:
            InvalidConfig: the copy does not fit the draft.
        """
        drafts = self._drafts()
        if sender in drafts.present.roster():
            change = drafts.take(theirs, sender)
            self._last_sent[sender] = change.id
            return change.charter
        store = self.store_for(sender)
        if store is None:
            raise InvalidConfig("the change to which you were invited is withdrawn or refused")
        return store.take(theirs, sender)


def _is_binding(change: Change, drafts: Drafts) -> bool:
    """Return whether a draft is fully signed, and either by this member, or with most present members in it.

    A peer of release 0.1 stops for any fully signed draft. So it must not get one that a minority has made by itself.
    """
    if change.state != "in force":
        return False
    return drafts.name in change.signed or has_majority(change.charter, drafts.present)


def _admitted_peers(change: Change) -> set[PeerId]:
    """Return who may connect for a draft: its members, and whoever has its invitation."""
    invitation = change.store.invitation
    guests = () if invitation is None else guest_ids(invitation.secret)
    return {*change.charter.roster(), *guests}
