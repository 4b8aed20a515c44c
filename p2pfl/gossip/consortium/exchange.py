"""Replicates the ledger. A member pushes its own new entries to all; anti-entropy finds what that misses.

    DIGEST   one hash over a version's entries; after each change, and every `PERIOD` seconds
    BUCKETS  the answer to a digest that differs: a hash for each bucket, the ids with the same first byte
    PULL     some buckets that differ, with the ids that the sender has in them
    ENTRIES  the answer: entries that it lacks

Received entries enter the ledger only once they are on the disk, so a member never passes on what a crash could lose.
Those beyond their author's daily limit are ignored, so two ledgers can differ for long if an author cheats.
"""

import hashlib
from array import array
from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from typing import NamedTuple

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
from p2pfl.gossip.consortium.limits import allowance

BUCKETS = 256
BUCKET_BYTES = 16
"""The length of a bucket's hash."""

BUCKETS_PULLED = 16
"""The most buckets in one `PULL`."""
MAX_BATCH = 128
"""The most entries in a message. Checking them takes 30 ms, in which no job's data moves."""
MAX_PAYLOAD = MAX_BATCH * (MAX_ENTRY_BYTES + 1)
ID_BYTES = 32
"""The length of an entry's id, and of a version's hash."""

PATIENCE = 20.0
"""Seconds after which this member stops waiting to catch up with a linked one."""

PERIOD, SILENCE = 5.0, 30.0
"""Seconds between two digests, and without any before a link counts as dead. Guesses."""
SETTLE = 0.03
"""Seconds for each other member between a change and its digest, in which the entry itself usually reaches all. Many
members write at once, and while their entries are under way, each digest would start a comparison."""
NEWS = "news"
"""Give the machine `TimerFired(NEWS)` after adding entries to its ledger."""
MAX_ANSWERS = 200
"""The most messages of one member that are worked on in a `PERIOD`. That is enough for a member that is behind to fetch
1,000 entries a second."""
MAX_DIGESTS = MAX_ANSWERS // 2
"""The most digests sent to a member at once. They count toward `MAX_ANSWERS`, and must leave room for entries."""

_TICK = "tick"
_ANNOUNCE = "announce"


class Topic(IntEnum):
    """What a message says. The body of each begins with the hash of the version that it is about."""

    DIGEST = 0
    """The rest of the body is one hash over the version's entries. Only this message has no payload."""
    BUCKETS = 1
    """The payload is a hash for each bucket."""
    PULL = 2
    """The rest of the body names some buckets, a byte each. The payload is a `_Pull`."""
    ENTRIES = 3
    """The payload is entries, one a line."""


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
        self._shelves = {digest: _Shelf(ledger.index.ids) for digest in ledger.versions}
        self._earlier = deque(sorted(ledger.versions.keys() - {self._present}))
        """The earlier versions, which move on by one position in each `PERIOD`; see `_in_turn`."""
        self._shelved = 0
        """How many of the ledger's entries `_shelve` has seen."""
        self._arrivals = _Arrivals(ledger, me)
        self._changed: set[str] = set()
        """The versions whose new digests are still to be announced."""
        self._shelve()

    @property
    def linked(self) -> set[str]:
        """The members to which a link is up."""
        return {each.name for each in self._neighbors.values() if each.is_up}

    @property
    def compared(self) -> set[str]:
        """The members that this one has caught up with since the machine began, or has waited for long enough."""
        return {each.name for each in self._neighbors.values() if each.is_compared}

    @property
    def fetched(self) -> set[str]:
        """Those of `compared` whose ledger has really been equal to this one."""
        return {each.name for each in self._neighbors.values() if each.was_equal}

    def holders(self, entry: str) -> set[str]:
        """Return the other members that are known to have an entry of the present version."""
        place = self._ledger.place(entry)
        bucket = int(entry[:2], 16)  # the first byte of the id, which is in hexadecimal
        return {each.name for each in self._neighbors.values() if place is not None and each.has(bucket, place)}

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
                effects += self._on_link_up(peer, now)
            case LinkDown(peer):
                self._neighbors[peer].note_link_down()
            case Received(peer) | BulkOffered(peer) | BulkReceived(peer):
                self._neighbors[peer].heard = now
                try:
                    effects += self._receive(input)
                except RemoteError as error:
                    effects.append(Disconnect(peer, error))
            case Persisted(key):
                self._arrivals.on_written(str(key))
                effects += self._spread(now)
            case StopRequested():
                effects.append(Finish())
        return effects

    def _on_link_up(self, peer: PeerId, now: Seconds) -> list[Effect]:
        neighbor = self._neighbors[peer]
        neighbor.is_up = True
        neighbor.since = now
        neighbor.heard = now
        answers = [self._buckets(peer, version) for version in self._in_turn(neighbor.unanswered)]
        neighbor.unanswered.clear()
        return self._digests(peer, set(self._shelves)) + answers

    def _up(self) -> list[PeerId]:
        return [peer for peer, each in self._neighbors.items() if each.is_up]

    def _shelve(self) -> list[int]:
        """Sort the entries that were added to the ledger into the shelves, and return their places in it."""
        headings = self._ledger.index.headings
        new = []
        for place, heading in enumerate(headings[self._shelved :], self._shelved):
            is_present = heading.version == self._present
            if heading.version in self._shelves and _is_exchanged(heading.type, is_present=is_present):
                self._shelves[heading.version].add(place)
                new.append(place)
        self._shelved = len(headings)
        return new

    def _shares(self, peer: PeerId, version: str) -> bool:
        """Return whether a member may have a version's entries: a new member learns nothing of earlier jobs."""
        return version in self._shelves and self._neighbors[peer].name in self._ledger.versions[version].charter.names()

    def _spread(self, now: Seconds) -> list[Effect]:
        """Send this member's new entries to all, and announce every change soon."""
        new = self._shelve()
        announce_at = Seconds(now + SETTLE * len(self._neighbors))
        is_timer_running = bool(self._changed)  # An earlier change has set it.
        effects: list[Effect] = [SetTimer(_ANNOUNCE, announce_at)] if new and not is_timer_running else []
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
        self._earlier.rotate()
        for peer, neighbor in self._neighbors.items():
            neighbor.messages = 0
            if neighbor.is_up and now - neighbor.heard > SILENCE:
                effects.append(DropLink(peer, "silent"))
            elif neighbor.is_up:
                neighbor.limit_comparing()  # After some time, it counts as `compared` even if the ledgers still differ.
                effects += self._digests(peer, set(self._shelves))
        return effects

    def _in_turn(self, versions: set[str]) -> list[str]:
        """Return versions in the order in which to compare them: the earlier ones in turn, and the present one last.

        Each version that differs causes a bulk message, and a link keeps only the newest few of those. Some versions
        may differ for good, and if these always came last, the others would never be compared.
        The receiver also relies on this order: when it finds the present version equal, it knows which others differ.
        """
        return [version for version in (*self._earlier, self._present) if version in versions]

    def _digests(self, peer: PeerId, versions: set[str]) -> list[Effect]:
        shared = [version for version in self._in_turn(versions) if self._shares(peer, version)]
        return [
            Send(peer, self._message(Topic.DIGEST, version, self._shelves[version].digest()))
            for version in shared[-MAX_DIGESTS:]
        ]

    def _message(self, topic: Topic, version: str, body: bytes = b"", length: int = 0) -> JobMessage:
        return JobMessage(bytes.fromhex(self._present), Round(0), int(topic), bytes.fromhex(version) + body, length)

    def _bulk(self, peers: tuple[PeerId, ...], topic: Topic, version: str, payload: bytes, body: bytes = b"") -> Effect:
        return SendBulk(peers, self._message(topic, version, body, len(payload)), np.frombuffer(payload, np.uint8))

    def _buckets(self, peer: PeerId, version: str) -> Effect:
        return self._bulk((peer,), Topic.BUCKETS, version, b"".join(self._shelves[version].hashes()))

    def _entries(self, peers: tuple[PeerId, ...], version: str, places: list[int]) -> Effect:
        """Send the entries at these places of the ledger, as many as fit into a message."""
        entries = self._ledger.entries
        lines = b"".join(entries[place].line + b"\n" for place in places[:MAX_BATCH])
        return self._bulk(peers, Topic.ENTRIES, version, lines)

    # Messages

    def _receive(self, input: Received | BulkOffered | BulkReceived) -> list[Effect]:
        peer = input.peer
        message = checked(input.message, self._present)
        if message is None:
            return []
        version, body = message.body[:ID_BYTES].hex(), message.body[ID_BYTES:]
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
        return self._arrivals.take(version, payload, self._clock(), is_present=version == self._present)

    def _admits(self, peer: PeerId, version: str) -> bool:
        """Count a member's message about a version, and return whether to work on it."""
        neighbor = self._neighbors[peer]
        neighbor.messages += 1
        return self._shares(peer, version) and neighbor.messages <= MAX_ANSWERS

    def _on_digest(self, peer: PeerId, version: str, digest: bytes) -> list[Effect]:
        neighbor = self._neighbors[peer]
        if digest == self._shelves[version].digest():
            if version == self._present:
                neighbor.note_equal(range(BUCKETS), self._shelved)
            neighbor.differing_earlier.discard(version)
            return []
        if version != self._present:
            neighbor.differing_earlier.add(version)
        # A link comes up at one end first. Until it is up here too, an answer would be dropped, and the member would
        # wait a whole `PERIOD` for what it lacks.
        if not neighbor.is_up:
            neighbor.unanswered.add(version)
            return []
        return [self._buckets(peer, version)]

    def _on_buckets(self, peer: PeerId, version: str, payload: bytes) -> list[Effect]:
        if len(payload) != BUCKETS * BUCKET_BYTES:
            raise Malformed("sent a wrong number of buckets")
        neighbor = self._neighbors[peer]
        equal = []
        differing = []
        for bucket, own in enumerate(self._shelves[version].hashes()):
            if own == payload[bucket * BUCKET_BYTES : (bucket + 1) * BUCKET_BYTES]:
                equal.append(bucket)
            else:
                differing.append(bucket)
        if version == self._present:
            neighbor.note_equal(equal, self._shelved)
        return [self._pull(peer, version, neighbor.buckets_to_pull(version, differing))] if differing else []

    def _pull(self, peer: PeerId, version: str, buckets: list[int]) -> Effect:
        """Ask for the entries that this member lacks in some buckets, except those of authors beyond their limit."""
        names = self._ledger.versions[version].charter.names()
        now = self._clock()
        # The request says what not to send: a flag for each author, and the ids of the entries that are here.
        is_unwanted = (name != self._me and allowance(self._ledger, version, name, now) <= 0 for name in names)
        own_ids = (entry_id for bucket in buckets for entry_id in self._shelves[version].ids_in(bucket))
        return self._bulk((peer,), Topic.PULL, version, _pull_payload(is_unwanted, own_ids), bytes(buckets))

    def _on_pull(self, peer: PeerId, version: str, buckets: bytes, payload: bytes) -> list[Effect]:
        """Send the entries that a member lacks in some buckets."""
        unwanted = _read_pull(buckets, payload, self._ledger.versions[version].charter.names())
        index = self._ledger.index
        shelved = (place for bucket in set(buckets) for place in self._shelves[version].buckets[bucket])
        wanted = (place for place in shelved if index.headings[place].author not in unwanted.authors)
        lacking = [place for place in wanted if index.ids[place] not in unwanted.ids]
        return [self._entries((peer,), version, lacking)] if lacking else []


class _Arrivals:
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
            if entry.body.version != version or not _is_exchanged(type(entry.body.content), is_present=is_present):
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


@dataclass
class _Neighbor:
    """Another member.

    Attributes:
        is_up: whether there is a link with it.
        since: when the link came up.
        heard: when its last message came.
        linked_before: for how many seconds it was heard on earlier links.
        messages: how many of its messages have come since the last tick.
        unanswered: the versions for which it has sent a differing digest while the link was not up here.
        differing_earlier: the earlier versions for which its last digest differed from ours.
        pulls: for each version, how often entries were requested of it.
        in_step_at: for each bucket, the length of our ledger when both members last had the same hash for that bucket.
        was_equal: whether we have caught up with its ledger at least once since this peer began.
        is_compared: whether we have, or have tried long enough. Jobs wait for that.
    """

    name: str
    is_up: bool = False
    since: float = 0.0
    heard: float = 0.0
    linked_before: float = 0.0
    messages: int = 0
    unanswered: set[str] = field(default_factory=set)
    differing_earlier: set[str] = field(default_factory=set)
    pulls: Counter[str] = field(default_factory=Counter)
    in_step_at: list[int] = field(default_factory=lambda: [0] * BUCKETS)
    was_equal: bool = False
    is_compared: bool = False

    def has(self, bucket: int, place: int) -> bool:
        """Return whether it is known to have our entry at this place: the bucket was equal when that was in it."""
        return place < self.in_step_at[bucket]

    def note_equal(self, buckets: Sequence[int], ledger_length: int) -> None:
        """Note that it has the same entries in these buckets as our ledger, which has this length now."""
        for bucket in buckets:
            self.in_step_at[bucket] = ledger_length
        # A restored member needs the earlier versions too: its signatures there count toward its privacy budget.
        if len(buckets) == BUCKETS and not self.differing_earlier:
            self.was_equal = True
            self.is_compared = True

    def note_link_down(self) -> None:
        """Note that the link has ended. Its time still counts, or a link that often breaks would never last enough."""
        self.is_up = False
        self.linked_before += self.heard - self.since

    def limit_comparing(self) -> None:
        """Count it as compared once its links have lasted `PATIENCE` in all.

        We never accept a liar's entries beyond its daily limit. Without this rule they would stop all jobs.
        """
        if self.linked_before + self.heard - self.since >= PATIENCE:
            self.is_compared = True

    def buckets_to_pull(self, version: str, differing: list[int]) -> list[int]:
        """Return those of a version's differing buckets whose turn it is.

        Each pull begins further on in the list. Some buckets may differ for good, through entries beyond the limit, and
        if these were always pulled first, the others would never be.
        """
        first = self.pulls[version] * BUCKETS_PULLED % len(differing)
        self.pulls[version] += 1
        return (differing[first:] + differing[:first])[:BUCKETS_PULLED]


def _is_exchanged(kind: type[Content], *, is_present: bool) -> bool:
    """Return whether members exchange entries of a type. `is_present` says whether their version is the latest.

    Under an earlier version, only signatures and ends of jobs still travel. Otherwise a member that has been removed
    could go on proposing jobs under the version that it was in.
    """
    return is_present or kind in (Sign, End)


class _Shelf:
    """The index of one version's exchanged entries. It names an entry by its place.

    Args:
        ids: the ids of all entries of the ledger, by place. The ledger appends to this sequence.

    Attributes:
        buckets: for each first byte, the places of the entries.
    """

    def __init__(self, ids: Sequence[bytes]) -> None:
        self._ids = ids
        self.buckets = [array("I") for _ in range(BUCKETS)]
        # Hashes are computed when they are needed. Until then they are missing here, or None.
        self._hashes: dict[int, bytes] = {}
        self._digest: bytes | None = None

    def add(self, place: int) -> None:
        """Put the entry at this place into its bucket."""
        bucket = self._ids[place][0]
        self.buckets[bucket].append(place)
        self._hashes.pop(bucket, None)
        self._digest = None

    def ids_in(self, bucket: int) -> list[bytes]:
        """Return the ids in a bucket, in the order of their arrival."""
        return [self._ids[place] for place in self.buckets[bucket]]

    def hashes(self) -> list[bytes]:
        """Return the hash of each bucket."""
        for bucket in range(BUCKETS):
            if bucket not in self._hashes:
                self._hashes[bucket] = hashlib.sha256(b"".join(sorted(self.ids_in(bucket)))).digest()[:BUCKET_BYTES]
        return [self._hashes[bucket] for bucket in range(BUCKETS)]

    def digest(self) -> bytes:
        """Return the hash over the hashes of all buckets."""
        if self._digest is None:
            self._digest = hashlib.sha256(b"".join(self.hashes())).digest()
        return self._digest


class _Pull(NamedTuple):
    """Says which entries of some buckets the sender does not want.

    Attributes:
        authors: those of whom it takes no more entries.
        ids: the ids of the entries that it has.
    """

    authors: set[str]
    ids: set[bytes]


def _pull_payload(is_unwanted: Iterable[bool], ids: Iterable[bytes]) -> bytes:
    """Return the payload of a `PULL`: a flag of one byte for each member of the version, then as many ids as fit."""
    flags = bytes(is_unwanted)
    room = (MAX_PAYLOAD - len(flags)) // ID_BYTES * ID_BYTES
    return flags + b"".join(ids)[:room]


def _read_pull(buckets: bytes, payload: bytes, names: Sequence[str]) -> _Pull:
    """Return the content of a `PULL` about a version whose members have these names. Raises `Malformed`."""
    id_bytes = len(payload) - len(names)
    if len(buckets) > BUCKETS_PULLED or id_bytes < 0 or id_bytes % ID_BYTES:
        raise Malformed("sent a wrong request for entries")
    authors = {name for name, flag in zip(names, payload, strict=False) if flag}
    return _Pull(authors, {payload[at : at + ID_BYTES] for at in range(len(names), len(payload), ID_BYTES)})


def checked(message: Message, present: str) -> JobMessage | None:
    """Return a message that is about the ledger; None for a Hello. Raises `RemoteError` for any other.

    `present` is the hash of the charter's latest version.
    """
    if message.charter.hex() != present:
        raise WrongCharter("sent a message under another version of the charter")
    if isinstance(message, Hello):
        return None
    if not isinstance(message, JobMessage) or message.topic > max(Topic) or len(message.body) < ID_BYTES:
        raise Malformed("sent a message that is not about the ledger")
    if (message.topic == Topic.DIGEST) != (message.length == 0):
        raise Malformed("sent a message about the ledger with a wrong payload")
    if message.length > MAX_PAYLOAD:
        raise TooLarge(f"announced {message.length} bytes about the ledger; at most {MAX_PAYLOAD} are allowed")
    return message
