"""Replicates the *ledger*, the log of signed entries about jobs, among all members of a consortium.

`Exchange` is a state machine without I/O: `handle` takes an event, and returns the effects that the peer carries out.
A message with a payload is a *bulk* message, which the receiver first accepts or refuses.

An entry belongs to one *version* of the consortium's charter. A `Shelf` sorts one version's entries into *buckets*, by
the first byte of their ids. An entry's *place* is its index in this member's ledger, which only grows.

A member sends its own new entries to all at once. Whatever that misses, two members find by comparing:

    DIGEST   one hash over a version's entries; after each change, and every `PERIOD` seconds
    BUCKETS  the answer to a digest that differs: a hash for each first byte of the ids
    PULL     some buckets that differ, with the ids that the sender has in them
    ENTRIES  the answer: entries that it lacks

Of an earlier version only `sign` and `end` are exchanged. The ledger holds only what is on the disk, so nothing is sent
that a crash could lose. Each author has a daily *limit* of entries (`rules.allowance`). Entries beyond it are not
accepted, so the ledgers of two members can differ for long if an author cheats.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from enum import IntEnum

import numpy as np

from p2pfl.core.errors import Malformed, RemoteError, TooLarge, WrongCharter
from p2pfl.core.ids import PeerId, Round, Seconds
from p2pfl.core.ledger import MAX_ENTRY_BYTES, Content, End, Entry, Sign, read_entry
from p2pfl.core.machine import (
    AcceptBulk,
    BulkOffered,
    BulkReceived,
    Disconnect,
    DropLink,
    Effect,
    Finish,
    Input,
    LinkDown,
    LinkUp,
    Persist,
    Persisted,
    Received,
    RefuseBulk,
    Send,
    SendBulk,
    SetTimer,
    Started,
    StopRequested,
    TimerFired,
)
from p2pfl.core.upload_log import NewEntries
from p2pfl.core.wire import Hello, JobMessage, Message
from p2pfl.gossip.consortium.entries import verify_entry
from p2pfl.gossip.consortium.ledger import Ledger
from p2pfl.gossip.consortium.rules import allowance
from p2pfl.gossip.consortium.shelf import BUCKET_BYTES, BUCKETS, Shelf

PERIOD, SILENCE = 5.0, 30.0
"""Seconds between two digests, and without any before a link counts as dead. Guesses."""
PATIENCE = 20.0
"""Seconds after which this member stops waiting to catch up with a linked one; see `_Neighbor.is_compared`."""
SETTLE = 0.03
"""Seconds for each other member between a change and its digest, in which the entry itself usually reaches all. Many
members write at once, and while their entries are under way, each digest would start a comparison."""
NEWS = "news"
"""Give the machine `TimerFired(NEWS)` after adding entries to its ledger."""
BUCKETS_PULLED = 16
"""The most buckets in one `PULL`."""
MAX_BATCH = 128
"""The most entries in a message. Checking them takes 30 ms, in which no job's data moves."""
MAX_PAYLOAD = MAX_BATCH * (MAX_ENTRY_BYTES + 1)
MAX_ANSWERS = 200
"""The most messages of one member that are worked on in a `PERIOD`. Who catches up gets 1,000 entries a second."""

_TICK = "tick"
_ANNOUNCE = "announce"
_ID_BYTES = 32


class Topic(IntEnum):
    """The messages. The body of each begins with the hash of the version that it is about."""

    DIGEST = 0
    BUCKETS = 1
    PULL = 2
    ENTRIES = 3


@dataclass
class _Neighbor:
    """What is known of another member.

    Attributes:
        since: when the link came up.
        heard: when its last message came.
        messages: how many of its messages have come in this `PERIOD`; see `MAX_ANSWERS`.
        pulls: how often entries were requested of it, so that buckets take turns.
        in_step_at: for each bucket of the present version, the length of our ledger when both members last had the same
            hash for that bucket. So the other member has each of our entries in that bucket with a lower place.
        is_compared: whether we have caught up with its ledger at least once since this machine began. Jobs wait for
            that. So it is also set once the link has lasted `PATIENCE`: else a liar's entries beyond the limit, which
            we never accept, would stop all jobs.
    """

    name: str
    is_up: bool = False
    since: float = 0.0
    heard: float = 0.0
    messages: int = 0
    pulls: int = 0
    in_step_at: list[int] = field(default_factory=lambda: [0] * BUCKETS)
    is_compared: bool = False


class Exchange:
    """Exchanges entries with the members of the present version; see `p2pfl.core.machine.Machine`.

    Args:
        ledger: the member's ledger. The machine adds what it has received, once that is on the disk.
        me: the member's name.
        clock: returns the member's own time, in seconds since 1970, for the limit on entries.
    """

    def __init__(self, ledger: Ledger, me: str, clock: Callable[[], float]) -> None:
        self._ledger = ledger
        self._me = me
        self._clock = clock
        self._present = ledger.present
        members = ledger.versions[self._present].charter.members
        self._neighbors = {PeerId(each.peer_id): _Neighbor(each.name) for each in members if each.name != me}
        self._shelves = {digest: Shelf(ledger.index.ids) for digest in ledger.versions}
        self._shelved = 0
        """How many of the ledger's entries `_shelve` has seen."""
        self._writing: dict[str, list[Entry]] = {}
        """By the key of their record, received entries that are not on the disk yet."""
        self._writes = 0
        self._changed: set[str] = set()
        """The versions whose new digests are still to be announced."""
        self._shelve()

    @property
    def linked(self) -> set[str]:
        """The members to which a link is up."""
        return {each.name for each in self._neighbors.values() if each.is_up}

    @property
    def compared(self) -> set[str]:
        """The members whose entries have all been here, at some time since this machine began."""
        return {each.name for each in self._neighbors.values() if each.is_compared}

    def holders(self, entry: str) -> set[str]:
        """Return the other members that are known to have an entry of the present version."""
        place = self._ledger.place(entry)
        bucket = int(entry[:2], 16)
        return {each.name for each in self._neighbors.values() if place is not None and place < each.in_step_at[bucket]}

    def handle(self, input: Input, now: Seconds) -> list[Effect]:
        """Process one input, and return the effects."""
        effects = self._spread(now)
        match input:
            case Started() | TimerFired("tick"):
                effects += self._tick(now)
            case TimerFired("announce"):
                changed = self._changed
                self._changed = set()
                effects += [each for peer in self._up() for each in self._digests(peer, changed)]
            case LinkUp(peer):
                neighbor = self._neighbors[peer]
                neighbor.is_up = True
                neighbor.since = now
                neighbor.heard = now
                effects += self._digests(peer, set(self._shelves))
            case LinkDown(peer):
                self._neighbors[peer].is_up = False
            case Received(peer) | BulkOffered(peer) | BulkReceived(peer):
                self._neighbors[peer].heard = now
                try:
                    effects += self._receive(input)
                except RemoteError as error:
                    effects.append(Disconnect(peer, error))
            case Persisted(key):
                for entry in self._writing.pop(str(key)):
                    self._ledger.add(entry)
                effects += self._spread(now)
            case StopRequested():
                effects.append(Finish())
        return effects

    def _up(self) -> list[PeerId]:
        return [peer for peer, each in self._neighbors.items() if each.is_up]

    def _shelve(self) -> list[int]:
        """Sort the entries that were added to the ledger into the shelves, and return their places in it."""
        headings = self._ledger.index.headings
        new = []
        for place, heading in enumerate(headings[self._shelved :], self._shelved):
            if self._is_exchanged(heading.version, heading.type):
                self._shelves[heading.version].add(place)
                new.append(place)
        self._shelved = len(headings)
        return new

    def _is_exchanged(self, version: str, kind: type[Content]) -> bool:
        # So a member that has been removed cannot go on proposing under the version that it was in.
        return version == self._present or (version in self._shelves and kind in (Sign, End))

    def _shares(self, peer: PeerId, version: str) -> bool:
        """Return whether a member may have a version's entries: a new member learns nothing of earlier jobs."""
        return version in self._shelves and self._neighbors[peer].name in self._ledger.versions[version].charter.names()

    def _spread(self, now: Seconds) -> list[Effect]:
        """Send this member's new entries to all, and announce every change soon."""
        new = self._shelve()
        settled = Seconds(now + SETTLE * len(self._neighbors))
        effects: list[Effect] = [SetTimer(_ANNOUNCE, settled)] if new and not self._changed else []
        headings = self._ledger.index.headings
        for version in sorted({headings[place].version for place in new}):
            self._changed.add(version)
            own = [place for place in new if headings[place].author == self._me and headings[place].version == version]
            peers = tuple(peer for peer in self._up() if self._shares(peer, version))
            if own and peers:
                effects.append(self._entries(peers, version, own))
        return effects

    def _tick(self, now: Seconds) -> list[Effect]:
        effects: list[Effect] = [SetTimer(_TICK, Seconds(now + PERIOD))]
        for peer, neighbor in self._neighbors.items():
            neighbor.messages = 0
            if neighbor.is_up and now - neighbor.heard > SILENCE:
                effects.append(DropLink(peer, "silent"))
            elif neighbor.is_up:
                if neighbor.heard - neighbor.since >= PATIENCE:
                    neighbor.is_compared = True
                effects += self._digests(peer, set(self._shelves))
        return effects

    def _digests(self, peer: PeerId, versions: set[str]) -> list[Effect]:
        return [
            Send(peer, self._message(Topic.DIGEST, version, self._shelves[version].digest()))
            for version in sorted(versions)
            if self._shares(peer, version)
        ]

    def _message(self, topic: Topic, version: str, body: bytes = b"", length: int = 0) -> JobMessage:
        return JobMessage(bytes.fromhex(self._present), Round(0), int(topic), bytes.fromhex(version) + body, length)

    def _bulk(self, peers: tuple[PeerId, ...], topic: Topic, version: str, payload: bytes, body: bytes = b"") -> Effect:
        return SendBulk(peers, self._message(topic, version, body, len(payload)), np.frombuffer(payload, np.uint8))

    def _entries(self, peers: tuple[PeerId, ...], version: str, places: list[int]) -> Effect:
        """Send the entries at these places of the ledger, as many as fit into a message."""
        entries = self._ledger.entries
        lines = b"".join(entries[place].line + b"\n" for place in places[:MAX_BATCH])
        return self._bulk(peers, Topic.ENTRIES, version, lines)

    # Messages

    def _receive(self, input: Received | BulkOffered | BulkReceived) -> list[Effect]:
        peer = input.peer
        message = self._checked(input.message)
        if message is None:
            return []
        version, body = message.body[:_ID_BYTES].hex(), message.body[_ID_BYTES:]
        if isinstance(input, Received):
            return self._on_digest(peer, version, body) if self._admits(peer, version) else []
        if isinstance(input, BulkOffered):
            return [AcceptBulk() if self._admits(peer, version) else RefuseBulk("not now")]
        # The payload was admitted when it was offered.
        payload = bytes(input.payload)
        if message.topic == Topic.BUCKETS:
            return self._on_buckets(peer, version, payload)
        if message.topic == Topic.PULL:
            return self._on_pull(peer, version, body, payload)
        return self._on_entries(version, payload)

    def _admits(self, peer: PeerId, version: str) -> bool:
        """Count a member's message about a version, and return whether to work on it."""
        neighbor = self._neighbors[peer]
        neighbor.messages += 1
        return self._shares(peer, version) and neighbor.messages <= MAX_ANSWERS

    def _checked(self, message: Message) -> JobMessage | None:
        """Return a message that is about the ledger; None for a Hello. Raises `RemoteError` for any other."""
        if message.charter.hex() != self._present:
            raise WrongCharter("sent a message under another version of the charter")
        if isinstance(message, Hello):
            return None
        if not isinstance(message, JobMessage) or message.topic > max(Topic) or len(message.body) < _ID_BYTES:
            raise Malformed("sent a message that is not about the ledger")
        if (message.topic == Topic.DIGEST) != (message.length == 0):
            raise Malformed("sent a message about the ledger with a wrong payload")
        if message.length > MAX_PAYLOAD:
            raise TooLarge(f"announced {message.length} bytes about the ledger; at most {MAX_PAYLOAD} are allowed")
        return message

    def _on_digest(self, peer: PeerId, version: str, digest: bytes) -> list[Effect]:
        shelf = self._shelves[version]
        neighbor = self._neighbors[peer]
        if digest != shelf.digest():
            return [self._bulk((peer,), Topic.BUCKETS, version, b"".join(shelf.hashes()))]
        if version == self._present:
            neighbor.in_step_at = [self._shelved] * BUCKETS
            neighbor.is_compared = True
        return []

    def _on_buckets(self, peer: PeerId, version: str, payload: bytes) -> list[Effect]:
        if len(payload) != BUCKETS * BUCKET_BYTES:
            raise Malformed("sent a wrong number of buckets")
        shelf = self._shelves[version]
        neighbor = self._neighbors[peer]
        differing = []
        for bucket, own in enumerate(shelf.hashes()):
            if own != payload[bucket * BUCKET_BYTES : (bucket + 1) * BUCKET_BYTES]:
                differing.append(bucket)
            elif version == self._present:
                neighbor.in_step_at[bucket] = self._shelved
        if not differing:
            if version == self._present:
                neighbor.is_compared = True
            return []
        # Each pull begins further on in the list. Some buckets may differ for good, through entries beyond the limit,
        # and if these were always pulled first, the others would never be.
        first = neighbor.pulls * BUCKETS_PULLED % len(differing)
        neighbor.pulls += 1
        chosen = (differing[first:] + differing[:first])[:BUCKETS_PULLED]
        return [self._pull(peer, version, chosen)]

    def _pull(self, peer: PeerId, version: str, buckets: list[int]) -> Effect:
        """Ask for the entries that this member lacks in some buckets.

        The payload has a byte for each author, which is 1 if no more of its entries are taken; then the ids that are
        here, as many as fit.
        """
        names = self._ledger.versions[version].charter.names()
        now = self._clock()
        unwanted = bytes(name != self._me and allowance(self._ledger, version, name, now) <= 0 for name in names)
        ids = b"".join(entry_id for bucket in buckets for entry_id in self._shelves[version].ids_in(bucket))
        room = (MAX_PAYLOAD - len(unwanted)) // _ID_BYTES * _ID_BYTES
        return self._bulk((peer,), Topic.PULL, version, unwanted + ids[:room], bytes(buckets))

    def _on_pull(self, peer: PeerId, version: str, buckets: bytes, payload: bytes) -> list[Effect]:
        """Send the entries that a member lacks; see `_pull` for its payload."""
        names = self._ledger.versions[version].charter.names()
        if len(buckets) > BUCKETS_PULLED or len(payload) < len(names) or (len(payload) - len(names)) % _ID_BYTES:
            raise Malformed("sent a wrong request for entries")
        unwanted = {name for name, flag in zip(names, payload, strict=False) if flag}
        its_ids = {payload[at : at + _ID_BYTES] for at in range(len(names), len(payload), _ID_BYTES)}
        index = self._ledger.index
        shelved = (place for bucket in set(buckets) for place in self._shelves[version].buckets[bucket])
        wanted = (place for place in shelved if index.headings[place].author not in unwanted)
        lacking = [place for place in wanted if index.ids[place] not in its_ids]
        return [self._entries((peer,), version, lacking)] if lacking else []

    def _on_entries(self, version: str, payload: bytes) -> list[Effect]:
        if payload.count(b"\n") > MAX_BATCH:
            raise TooLarge(f"sent more than {MAX_BATCH} entries at once")
        writing = [entry for entries in self._writing.values() for entry in entries]
        ids = {entry.id for entry in writing}
        now = self._clock()
        new = list[Entry]()
        for entry in map(read_entry, payload.removesuffix(b"\n").split(b"\n")):
            if entry.body.version != version or not self._is_exchanged(version, type(entry.body.content)):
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
