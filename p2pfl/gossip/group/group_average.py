"""Tracks the download of one group's average, at a peer that combines the averages of all groups.

`median_fetcher.py` keeps a `GroupAverage` for each group, and sends the messages. A member of that group, the *source*,
has shown signed statements with the hash of each *chunk* of the average, and then sends the chunks. A chunk goes
through these states, so that only a few are in memory at a time:

    requested (`Transfer.coming`) > received (`Transfer.checking`) > verified (`GroupAverage.parts`) > combined, dropped

If a source is late or sends a false chunk, its transfer ends, and another member of the group sends the rest.
"""

from dataclasses import dataclass, field
from math import inf

from p2pfl.core.machine import Vector
from p2pfl.gossip.group.source_search import SourceSearch
from p2pfl.gossip.round.chunks import bounds
from p2pfl.gossip.round.release import Released

_WINDOW = 1 << 18
"""No further chunk is requested once so many values (1 MiB) are under way or in memory."""
_MIN_WINDOW_CHUNKS = 2
"""So many chunks always fit into that window, however large they are."""
_MAX_COMING = 4
"""How many chunks are requested at a time: a link queues so many payloads, and drops further ones."""


@dataclass
class Transfer:
    """The sending of an average by one source. Chunks are named by their numbers.

    Attributes:
        source: the sender's index in the list of members.
        released: the signed description of the average, with the number of chunks and their hashes.
        due: when it must have sent the next chunk; infinity if none is requested.
        coming: the chunks that were requested and have not come, with their sizes in values.
        checking: the chunks that came and are being checked, with their sizes.
        offered: the chunks that the source has begun to send.
    """

    source: int
    released: Released
    due: float = inf
    coming: dict[int, int] = field(default_factory=dict)
    checking: dict[int, int] = field(default_factory=dict)
    offered: set[int] = field(default_factory=set)


@dataclass
class GroupAverage:
    """What is here of one group's average.

    Attributes:
        members: the members of the group.
        parameters: how many values the average has.
        search: finds a source, or gives up.
        transfer: the download from the present source; None while there is no source.
        parts: the verified chunks, float32 [values] each, by the index of their first value in the average.
        requested: the index of the first value that was not requested.
        weight: the total weight of the group's members, in units of 1 / WEIGHT_ONE; 0 before chunk 0 is here.
        survivors: the members whose vectors are in the average.
        look_at: the time at which the fetcher must next process this group; minus infinity for at once. So it
            need not go through all groups after each message.
    """

    members: tuple[int, ...]
    parameters: int
    search: SourceSearch
    transfer: Transfer | None = None
    parts: dict[int, Vector] = field(default_factory=dict)
    requested: int = 0
    weight: int = 0
    survivors: tuple[int, ...] = ()
    look_at: float = -inf

    @property
    def counts(self) -> bool:
        """Whether this group takes part in the combination: its average is here, or may still come."""
        return not self.search.has_given_up

    @property
    def is_whole(self) -> bool:
        """Whether all of it has come and is checked."""
        is_under_way = self.transfer is not None and bool(self.transfer.coming or self.transfer.checking)
        return self.requested == self.parameters and not is_under_way

    @property
    def is_awaited(self) -> bool:
        """Whether it counts, and is not all here yet."""
        return self.counts and not self.is_whole

    def sizes(self) -> list[int]:
        """Return how many values each chunk has that is requested or in memory."""
        under_way = [] if self.transfer is None else [*self.transfer.coming.values(), *self.transfer.checking.values()]
        return [*under_way, *map(len, self.parts.values())]

    def next_deadline(self, now: float) -> float:
        """Return when something is next due; infinity if nothing is."""
        if not self.is_awaited:
            return inf
        times = self.search.wake_times if self.transfer is None else (self.transfer.due,)
        return min([at for at in times if now < at], default=inf)

    def request_chunks(self, transfer: Transfer, due: float) -> list[int]:
        """Return the next chunks for which there is room, and mark them as requested. The first must come by `due`."""
        requests = []
        chunks = transfer.released.format.chunks
        while self.requested < self.parameters and self._has_room(transfer):
            # Find the chunk with the first missing value. After a change of source, it may begin before that value.
            chunk = next(each for each in range(chunks) if self._end_of(each, chunks) > self.requested)
            first, end = bounds(self.parameters, chunks, chunk)
            if not transfer.coming:
                transfer.due = due
            transfer.coming[chunk] = end - first
            self.requested = end
            requests.append(chunk)
        return requests

    def _end_of(self, chunk: int, chunks: int) -> int:
        _, end = bounds(self.parameters, chunks, chunk)
        return end

    def _has_room(self, transfer: Transfer) -> bool:
        sizes = self.sizes()
        has_room_in_window = len(sizes) < _MIN_WINDOW_CHUNKS or sum(sizes) < _WINDOW
        return len(transfer.coming) < _MAX_COMING and has_room_in_window

    def add_part(self, transfer: Transfer, chunk: int, values: Vector, weight: int) -> None:
        """Keep a verified chunk's `values`, float32 [its size]. `weight` is what it states as the group's weight."""
        del transfer.checking[chunk]
        first, _ = bounds(self.parameters, transfer.released.format.chunks, chunk)
        self.parts[first] = values
        # All peers must use the same weight, so only chunk 0 decides. A liar could put another weight into each chunk,
        # and choose which one reaches a peer first.
        if chunk == 0:
            self.weight = weight

    def reject(self, transfer: Transfer, chunk: int, now: float) -> None:
        """Let the transfer fail, because a chunk contradicts its proof. Another member has to send it."""
        self.search.rule_out(transfer.source)
        # The chunk now looks overdue, so the caller ends this transfer as it does after any timeout.
        transfer.coming[chunk] = transfer.checking.pop(chunk)
        transfer.due = now

    def part_at(self, index: int) -> Vector | None:
        """Return what is here from this index to the end of its part; None if nothing is."""
        for first, values in self.parts.items():
            if first <= index < first + len(values):
                return values[index - first :]
        return None

    def drop_parts_before(self, index: int) -> None:
        """Forget the parts that end before this index, because they are combined."""
        self.parts = {first: part for first, part in self.parts.items() if first + len(part) > index}

    def end_transfer(self, combined: int) -> None:
        """Forget the source. The next one has to send everything from the first missing value on.

        The first `combined` values are not missing: they have been combined with those of the other groups already.
        """
        self.transfer = None
        self.requested = combined
        while (part := self.part_at(self.requested)) is not None:
            self.requested += len(part)
        # The parts beyond that gap will be sent again.
        self.parts = {first: part for first, part in self.parts.items() if first < self.requested}
