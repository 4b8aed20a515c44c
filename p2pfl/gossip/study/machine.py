"""Masked sums in sequence among fixed members, as a machine without I/O. docs/design/studies.md specifies it.

Unlike a round of training, a sum does not survive the loss of a member: two sums over the same rows that differ by one
member would be that member's numbers. Each process draws a key pair, which stays in memory. When a member shows a new
key, all begin again at the first sum, with new masks.

A small sum takes one exchange: each member uploads its masked words to all others. A large one is cut into a piece for
each member, and takes two: each member adds up the uploads of its own piece, and sends that result to all. An upload or
a result is called a *part*. After the last sum, members compare their chains, the hashes over all that they have seen.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from functools import partial

import numpy as np

from p2pfl.core import machine as m
from p2pfl.core.canonical import canonical
from p2pfl.core.errors import Malformed, P2pflError, RoundFailed, WrongCharter
from p2pfl.core.ids import PeerId, Round, Seconds
from p2pfl.core.study import Array, StudyMember, Sums
from p2pfl.core.text import elapsed_text
from p2pfl.core.trace import Note, Waiting
from p2pfl.core.upload_log import Answered
from p2pfl.core.wire import JobMessage, Message
from p2pfl.crypto.agreement import key_pair
from p2pfl.crypto.exact_sums import add_words
from p2pfl.crypto.suite import Suite
from p2pfl.gossip.study.attempt import ID_BYTES, Attempt, Ended, Masked

MAX_STARTS = 4
"""How often a member may start a study. One that cheats gets an answer for other inputs with each start."""
TICK = 1.0
"""Seconds between signs of life."""
QUIET = 5.0
"""Seconds after which a member counts as silent."""
LONGEST_PAUSE = 30.0
"""The most seconds between two requests for a part."""
LINGER = 10.0
"""Seconds for which a member that has the answer stays for those that do not."""
EARLY_BYTES = 32 << 20
"""The bytes, of all other members together, that are taken of a sum whose size this member does not know yet."""


class Topic(IntEnum):
    """What a `JobMessage` of a study says. Unless stated, its round is the number of a sum."""

    KEY = 0
    """The body is the sender's public key, and the round the number of its start. Also a sign of life."""
    UPLOAD = 1
    """The payload is masked words. The body is the attempt's id, and then the chain."""
    RESULT = 2
    """The payload is the sum of one piece. The body is as in an upload."""
    WANT = 3
    """Asks for the sender's part again. The body is its topic."""
    END = 4
    """The sender has an answer on its disk. The body is as in an upload."""
    AGREED = 5
    """The sender has seen all members end with the chain in the body."""
    STOP = 6
    """The sender has given up. The body has the places of the members that were silent, if any."""


@dataclass(frozen=True)
class Party:
    """One member's view of a study.

    Attributes:
        charter: the hash of the study's charter.
        names: the names of all members, in the order of the roster.
        min_rows: see `StudyMember`.
        start: how often this member has started the study before. That must be on its disk.
        table_bytes: the size of its table, so that the driver computes large ones in a thread.
        patience: the seconds that it waits for a part.
    """

    charter: bytes
    me: PeerId
    names: Mapping[PeerId, str]
    min_rows: int = 1
    start: int = 0
    table_bytes: int = 0
    patience: float = 600.0


class StudyMachine:
    """One member's part in a study.

    Args:
        party: who takes part.
        suite: the charter's cipher suite.
        study: begins the study anew. Its result is this member's answer.
        entropy: returns so many secret random bytes.
        earlier: the answers that earlier starts have written. Other members may have agreed on one of them.
        tell: see `StudyMember`.

    Attributes:
        agreed: the answer, once all members have shown the same chain.
    """

    def __init__(
        self,
        party: Party,
        suite: Suite,
        study: Callable[[StudyMember], Sums[bytes]],
        entropy: Callable[[int], bytes],
        earlier: Sequence[Answered] = (),
        tell: Callable[[str, int, int], None] = lambda *_: None,
    ) -> None:
        self.agreed: Answered | None = None
        self._party = party
        self._suite = suite
        self._study = study
        self._roster = tuple(party.names)
        me = party.me
        self._others = tuple(peer for peer in self._roster if peer != me)
        place = self._roster.index(me)
        members = len(self._roster)
        self._member = StudyMember(
            party.names[me], place, members, party.min_rows, entropy, partial(_expand, suite), tell
        )
        self._pair = key_pair(suite.agreement, entropy(32))
        self._keys = {me: (party.start, self._pair.public)}
        """By member, the number of its start and its public key."""
        self._secrets: dict[PeerId, bytes] = {}
        """By other member, the secret on which the two key pairs agree."""
        self._attempt: Attempt | None = None
        self._id = b""
        """The attempt's id; empty until all keys are here."""
        self._tag = b""
        """The attempt's id and the chain so far. Members that have seen the same sums have the same tag."""
        self._step = 0
        """The number of the sum that is under way."""
        self._awaited: Topic | None = Topic.KEY
        """What this member waits for from the others; None while it computes or writes."""
        self._pieces: list[Array] = []
        """The own masked words of this sum, whole or in pieces. Once it is added up, the own piece is the result."""
        self._inbox: dict[tuple[PeerId, int, int], tuple[bytes, m.Block]] = {}
        """By sender, number of the sum and topic: the tag and the payload of a part that has come."""
        self._postponed: set[PeerId] = set()
        """Whose part of the next sum was refused, because it came early and was large."""
        self._sent: dict[tuple[PeerId, int, int], m.SendBulk] = {}
        """By receiver, number of the sum and topic: a part that may be asked for again."""
        self._answers = {each.chain: each for each in earlier}
        """The answers that this member has reached, by their chains."""
        self._ends: dict[PeerId, bytes] = {}
        """By member, the tag with which it has ended."""
        self._done: set[PeerId] = set()
        """The members that have said `AGREED`."""
        self._heard: dict[PeerId, float] = {}
        """By member, when it was last heard."""
        self._moved_at = 0.0
        """When the present wait began."""
        self._asked_after = 0.0
        """After how many seconds of that wait missing parts are asked for next."""
        self._has_failed = False

    def handle(self, input: m.Input, now: Seconds) -> list[m.Effect]:
        """See `p2pfl.core.machine.Machine`."""
        match input:
            case _ if self._has_failed:  # Inputs that the driver has queued must not lead to another upload.
                return [m.RefuseBulk("the study has ended")] if isinstance(input, m.BulkOffered) else []
            case m.Received(peer, message) | m.BulkOffered(peer, message) if message.charter != self._party.charter:
                return [m.Disconnect(peer, WrongCharter("takes part in another job", peer))]
            case m.BulkOffered(peer, message):
                return self._answer_offer(peer, message)
            case m.BulkReceived(peer, JobMessage() as message, payload) if self._is_wanted(message):
                self._heard[peer] = now
                self._keep_part(peer, message, payload)
                return self._add_up(now)
            case m.Received(peer, JobMessage() as message):
                self._heard[peer] = now
                return self._take(peer, message, now)
            case m.Computed(key, result) if key == self._id.hex() and self.agreed is None:
                return self._upload(result, now) if isinstance(result, Masked) else self._keep(result)
            case m.Persisted(key) if key == self._id.hex() and self.agreed is None:
                self._wait_for(Topic.END, now)
                return [*map(self._sign_of_life, self._others), *self._compare_ends(now)]
            case m.LinkUp(peer):
                self._asked_after = 0.0
                return [self._sign_of_life(peer)]
            case m.Started() | m.TimerFired():
                if isinstance(input, m.Started):
                    self._moved_at = now
                return [m.SetTimer("tick", Seconds(now + TICK)), *self._tick(now)]
            case m.WorkFailed(error):
                return self._fail(error)
            case m.StopRequested():
                return self._fail(RoundFailed("stopped by the operator"))
        return []

    def _message(self, topic: Topic, body: bytes, number: int | None = None, length: int = 0) -> JobMessage:
        return JobMessage(self._party.charter, Round(self._step if number is None else number), topic, body, length)

    def _sign_of_life(self, peer: PeerId) -> m.Effect:
        if self.agreed is not None:
            return m.Send(peer, self._message(Topic.AGREED, self.agreed.chain))
        if self._awaited is Topic.END:
            return m.Send(peer, self._message(Topic.END, self._tag))
        return self._key_for(peer)

    def _key_for(self, peer: PeerId) -> m.Effect:
        return m.Send(peer, self._message(Topic.KEY, self._pair.public, self._party.start))

    def _take(self, peer: PeerId, message: JobMessage, now: float) -> list[m.Effect]:
        body = message.body
        if message.topic == Topic.AGREED:
            self._done.add(peer)
            return self._agree(self.agreed or self._answers.get(body), now)
        if self.agreed is not None:
            return []  # A member with an answer takes no new key: a cheater would get a second answer.
        if message.topic == Topic.KEY:
            return self._take_key(peer, message.round, body, now)
        if message.topic == Topic.WANT and len(body) == 1:
            again = self._sent.get((peer, message.round, body[0]))
            return [] if again is None else [again]
        if message.topic == Topic.END and body[:ID_BYTES] == self._id:
            self._ends[peer] = body
            # A member that ends without a sum that this one is still making has seen something else.
            is_early = self._awaited in (Topic.UPLOAD, Topic.RESULT) and message.round <= self._step
            return self._differ(peer) if is_early else self._compare_ends(now)
        if message.topic == Topic.STOP:
            silent = [name for place, name in enumerate(self._party.names.values()) if place in body]
            why = f"it heard nothing from {', '.join(silent)}" if silent else "its own message says why"
            return self._fail(RoundFailed(f"{self._party.names[peer]} has ended the study: {why}"), body)
        return []

    # Keys

    def _take_key(self, peer: PeerId, start: int, public: bytes, now: float) -> list[m.Effect]:
        last_start, _ = self._keys.get(peer, (-1, b""))
        if start <= last_start:
            return []  # Never return to an old key: its masks have served.
        if start >= MAX_STARTS:
            return self._fail(RoundFailed(f"{self._party.names[peer]} has started {start + 1} times; propose it anew"))
        try:
            self._secrets[peer] = self._suite.agreement.shared_secret(self._pair.private, public)
        except Malformed as error:
            return [m.Disconnect(peer, error)]
        self._keys[peer] = start, public
        effects = [self._key_for(peer)]
        if len(self._keys) < len(self._roster):
            return effects
        if self._attempt is not None:
            effects.append(m.Emit(Note(f"{self._party.names[peer]} has started again, so the study begins anew")))
        chain = self._suite.hash(canonical(["p2pfl/study/1", self._party.charter, *map(self._keys.get, self._roster)]))
        study = self._study(self._member)
        self._attempt = Attempt(chain, self._party.me, self._secrets, self._suite, self._member, study)
        self._id = self._attempt.id
        self._step = 0
        self._sent = {}
        self._ends = {}
        self._inbox = {key: (tag, part) for key, (tag, part) in self._inbox.items() if tag[:ID_BYTES] == self._id}
        return [*effects, *self._compute(None, now)]

    # Sums

    def _wait_for(self, topic: Topic | None, now: float) -> None:
        self._awaited = topic
        self._moved_at = now
        self._asked_after = 0.0

    def _compute(self, total: Array | None, now: float) -> list[m.Effect]:
        self._wait_for(None, now)
        size = self._party.table_bytes + (0 if total is None else total.nbytes)
        return [m.Compute(self._id.hex(), partial(self._attempt.advance, total), size)] if self._attempt else []

    def _is_wanted(self, message: JobMessage) -> bool:
        """Return whether an honest member can send this part now, and this one has not added it up yet."""
        if self.agreed is not None:
            return False
        if message.body[:ID_BYTES] != self._id:
            # The sender may have got the last key before this member, and be at the first sum of the next attempt.
            return message.topic == Topic.UPLOAD and message.round == 0
        if message.topic == Topic.RESULT:
            return self._is_under_way(message)
        is_added = message.round == self._step and self._awaited is Topic.RESULT
        return message.topic == Topic.UPLOAD and message.round in (self._step, self._step + 1) and not is_added

    def _keep_part(self, peer: PeerId, message: JobMessage, payload: m.Block) -> None:
        """Put a part into the inbox, unless it is of another attempt and would replace one of this attempt."""
        key = (peer, message.round, message.topic)
        held = self._inbox.get(key)
        holds_current = held is not None and held[0][:ID_BYTES] == self._id
        if message.body[:ID_BYTES] == self._id or not holds_current:
            self._inbox[key] = message.body, payload

    def _is_under_way(self, message: JobMessage) -> bool:
        """Return whether a part is of the sum for which this member has sent its own, so that it knows the size."""
        is_present = message.body[:ID_BYTES] == self._id and message.round == self._step
        return is_present and self._awaited in (Topic.UPLOAD, Topic.RESULT)

    def _answer_offer(self, peer: PeerId, message: Message) -> list[m.Effect]:
        """Check a part's size before memory is allocated for it."""
        if not isinstance(message, JobMessage) or not self._is_wanted(message):
            return [m.RefuseBulk("not needed")]
        if self._is_under_way(message):
            if message.length != self._part_of(peer, message.topic).nbytes:
                return [m.RefuseBulk("it has another size"), *self._differ(peer)]
            return [m.AcceptBulk()]
        # Faster members are always early, and a refused part travels twice. So one like the last is taken, too.
        last_bytes = self._piece(self._party.me).nbytes if self._pieces else 0
        if message.length > max(EARLY_BYTES // len(self._others), 2 * last_bytes):
            self._postponed.add(peer)
            return [m.RefuseBulk("its size is not known yet")]
        return [m.AcceptBulk()]

    def _part_of(self, peer: PeerId, topic: int) -> Array:
        """Return the own piece that has the shape of what `peer` sends in this sum."""
        return self._piece(self._party.me if topic == Topic.UPLOAD else peer)

    def _piece(self, peer: PeerId) -> Array:
        return self._pieces[self._roster.index(peer) % len(self._pieces)]

    def _upload(self, masked: Masked, now: float) -> list[m.Effect]:
        self._tag = self._id + masked.chain
        self._pieces = masked.pieces
        self._wait_for(Topic.UPLOAD, now)
        uploads = [self._send(peer, Topic.UPLOAD, self._piece(peer)) for peer in self._others]
        requests = [self._request(peer, Topic.UPLOAD) for peer in self._others if peer in self._postponed]
        self._postponed = set()
        return [*uploads, *requests, *self._add_up(now)]

    def _request(self, peer: PeerId, topic: Topic) -> m.Effect:
        return m.Send(peer, self._message(Topic.WANT, bytes([topic])))

    def _send(self, peer: PeerId, topic: Topic, words: Array) -> m.Effect:
        header = self._message(topic, self._tag, length=words.nbytes)
        effect = self._sent[peer, self._step, topic] = m.SendBulk((peer,), header, words.view(np.uint8).ravel())
        return effect

    def _missing(self) -> list[PeerId]:
        """Return the members from which this one lacks what it waits for: a key, an end, or a part of this attempt."""
        if self._awaited is None:
            return []
        if self._awaited in (Topic.KEY, Topic.END):
            have_answered = self._ends if self._attempt else self._keys
            return [peer for peer in self._others if peer not in have_answered]
        held = {peer: self._inbox.get((peer, self._step, self._awaited)) for peer in self._others}
        return [peer for peer, part in held.items() if part is None or part[0][:ID_BYTES] != self._id]

    def _add_up(self, now: float) -> list[m.Effect]:
        """Once all awaited parts are here, add up the uploads, or join the results; then go on with the total."""
        topic = self._awaited
        me = self._party.me
        if topic is None or topic not in (Topic.UPLOAD, Topic.RESULT) or self._missing():
            return []
        parts = {}
        for peer in self._others:
            tag, payload = self._inbox.pop((peer, self._step, topic))
            like = self._part_of(peer, topic)
            if tag != self._tag or len(payload) != like.nbytes:
                return self._differ(peer)
            parts[peer] = np.frombuffer(payload, "<u8").reshape(like.shape)
        if topic is Topic.RESULT:
            total = np.concatenate([parts.get(peer, self._piece(me)) for peer in self._roster])
        else:
            total = add_words(self._piece(me), parts.values())
            if len(self._pieces) > 1:  # This is the total of the own piece only, so the second exchange follows.
                self._pieces[self._member.place] = total
                self._wait_for(Topic.RESULT, now)
                return [*(self._send(peer, Topic.RESULT, total) for peer in self._others), *self._add_up(now)]
        self._step += 1
        # A slower member may still ask for the last sum. Parts of sum 0 may belong to the next attempt.
        # The second item of a key is the number of its sum.
        self._sent = {key: each for key, each in self._sent.items() if key[1] >= self._step - 1}
        self._inbox = {key: each for key, each in self._inbox.items() if key[1] >= self._step or key[1] == 0}
        return self._compute(total, now)

    # The end

    def _keep(self, ended: object) -> list[m.Effect]:
        """Write the answer before saying so. Then no member that crashes now needs anybody else's copy."""
        if not isinstance(ended, Ended):
            return []
        self._tag = self._id + ended.chain
        record = self._answers[ended.chain] = Answered(Round(self._step), ended.chain, ended.answer)
        return [m.Persist(self._id.hex(), record)]

    def _compare_ends(self, now: float) -> list[m.Effect]:
        if self._awaited is not Topic.END:
            return []
        for peer, tag in self._ends.items():
            if tag != self._tag:
                return self._differ(peer)
        return [] if self._missing() else self._agree(self._answers[self._tag[ID_BYTES:]], now)

    def _agree(self, answer: Answered | None, now: float) -> list[m.Effect]:
        if answer is None:
            return []
        effects: list[m.Effect] = []
        if self.agreed is None:
            self.agreed = answer
            self._wait_for(Topic.AGREED, now)
            effects += map(self._sign_of_life, self._others)
        return [*effects, m.Finish()] if len(self._done) == len(self._others) else effects

    def _tick(self, now: float) -> list[m.Effect]:
        waited = now - self._moved_at
        if waited < TICK:
            return []
        effects = [*map(self._sign_of_life, self._others)]
        if self.agreed is not None:
            return [m.Finish()] if waited > LINGER else effects
        if self._awaited is Topic.END:
            effects += map(self._key_for, self._others)
        missing = self._missing()
        # A member whose part is missing may itself wait for the one that is silent.
        silent = [peer for peer in self._others if now - self._heard.get(peer, -QUIET) >= QUIET] or missing
        names = tuple(self._party.names[peer] for peer in silent)
        if missing and waited > self._party.patience:
            why = f"{', '.join(names)} did not answer for {elapsed_text(waited)}; propose it again when all are up"
            return self._fail(RoundFailed(why), bytes(map(self._roster.index, silent)))
        # Longer and longer pauses, because a large part may still be on its way.
        if missing and self._awaited and waited >= self._asked_after:
            self._asked_after = waited + min(waited, LONGEST_PAUSE)
            effects += [self._request(peer, self._awaited) for peer in missing]
        if missing and waited >= QUIET:
            effects.append(m.Emit(Waiting(self._step, names, len(self._roster), self._party.patience - waited)))
        return effects

    def _differ(self, peer: PeerId) -> list[m.Effect]:
        where = f"this member and {self._party.names[peer]} differ at sum {self._step}"
        return self._fail(RoundFailed(f"{where}; any member can be the cause, so compare releases and data sets"))

    def _fail(self, error: P2pflError, silent: bytes = b"") -> list[m.Effect]:
        if self.agreed is not None:
            return [m.Finish()]
        self._has_failed = True
        return [*(m.Send(peer, self._message(Topic.STOP, silent)) for peer in self._others), m.Finish(error)]


def _expand(suite: Suite, secret: bytes, length: int) -> bytes:
    out = bytearray(length)
    key = suite.hkdf(secret, bytes(32), b"p2pfl/study-stream/1", suite.key_bytes)
    suite.keystream(key).expand_into(0, memoryview(out))
    return bytes(out)
