"""Checks the entries that other members send, and holds them until they are on the disk. `exchange.py` calls this.

Only then do they go into the *ledger*, the member's log of signed entries, so it never passes on what a crash could
lose. Each author has a daily limit of entries (`allowance`). Those beyond it are ignored.
"""

from p2pfl.core.errors import Malformed, TooLarge
from p2pfl.core.ledger import Entry, read_entry
from p2pfl.core.machine import (
    Effect,
    Persist,
)
from p2pfl.core.upload_log import NewEntries
from p2pfl.gossip.consortium.entries import verify_entry
from p2pfl.gossip.consortium.ledger import Ledger
from p2pfl.gossip.consortium.limits import allowance
from p2pfl.gossip.consortium.messages import MAX_BATCH
from p2pfl.gossip.consortium.shelf import is_exchanged


class Arrivals:
    """The received entries of the member `me`, on their way into its ledger."""

    def __init__(self, ledger: Ledger, me: str) -> None:
        self._ledger = ledger
        self._me = me
        self._writing: dict[str, list[Entry]] = {}
        """By the key of their record, the entries that are not on the disk yet."""
        self._writes = 0

    def take(self, version: str, payload: bytes, now: float, *, is_present: bool) -> list[Effect]:
        """Have the new entries of a message written. Raises `RemoteError` if any is wrong.

        Args:
            version: the version of the charter that the message is about.
            payload: the entries, one a line.
            now: this member's own time, in seconds since 1970.
            is_present: whether that version is the latest.
        """
        if payload.count(b"\n") > MAX_BATCH:
            raise TooLarge(f"sent more than {MAX_BATCH} entries at once")
        writing = [entry for entries in self._writing.values() for entry in entries]
        ids = {entry.id for entry in writing}
        new = list[Entry]()
        for entry in map(read_entry, payload.removesuffix(b"\n").split(b"\n")):
            if entry.body.version != version or not is_exchanged(type(entry.body.content), is_present=is_present):
                raise Malformed("sent an entry that does not belong to the version that it named")
            if entry.id in ids or self._ledger.place(entry.id) is not None:
                continue
            on_the_way = sum(each.author == entry.author for each in (*writing, *new))
            # A member's own entries have no limit: after a restored backup it must get all of them back.
            if entry.author == self._me or allowance(self._ledger, version, entry.author, now) > on_the_way:
                verify_entry(entry, self._ledger.versions[version].charter)
                ids.add(entry.id)
                new.append(entry)
        if not new:
            return []
        self._writes += 1
        key = f"entries/{self._writes}"
        self._writing[key] = new
        return [Persist(key, NewEntries(tuple(entry.line for entry in new)))]

    def on_written(self, key: str) -> None:
        """Add the entries of a record to the ledger, now that it is on the disk."""
        for entry in self._writing.pop(key):
            self._ledger.add(entry)
