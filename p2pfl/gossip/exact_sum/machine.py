"""One member's part in a study of masked sums, as a machine without I/O. docs/design/studies.md specifies it.

A *study* is a statistical analysis that needs one sum over all members after another. A driver passes each input to
`StudyMachine.handle`, and carries out the effects that it returns. The stages are named after the `Topic` of the
messages that the member waits for:

1. `KEY`: it collects a public key from every member. With all keys it begins an *attempt*, one run of the study.
2. No topic: the study computes this member's masked numbers for the next sum (`attempt.py`).
3. `UPLOAD`, and for a large sum `RESULT`: the members exchange their *parts* of that sum (`sums.py`).
   Stages 2 and 3 repeat for each sum.
4. `END`: it has written its answer, and compares *tags*, hashes over all that each member has seen (`ending.py`).
5. `AGREED`: all tags are equal. It stays a little for members that do not know this yet.

A sum does not survive the loss of a member: two sums over the same rows that differ by one member would reveal that
member's numbers. So a member that restarts sends a new key, and all begin a new attempt at the first sum.
"""

from collections.abc import Callable, Sequence
from functools import partial

from p2pfl.core import machine as m
from p2pfl.core.errors import Malformed, P2pflError, RoundFailed, WrongCharter
from p2pfl.core.ids import PeerId, Seconds
from p2pfl.core.text import elapsed_text
from p2pfl.core.trace import Note, Waiting
from p2pfl.core.upload_log import Answered
from p2pfl.core.wire import JobMessage, Message
from p2pfl.crypto.suite import Suite
from p2pfl.gossip.exact_sum.attempt import Attempt, Ended, Masked
from p2pfl.gossip.exact_sum.ending import Ending
from p2pfl.gossip.exact_sum.keys import Keys
from p2pfl.gossip.exact_sum.messages import Topic, attempt_of
from p2pfl.gossip.exact_sum.parts import PartKey
from p2pfl.gossip.exact_sum.party import Party, Tell
from p2pfl.gossip.exact_sum.study import Array, StudyMember, Sums
from p2pfl.gossip.exact_sum.sums import Differs, SumExchange
from p2pfl.gossip.exact_sum.waiting import QUIET, Wait

MAX_STARTS = 4
"""How often a member may start a study. One that cheats gets an answer for other inputs with each start."""
TICK = 1.0
"""Seconds between signs of life."""
LINGER = 10.0
"""Seconds for which a member that has the answer stays for those that do not."""


class StudyMachine:
    """One member's part in a study.

    Args:
        party: who takes part.
        suite: the charter's cipher suite.
        study: begins the study anew. Its result is this member's answer.
        entropy: returns so many secret random bytes.
        earlier: the answers that earlier starts have written. Other members may have agreed on one of them.
        tell: takes the study's reports of its progress, see `StudyMember`.
        max_starts: how often another member may start.
    """

    def __init__(
        self,
        party: Party,
        suite: Suite,
        study: Callable[[StudyMember], Sums[bytes]],
        entropy: Callable[[int], bytes],
        earlier: Sequence[Answered] = (),
        tell: Tell = lambda *_: None,
        max_starts: int = MAX_STARTS,
    ) -> None:
        self._max_starts = max_starts
        self._party = party
        self._suite = suite
        self._study = study
        self._member = party.member(suite, entropy, tell)
        self._keys = Keys(suite, party.me, party.start, entropy(32))
        self._attempt: Attempt | None = None
        """None until all keys are here."""
        self._sums = SumExchange(party)
        self._ending = Ending(earlier)
        self._wait = Wait()
        self._has_failed = False

    @property
    def agreed(self) -> Answered | None:
        """The answer, once all members have shown that they have the same; None before."""
        return self._ending.agreed

    @property
    def _work_key(self) -> str:
        """The key of `Compute` and `Persist`. It tells this attempt's work from that of an earlier one."""
        return self._sums.attempt_id.hex()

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
                self._wait.heard_at[peer] = now
                self._sums.add(peer, message, payload)
                return self._add_up(now)
            case m.Received(peer, JobMessage() as message):
                self._wait.heard_at[peer] = now
                return self._take_message(peer, message, now)
            case m.Computed(key, Masked() | Ended() as result) if key == self._work_key and self.agreed is None:
                return self._upload(result, now) if isinstance(result, Masked) else self._write_answer(result)
            case m.Persisted(key) if key == self._work_key and self.agreed is None:
                self._wait.begin(Topic.END, now)
                return [*self._signs_of_life(), *self._compare_ends(now)]
            case m.LinkUp(peer):
                self._wait.request_soon()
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
            answer = self._ending.take_agreed(peer, chain=body)
            return [] if answer is None else self._agree(answer, now)
        if self.agreed is not None:
            return []  # A member with an answer takes no new key: a cheater would get a second answer.
        if message.topic == Topic.KEY:
            return self._take_key(peer, start=message.round, public=body, now=now)
        if message.topic == Topic.WANT and len(body) == 1:
            return self._sums.send_again(PartKey(peer, message.round, topic=body[0]))
        if message.topic == Topic.END and attempt_of(body) == self._sums.attempt_id:
            return self._take_end(peer, tag=body, sum_count=message.round, now=now)
        if message.topic == Topic.STOP:
            return self._take_stop(peer, silent_places=body)
        return []

    def _take_end(self, peer: PeerId, tag: bytes, sum_count: int, now: float) -> list[m.Effect]:
        self._ending.tags[peer] = tag
        # A member that ends without a sum that this one is still making has seen something else.
        is_early = self._sums.stage is not None and sum_count <= self._sums.number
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
        if start >= self._max_starts:
            return self._fail(RoundFailed(f"{self._party.names[peer]} has started {start + 1} times; propose it anew"))
        try:
            self._keys.add(peer, start, public)
        except Malformed as error:
            return [m.Disconnect(peer, error)]
        effects = [self._send_key(peer)]
        if not all(self._keys.has(other) for other in self._party.others):
            return effects
        if self._attempt is not None:
            effects.append(m.Emit(Note(f"{self._party.names[peer]} has started again, so the study begins anew")))
        return [*effects, *self._begin_attempt(now)]

    def _begin_attempt(self, now: float) -> list[m.Effect]:
        chain = self._keys.first_chain(self._party.charter, self._party.roster)
        study = self._study(self._member)
        self._attempt = Attempt(chain, self._party.me, self._keys.secrets, self._suite, self._member, study)
        self._ending.tags = {}
        self._sums.begin_attempt(self._attempt.id)
        return self._compute(None, now)

    # Sums

    def _compute(self, total: Array | None, now: float) -> list[m.Effect]:
        """Let the study go on with the total of the last sum, or begin if there is none."""
        self._wait.begin(None, now)
        if self._attempt is None:
            return []
        size = self._party.table_bytes + (0 if total is None else total.nbytes)
        return [m.Compute(self._work_key, partial(self._attempt.advance, total), size)]

    def _upload(self, masked: Masked, now: float) -> list[m.Effect]:
        self._wait.begin(Topic.UPLOAD, now)
        return self._sums.upload(masked) + self._add_up(now)

    def _answer_offer(self, peer: PeerId, message: Message) -> list[m.Effect]:
        """Accept or refuse a part by its header, before memory is allocated for it."""
        if not isinstance(message, JobMessage) or not self._is_wanted(message):
            return [m.RefuseBulk("not needed")]
        if self._sums.has_wrong_size(peer, message):
            return [m.RefuseBulk("it has another size"), *self._fail_as_different(peer)]
        return [self._sums.answer_offer(peer, message)]

    def _is_wanted(self, part: JobMessage) -> bool:
        return self.agreed is None and self._sums.is_wanted(part)

    def _add_up(self, now: float) -> list[m.Effect]:
        """Once all awaited parts are here, add them up, and go on to the next stage or sum."""
        sums = self._sums
        if sums.stage is None or sums.missing(sums.stage):
            return []
        try:
            total = sums.add_up(sums.stage)
        except Differs as differs:
            return self._fail_as_different(differs.peer)
        if sums.needs_results:
            self._wait.begin(Topic.RESULT, now)
            return sums.send_result(total) + self._add_up(now)
        sums.end_sum()
        return self._compute(total, now)

    # The end

    def _write_answer(self, ended: Ended) -> list[m.Effect]:
        """Write the answer before saying so. Then no member that crashes now needs anybody else's copy."""
        return [m.Persist(self._work_key, self._ending.add_answer(self._sums.attempt_id, self._sums.number, ended))]

    def _compare_ends(self, now: float) -> list[m.Effect]:
        """Fail if a member has ended with another tag than this one, and agree once all have ended with the same."""
        if self._wait.topic is not Topic.END:
            return []
        if (peer := self._ending.differing()) is not None:
            return self._fail_as_different(peer)
        return [] if self._missing() else self._agree(self._ending.last_answer, now)

    def _agree(self, answer: Answered, now: float) -> list[m.Effect]:
        """Take this answer and say so, unless that is done. Finish once all others have said the same."""
        effects: list[m.Effect] = []
        if self.agreed is None:
            self._ending.agreed = answer
            self._wait.begin(Topic.AGREED, now)
            effects += self._signs_of_life()
        if len(self._ending.agreeing) == len(self._party.others):
            effects.append(m.Finish())
        return effects

    def _fail_as_different(self, peer: PeerId) -> list[m.Effect]:
        where = f"this member and {self._party.names[peer]} differ at sum {self._sums.number}"
        return self._fail(RoundFailed(f"{where}; any member can be the cause, so compare releases and data sets"))

    def _fail(self, error: P2pflError, silent_places: bytes = b"") -> list[m.Effect]:
        """Give up, and tell the others. A member that has the agreed answer only stops waiting for them."""
        if self.agreed is not None:
            return [m.Finish()]
        self._has_failed = True
        stops = [
            m.Send(peer, self._party.message(self._sums.number, Topic.STOP, silent_places))
            for peer in self._party.others
        ]
        return [*stops, m.Finish(error)]

    # Waiting

    @property
    def has_all_keys(self) -> bool:
        """Whether every member has shown that it takes part."""
        return self._attempt is not None

    def awaited(self, now: float) -> list[PeerId]:
        """Return the members to name if the wait is in vain."""
        # A member whose part is missing may itself wait for one that is silent, so the silent ones are named first.
        return self._wait.silent(self._party.others, now) or self._missing()

    def _missing(self) -> list[PeerId]:
        """Return the members from which this one lacks what it waits for: a key, an end, or a part of this attempt."""
        match self._wait.topic:
            case None:
                return []
            case Topic.KEY:
                return [peer for peer in self._party.others if not self._keys.has(peer)]
            case Topic.END:
                return [peer for peer in self._party.others if peer not in self._ending.tags]
            case topic:
                return self._sums.missing(topic)

    def _tick(self, now: float) -> list[m.Effect]:
        """Give signs of life, ask for what is missing, and give up once the patience is spent."""
        waited = now - self._wait.since
        if waited < TICK:
            return []
        effects = self._signs_of_life()
        if self.agreed is not None:
            return [m.Finish()] if waited > LINGER else effects
        if self._wait.topic is Topic.END:  # A member that has started again needs the key.
            effects += [self._send_key(peer) for peer in self._party.others]
        missing = self._missing()
        if not missing:
            return effects
        blamed = self.awaited(now)
        names = tuple(self._party.names[peer] for peer in blamed)
        if waited > self._party.patience:
            why = f"{', '.join(names)} did not answer for {elapsed_text(waited)}; propose it again when all are up"
            return self._fail(RoundFailed(why), bytes(self._party.roster.index(peer) for peer in blamed))
        topic = self._wait.topic
        # Keys come unasked, as signs of life.
        if topic is not None and topic is not Topic.KEY and self._wait.take_turn_to_request(waited):
            effects += [self._sums.request(peer, topic) for peer in missing]
        if waited >= QUIET:
            effects.append(
                m.Emit(Waiting(self._sums.number, names, len(self._party.roster), self._party.patience - waited))
            )
        return effects

    # Signs of life

    def _signs_of_life(self) -> list[m.Effect]:
        return [self._sign_of_life(peer) for peer in self._party.others]

    def _sign_of_life(self, peer: PeerId) -> m.Effect:
        """Repeat the latest of `KEY`, `END` and `AGREED`, which also makes up for a lost message."""
        if self.agreed is not None:
            return m.Send(peer, self._party.message(self._sums.number, Topic.AGREED, self.agreed.chain))
        if self._wait.topic is Topic.END:
            return m.Send(peer, self._party.message(self._sums.number, Topic.END, self._ending.tag))
        return self._send_key(peer)

    def _send_key(self, peer: PeerId) -> m.Effect:
        return m.Send(peer, self._party.message(self._party.start, Topic.KEY, self._keys.public))
