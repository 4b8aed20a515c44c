"""One member's part in a study of masked sums, as a machine without I/O. docs/design/studies.md specifies it.

A *study* is a statistical analysis that needs one sum over all members after another. Each member hides its numbers,
as 64-bit *words*, under masks that cancel in the sum. A driver passes each input to `StudyMachine.handle`, and carries
out the effects that it returns. The stages are named after the `Topic` of the messages that the member waits for:

1. `KEY`: it collects a public key from every member. With all keys it begins an *attempt*, one run of the study.
2. No topic: the study computes this member's masked words for the next sum (`attempt.py`).
3. `UPLOAD`: it sends those words, and adds up the others'. A small sum goes whole to everybody, and is then complete.
4. `RESULT`: a large sum is cut into a *piece* for each member, who adds it up and sends that result to all.
   Stages 2 to 4 repeat for each sum. An upload or a result is called a *part*.
5. `END`: it has written its answer, and compares *chains*: the hashes over all that each member has seen.
6. `AGREED`: all chains are equal. It stays a little for members that do not know this yet.

Parts and `END` carry a *tag*: the attempt's id and the sender's chain so far. Different tags within an attempt end the
study. The field `round` of a message is the number of the sum; only in a `KEY` it counts the sender's earlier starts.

A sum does not survive the loss of a member: two sums over the same rows that differ by one member would reveal that
member's numbers. So a member that restarts sends a new key, and all begin a new attempt at the first sum.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

import numpy as np

from p2pfl.core import machine as m
from p2pfl.core.errors import Malformed, P2pflError, RoundFailed, WrongCharter
from p2pfl.core.ids import PeerId, Round, Seconds
from p2pfl.core.study import Array, StudyMember, Sums
from p2pfl.core.text import elapsed_text
from p2pfl.core.trace import Note, Waiting
from p2pfl.core.upload_log import Answered
from p2pfl.core.wire import JobMessage, Message
from p2pfl.crypto.exact_sums import add_words
from p2pfl.crypto.suite import Suite
from p2pfl.gossip.study.attempt import Attempt, Ended, Masked
from p2pfl.gossip.study.keys import Keys
from p2pfl.gossip.study.messages import Topic, attempt_of, chain_of
from p2pfl.gossip.study.parts import FIRST_SUM, Part, PartKey, Parts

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
"""How many bytes this member accepts, from all others together, for a sum whose size it does not know yet."""
Tell = Callable[[str, int, int], None]
"""Takes a study's reports of its progress; see `StudyMember`."""


@dataclass(frozen=True)
class Party:
    """One member's view of a study.

    Attributes:
        charter: the hash of the study's charter.
        names: the names of all members, in the order of the roster.
        min_rows: passed on to the study, see `StudyMember` in `core/study.py`.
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

    def member(self, suite: Suite, entropy: Callable[[int], bytes], tell: Tell) -> StudyMember:
        """Return what the study knows of this member."""
        place = list(self.names).index(self.me)
        expand = partial(_expand, suite)
        return StudyMember(self.names[self.me], place, len(self.names), self.min_rows, entropy, expand, tell)


@dataclass
class _Wait:
    """The present stage of a member.

    Attributes:
        topic: what it waits for from the others; None while it computes, or writes its answer.
        since: when the stage began.
        next_request_after: after how many seconds in this stage it next asks for what is missing.
    """

    topic: Topic | None
    since: float = 0.0
    next_request_after: float = 0.0

    @property
    def is_for_parts(self) -> bool:
        return self.topic in (Topic.UPLOAD, Topic.RESULT)


class StudyMachine:
    """One member's part in a study.

    Args:
        party: who takes part.
        suite: the charter's cipher suite.
        study: begins the study anew. Its result is this member's answer.
        entropy: returns so many secret random bytes.
        earlier: the answers that earlier starts have written. Other members may have agreed on one of them.
        tell: takes the study's reports of its progress, see `StudyMember`.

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
        tell: Tell = lambda *_: None,
    ) -> None:
        self.agreed: Answered | None = None
        self._party = party
        self._suite = suite
        self._study = study
        self._roster = tuple(party.names)
        me = party.me
        self._others = tuple(peer for peer in self._roster if peer != me)
        self._member = party.member(suite, entropy, tell)
        self._keys = Keys(suite, me, party.start, entropy(32))
        self._has_failed = False
        self._wait = _Wait(Topic.KEY)
        self._heard_at: dict[PeerId, float] = {}

        # The attempt and its present sum
        self._attempt: Attempt | None = None
        """None until all keys are here."""
        self._sum_number = FIRST_SUM
        self._tag = b""
        """The attempt's id and the chain so far. Members that have seen the same sums have the same tag."""
        self._pieces: list[Array] = []
        """This member's masked words, whole or in pieces. The piece that it adds up is replaced by the result."""
        self._parts = Parts()
        self._refused_senders: set[PeerId] = set()
        """The members whose upload was refused because it came early and was large. They are asked for it again."""

        # The end
        self._answers = {each.chain: each for each in earlier}
        """The answers that this member has reached, by their chains."""
        self._end_tags: dict[PeerId, bytes] = {}
        """By member, the tag with which it has ended."""
        self._agreeing: set[PeerId] = set()
        """The members that have said `AGREED`."""

    @property
    def _attempt_id(self) -> bytes:
        return b"" if self._attempt is None else self._attempt.id

    @property
    def _work_key(self) -> str:
        """The key of `Compute` and `Persist`. It tells this attempt's work from that of an earlier one."""
        return self._attempt_id.hex()

    def handle(self, input: m.Input, now: Seconds) -> list[m.Effect]:
        """See `p2pfl.core.machine.Machine`."""
        if self._has_failed:  # Inputs that the driver has queued must not lead to another upload.
            return [m.RefuseBulk("the study has ended")] if isinstance(input, m.BulkOffered) else []
        match input:
            case m.Received(peer, message) | m.BulkOffered(peer, message) if message.charter != self._party.charter:
                return [m.Disconnect(peer, WrongCharter("takes part in another job", peer))]
            case m.BulkOffered(peer, message):
                return self._answer_offer(peer, message)
            case m.BulkReceived(peer, JobMessage() as message, payload) if self._is_wanted(message):
                self._heard_at[peer] = now
                self._parts.add(PartKey(peer, message.round, message.topic), Part(message.body, payload))
                return self._add_up(now)
            case m.Received(peer, JobMessage() as message):
                self._heard_at[peer] = now
                return self._take_message(peer, message, now)
            case m.Computed(key, Masked() | Ended() as result) if key == self._work_key and self.agreed is None:
                return self._upload(result, now) if isinstance(result, Masked) else self._write_answer(result)
            case m.Persisted(key) if key == self._work_key and self.agreed is None:
                self._wait = _Wait(Topic.END, since=now)
                return [*self._signs_of_life(), *self._compare_ends(now)]
            case m.LinkUp(peer):
                self._wait.next_request_after = 0.0
                return [self._sign_of_life(peer)]
            case m.Started():
                self._wait.since = now
                return [m.SetTimer("tick", Seconds(now + TICK))]
            case m.TimerFired():
                return [m.SetTimer("tick", Seconds(now + TICK)), *self._tick(now)]
            case m.WorkFailed(error):
                return self._fail(error)
            case m.StopRequested():
                return self._fail(RoundFailed("stopped by the operator"))
        return []

    def _take_message(self, peer: PeerId, message: JobMessage, now: float) -> list[m.Effect]:
        body = message.body
        if message.topic == Topic.AGREED:
            self._agreeing.add(peer)
            answer = self.agreed or self._answers.get(body)
            return [] if answer is None else self._agree(answer, now)
        if self.agreed is not None:
            return []  # A member with an answer takes no new key: a cheater would get a second answer.
        if message.topic == Topic.KEY:
            return self._take_key(peer, start=message.round, public=body, now=now)
        if message.topic == Topic.WANT and len(body) == 1:
            return self._send_again(PartKey(peer, message.round, topic=body[0]))
        if message.topic == Topic.END and attempt_of(body) == self._attempt_id:
            return self._take_end(peer, tag=body, sum_count=message.round, now=now)
        if message.topic == Topic.STOP:
            return self._take_stop(peer, silent_places=body)
        return []

    def _send_again(self, part: PartKey) -> list[m.Effect]:
        sending = self._parts.sent.get(part)
        return [] if sending is None else [sending]

    def _take_end(self, peer: PeerId, tag: bytes, sum_count: int, now: float) -> list[m.Effect]:
        self._end_tags[peer] = tag
        # A member that ends without a sum that this one is still making has seen something else.
        is_early = self._wait.is_for_parts and sum_count <= self._sum_number
        return self._fail_as_different(peer) if is_early else self._compare_ends(now)

    def _take_stop(self, peer: PeerId, silent_places: bytes) -> list[m.Effect]:
        """Fail because `peer` has given up. Each byte of `silent_places` is the roster index of a member it blames."""
        silent = [name for place, name in enumerate(self._party.names.values()) if place in silent_places]
        why = f"it heard nothing from {', '.join(silent)}" if silent else "its own message says why"
        return self._fail(RoundFailed(f"{self._party.names[peer]} has ended the study: {why}"), silent_places)

    # Keys

    def _take_key(self, peer: PeerId, start: int, public: bytes, now: float) -> list[m.Effect]:
        if not self._keys.is_new(peer, start):
            return []  # An old key would give the same masks again, which must never be used twice.
        if start >= MAX_STARTS:
            return self._fail(RoundFailed(f"{self._party.names[peer]} has started {start + 1} times; propose it anew"))
        try:
            self._keys.add(peer, start, public)
        except Malformed as error:
            return [m.Disconnect(peer, error)]
        effects = [self._send_key(peer)]
        if not all(self._keys.has(other) for other in self._others):
            return effects
        if self._attempt is not None:
            effects.append(m.Emit(Note(f"{self._party.names[peer]} has started again, so the study begins anew")))
        return [*effects, *self._begin_attempt(now)]

    def _begin_attempt(self, now: float) -> list[m.Effect]:
        chain = self._keys.first_chain(self._party.charter, self._roster)
        study = self._study(self._member)
        self._attempt = Attempt(chain, self._party.me, self._keys.secrets, self._suite, self._member, study)
        self._sum_number = FIRST_SUM
        self._end_tags = {}
        self._parts.begin_attempt(self._attempt.id)
        return self._compute(None, now)

    # Sums

    def _compute(self, total: Array | None, now: float) -> list[m.Effect]:
        """Let the study go on with the total of the last sum, or begin if there is none."""
        self._wait = _Wait(None, since=now)
        if self._attempt is None:
            return []
        size = self._party.table_bytes + (0 if total is None else total.nbytes)
        return [m.Compute(self._work_key, partial(self._attempt.advance, total), size)]

    def _upload(self, masked: Masked, now: float) -> list[m.Effect]:
        self._tag = self._attempt_id + masked.chain
        self._pieces = masked.pieces
        self._wait = _Wait(Topic.UPLOAD, since=now)
        uploads = [self._send_part(peer, Topic.UPLOAD, self._piece_for(peer)) for peer in self._others]
        requests = [self._request(peer, Topic.UPLOAD) for peer in self._others if peer in self._refused_senders]
        self._refused_senders = set()
        return [*uploads, *requests, *self._add_up(now)]

    def _piece_for(self, peer: PeerId) -> Array:
        """Return the piece of this member's words that `peer` adds up: all of them, if the sum is not cut."""
        return self._pieces[self._roster.index(peer)] if len(self._pieces) > 1 else self._pieces[0]

    def _matching_piece(self, sender: PeerId, topic: int) -> Array:
        """Return the piece of this member's words whose shape a received part must have.

        An upload is for the piece that this member adds up, and a result for the piece that its sender adds up.
        """
        return self._piece_for(self._party.me if topic == Topic.UPLOAD else sender)

    def _answer_offer(self, peer: PeerId, message: Message) -> list[m.Effect]:
        """Accept or refuse a part by its header, before memory is allocated for it."""
        if not isinstance(message, JobMessage) or not self._is_wanted(message):
            return [m.RefuseBulk("not needed")]
        if self._is_of_running_sum(message):
            if message.length != self._matching_piece(peer, message.topic).nbytes:
                return [m.RefuseBulk("it has another size"), *self._fail_as_different(peer)]
            return [m.AcceptBulk()]
        # This member has not computed its own words for that sum yet, so it cannot check the size. That is usual with
        # faster members, and a refused part has to be sent twice. So accept a modest size, or up to twice the last one.
        last_bytes = self._piece_for(self._party.me).nbytes if self._pieces else 0
        if message.length > max(EARLY_BYTES // len(self._others), 2 * last_bytes):
            self._refused_senders.add(peer)
            return [m.RefuseBulk("its size is not known yet")]
        return [m.AcceptBulk()]

    def _is_wanted(self, message: JobMessage) -> bool:
        """Return whether an honest member can send this part now, and this one has not added it up yet."""
        if self.agreed is not None:
            return False
        if attempt_of(message.body) != self._attempt_id:
            # The sender may have got the last key before this member, and be at the first sum of the next attempt.
            return message.topic == Topic.UPLOAD and message.round == FIRST_SUM
        if message.topic == Topic.RESULT:
            return self._is_of_running_sum(message)
        if message.topic != Topic.UPLOAD:
            return False
        if message.round == self._sum_number:
            return self._wait.topic is not Topic.RESULT  # By that stage, the uploads are added up.
        return message.round == self._sum_number + 1

    def _is_of_running_sum(self, message: JobMessage) -> bool:
        """Return whether a part is of the sum for which this member has sent its own, so that it knows the size."""
        is_of_this_sum = attempt_of(message.body) == self._attempt_id and message.round == self._sum_number
        return is_of_this_sum and self._wait.is_for_parts

    def _add_up(self, now: float) -> list[m.Effect]:
        """Once all awaited parts are here, check them; then add up the uploads, or join the results."""
        topic = self._wait.topic
        if topic is None or not self._wait.is_for_parts or self._missing():
            return []
        # In the stage `RESULT`, this member's own piece already holds its result.
        words = {self._party.me: self._piece_for(self._party.me)}
        for peer in self._others:
            part = self._parts.pop(PartKey(peer, self._sum_number, topic))
            expected = self._matching_piece(peer, topic)
            if part.tag != self._tag or len(part.payload) != expected.nbytes:
                return self._fail_as_different(peer)
            words[peer] = np.frombuffer(part.payload, "<u8").reshape(expected.shape)
        if topic is Topic.RESULT:
            return self._end_sum(np.concatenate([words[peer] for peer in self._roster]), now)
        total = add_words(words[self._party.me], [words[peer] for peer in self._others])
        return self._send_result(total, now) if len(self._pieces) > 1 else self._end_sum(total, now)

    def _send_result(self, result: Array, now: float) -> list[m.Effect]:
        """Send all others the total of the piece that this member has added up, and wait for theirs."""
        self._pieces[self._member.place] = result
        self._wait = _Wait(Topic.RESULT, since=now)
        results = [self._send_part(peer, Topic.RESULT, result) for peer in self._others]
        return [*results, *self._add_up(now)]

    def _end_sum(self, total: Array, now: float) -> list[m.Effect]:
        self._sum_number += 1
        self._parts.begin_sum(self._sum_number)
        return self._compute(total, now)

    # The end

    def _write_answer(self, ended: Ended) -> list[m.Effect]:
        """Write the answer before saying so. Then no member that crashes now needs anybody else's copy."""
        self._tag = self._attempt_id + ended.chain
        answer = Answered(Round(self._sum_number), ended.chain, ended.answer)
        self._answers[ended.chain] = answer
        return [m.Persist(self._work_key, answer)]

    def _compare_ends(self, now: float) -> list[m.Effect]:
        """Fail if a member has ended with another tag than this one, and agree once all have ended with the same."""
        if self._wait.topic is not Topic.END:
            return []
        for peer, tag in self._end_tags.items():
            if tag != self._tag:
                return self._fail_as_different(peer)
        return [] if self._missing() else self._agree(self._answers[chain_of(self._tag)], now)

    def _agree(self, answer: Answered, now: float) -> list[m.Effect]:
        """Take this answer and say so, unless that is done. Finish once all others have said the same."""
        effects: list[m.Effect] = []
        if self.agreed is None:
            self.agreed = answer
            self._wait = _Wait(Topic.AGREED, since=now)
            effects += self._signs_of_life()
        if len(self._agreeing) == len(self._others):
            effects.append(m.Finish())
        return effects

    def _fail_as_different(self, peer: PeerId) -> list[m.Effect]:
        where = f"this member and {self._party.names[peer]} differ at sum {self._sum_number}"
        return self._fail(RoundFailed(f"{where}; any member can be the cause, so compare releases and data sets"))

    def _fail(self, error: P2pflError, silent_places: bytes = b"") -> list[m.Effect]:
        """Give up, and tell the others. A member that has the agreed answer only stops waiting for them."""
        if self.agreed is not None:
            return [m.Finish()]
        self._has_failed = True
        stops = [m.Send(peer, self._message(Topic.STOP, silent_places)) for peer in self._others]
        return [*stops, m.Finish(error)]

    # Waiting

    def _missing(self) -> list[PeerId]:
        """Return the members from which this one lacks what it waits for: a key, an end, or a part of this attempt."""
        match self._wait.topic:
            case None:
                return []
            case Topic.KEY:
                return [peer for peer in self._others if not self._keys.has(peer)]
            case Topic.END:
                return [peer for peer in self._others if peer not in self._end_tags]
            case topic:
                return [peer for peer in self._others if not self._parts.has(PartKey(peer, self._sum_number, topic))]

    def _tick(self, now: float) -> list[m.Effect]:
        """Give signs of life, ask for what is missing, and give up once the patience is spent."""
        waited = now - self._wait.since
        if waited < TICK:
            return []
        effects = self._signs_of_life()
        if self.agreed is not None:
            return [m.Finish()] if waited > LINGER else effects
        if self._wait.topic is Topic.END:  # A member that has started again needs the key.
            effects += [self._send_key(peer) for peer in self._others]
        missing = self._missing()
        if not missing:
            return effects
        # A member whose part is missing may itself wait for one that is silent, so the silent ones are named first.
        blamed = self._silent(now) or missing
        names = tuple(self._party.names[peer] for peer in blamed)
        if waited > self._party.patience:
            why = f"{', '.join(names)} did not answer for {elapsed_text(waited)}; propose it again when all are up"
            return self._fail(RoundFailed(why), bytes(self._roster.index(peer) for peer in blamed))
        effects += self._due_requests(missing, waited)
        if waited >= QUIET:
            effects.append(m.Emit(Waiting(self._sum_number, names, len(self._roster), self._party.patience - waited)))
        return effects

    def _silent(self, now: float) -> list[PeerId]:
        """Return the members that were not heard for `QUIET` seconds, or never."""
        return [peer for peer in self._others if now - self._heard_at.get(peer, -QUIET) >= QUIET]

    def _due_requests(self, missing: list[PeerId], waited: float) -> list[m.Effect]:
        """Ask these members again, after longer and longer pauses, because a large part may still be on its way."""
        if self._wait.topic is None or self._wait.topic is Topic.KEY:  # Keys come unasked, as signs of life.
            return []
        if waited < self._wait.next_request_after:
            return []
        self._wait.next_request_after = waited + min(waited, LONGEST_PAUSE)
        return [self._request(peer, self._wait.topic) for peer in missing]

    # Messages

    def _message(self, topic: Topic, body: bytes, length: int = 0) -> JobMessage:
        return JobMessage(self._party.charter, Round(self._sum_number), topic, body, length)

    def _signs_of_life(self) -> list[m.Effect]:
        return [self._sign_of_life(peer) for peer in self._others]

    def _sign_of_life(self, peer: PeerId) -> m.Effect:
        """Repeat the latest of `KEY`, `END` and `AGREED`, which also makes up for a lost message."""
        if self.agreed is not None:
            return m.Send(peer, self._message(Topic.AGREED, self.agreed.chain))
        if self._wait.topic is Topic.END:
            return m.Send(peer, self._message(Topic.END, self._tag))
        return self._send_key(peer)

    def _send_key(self, peer: PeerId) -> m.Effect:
        return m.Send(peer, JobMessage(self._party.charter, Round(self._party.start), Topic.KEY, self._keys.public))

    def _send_part(self, peer: PeerId, topic: Topic, words: Array) -> m.Effect:
        header = self._message(topic, self._tag, length=words.nbytes)
        sending = m.SendBulk((peer,), header, words.view(np.uint8).ravel())
        self._parts.sent[PartKey(peer, self._sum_number, topic)] = sending
        return sending

    def _request(self, peer: PeerId, topic: Topic) -> m.Effect:
        return m.Send(peer, self._message(Topic.WANT, bytes([topic])))


def _expand(suite: Suite, secret: bytes, length: int) -> bytes:
    """Return so many pseudorandom bytes, which are the same for all that know the secret."""
    out = bytearray(length)
    key = suite.hkdf(secret, bytes(32), b"p2pfl/study-stream/1", suite.key_bytes)
    suite.keystream(key).expand_into(0, memoryview(out))
    return bytes(out)
