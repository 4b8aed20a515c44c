"""Saves memory in the long-running `p2pfl serve`: a ledger's entries stay in their file, and are read on demand.

The *ledger* is the members' log of signed entries about jobs. Its file has one entry in each line. An entry's *place*
is its index in the order in which this process has learned of the entries. The lines can have another order, because
commands in other processes append to the file, too.
"""

import os
import weakref
import zlib
from array import array
from pathlib import Path

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ledger import Entry, read_entry


class EntriesOnDisk:
    """A list of entries (`p2pfl.gossip.consortium.ledger.Store`). Each stays in memory until `locate` is called."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._descriptor: int | None = None
        """The file stays open from the first `locate` on, so that a lack of descriptors cannot make a read fail."""
        self._unlocated: dict[int, Entry] = {}
        # By place: the first byte of the entry's line, the line's length, and its CRC-32.
        self._offsets = array("Q")
        self._lengths = array("I")
        self._checksums = array("I")

    def append(self, entry: Entry) -> None:
        """Add an entry at the next place. The position of its line is not known yet."""
        self._unlocated[len(self._offsets)] = entry
        self._offsets.append(0)
        self._lengths.append(0)
        self._checksums.append(0)

    def locate(self, place: int, offset: int, line: bytes) -> None:
        """Record the byte at which an entry's line begins, and drop the entry from memory. A repeat does nothing."""
        if place not in self._unlocated:
            return
        if self._descriptor is None:
            self._descriptor = os.open(self._path, os.O_RDONLY)
            weakref.finalize(self, os.close, self._descriptor)
        self._offsets[place] = offset
        self._lengths[place] = len(line)
        self._checksums[place] = zlib.crc32(line)
        del self._unlocated[place]

    def __getitem__(self, place: int) -> Entry:
        """Return the entry at a place.

        Raises:
            InvalidConfig: the file no longer has the line that it had there.
        """
        if self._descriptor is None or place in self._unlocated:
            return self._unlocated[place]
        offset = self._offsets[place]
        line = os.pread(self._descriptor, self._lengths[place], offset)
        if zlib.crc32(line) != self._checksums[place]:
            raise InvalidConfig(
                f"{self._path}: has changed at byte {offset} since it was read; stop `p2pfl serve`, and start it again"
            )
        return read_entry(line)
