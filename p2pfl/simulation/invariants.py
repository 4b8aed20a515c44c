"""Invariants: what honest peers must never do, whatever goes wrong in the network.

A simulated network checks them at every *step*: one input of a peer's state machine, with the effects that it returns,
such as messages to send. A peer's *place* is its number in the network. A violation is reported in one line: the peer,
the round and the rule. The rules about averages are in `averages.py` and `distance.py`.

A *session* is one attempt of a group to sum its members' vectors. Members offer to take part with an *advert*, upload
their vectors, and vote on the *survivors*: the members whose uploads are in the sum. A record is *durable* once it is
on the disk.
"""

import hashlib
import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from p2pfl.core.errors import P2pflError
from p2pfl.core.ids import PeerId, Round
from p2pfl.core.machine import (
    AcceptBulk,
    Adopt,
    BulkOffered,
    Disconnect,
    Effect,
    Emit,
    Finish,
    Input,
    Payload,
    Persist,
    RefuseBulk,
    Send,
    SendBulk,
    Started,
    Vector,
)
from p2pfl.core.statements import Advert, SecondVote, Statement, Vote
from p2pfl.core.trace import PeerFinished, RoundEnded
from p2pfl.core.upload_log import Checkpoint, Record, Uploading, Voted
from p2pfl.core.wire import Chunk, Part, Proof, StatementMessage

OWN_FAILURES = "local training failed", "no member answered"
"""An honest peer may end with an error only if its message begins with one of these."""


class InvariantViolated(P2pflError):
    """A peer broke an invariant, or the network did not come to an end. `reason` is one line."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


class PeerView(Protocol):
    """What a check may ask about a peer.

    Attributes:
        place: its place in the network.
        name: its name.
        lying: whether it lies at any time of the run.
    """

    place: int
    name: str
    lying: bool

    def timer_count(self) -> int:
        """Return how many timers are set."""

    def held(self) -> int:
        """Return how many statements, chunks and the like its machine stores; 0 if the machine does not tell."""

    def contribution(self) -> Vector | None:
        """Return the vector that it contributes to the average, without masks; None if its machine does not tell."""

    def changed_from(self) -> Vector | None:
        """Return the model from which its contribution is a difference; None if the contribution is a whole model."""

    def weight(self) -> int:
        """Return its weight in an average, in units of 2^-16."""

    def undelivered(self) -> int:
        """Return how many of its messages are under way or queued on its fullest link."""

    def suspects(self) -> Collection[tuple[Round, int]]:
        """Return (round, place) for each member that it leaves out of its current round for breaking the protocol."""


class Step(NamedTuple):
    """An input of a peer's machine, and the effects."""

    peer: PeerView
    input: Input
    effects: Sequence[Effect]


class Check:
    """An invariant. By default, nothing is checked.

    Attributes:
        watches_liars: whether it also sees the steps of lying peers.
    """

    watches_liars = False

    def step(self, step: Step) -> None:
        """Check a step before its effects are carried out.

        Raises:
            InvariantViolated: the peer broke the invariant.
        """

    def durable(self, peer: PeerView, record: Record) -> None:
        """Take note that a record is on the peer's disk, and survives crashes from now on."""

    def disk_lost(self, peer: PeerView) -> None:
        """Take note that a peer has lost everything on its disk."""


_SessionKey = tuple[Round, bytes]
"""A session: its round and its id."""
_Survivors = tuple[int, ...]
"""The places of the members that a vote names."""


@dataclass
class _History:
    """What a peer has uploaded, voted for and written to disk, across all restarts.

    Attributes:
        uploads: by round, the id of the session in which it uploaded.
        chunks: by session and number of the chunk, the bytes that it uploaded.
        votes: by session, the survivors that it voted for.
        second_votes: the same for second votes.
        durable_uploads: the sessions for which the record of an upload is on its disk.
        durable_votes: the votes whose record is on its disk.
    """

    uploads: dict[Round, bytes] = field(default_factory=dict)
    chunks: dict[tuple[_SessionKey, int], bytes] = field(default_factory=dict)
    votes: dict[_SessionKey, _Survivors] = field(default_factory=dict)
    second_votes: dict[_SessionKey, _Survivors] = field(default_factory=dict)
    durable_uploads: set[_SessionKey] = field(default_factory=set)
    durable_votes: set[tuple[_SessionKey, _Survivors]] = field(default_factory=set)


class SpentOnce(Check):
    """A peer uploads one vector in a round, and votes once in a session. It writes a record of each to disk before.

    After that, it votes at most once again, and only for fewer survivors: without those that are proven to have lied.
    This also holds across restarts, as long as the disk survives. A peer that has lost its disk is not checked against
    what it did before: other peers have to tell it to stay out of those rounds.
    """

    def __init__(self) -> None:
        self._peers: dict[int, _History] = {}

    def step(self, step: Step) -> None:
        """See `Check`."""
        peer = step.peer
        for effect in step.effects:
            if isinstance(effect, SendBulk):
                if isinstance(effect.message, Chunk) and effect.message.part is Part.UPLOAD:
                    self._upload(peer, effect.message, effect.payload)
            elif isinstance(effect, Send):
                message = effect.message
                if isinstance(message, StatementMessage):
                    self._statement(peer, message.statement.signer, message.statement.content)
                elif isinstance(message, Proof):
                    for statement in message.statements:
                        self._statement(peer, statement.signer, statement.content)

    def durable(self, peer: PeerView, record: Record) -> None:
        """See `Check`."""
        if isinstance(record, Uploading):
            self._history_of(peer).durable_uploads.add((record.round, record.session))
        elif isinstance(record, Voted):
            self._history_of(peer).durable_votes.add(((record.round, record.session), record.survivors))

    def disk_lost(self, peer: PeerView) -> None:
        """See `Check`."""
        self._peers.pop(peer.place, None)

    def _history_of(self, peer: PeerView) -> _History:
        return self._peers.setdefault(peer.place, _History())

    def _upload(self, peer: PeerView, chunk: Chunk, payload: Payload) -> None:
        history = self._history_of(peer)
        session = chunk.round, chunk.session
        if session not in history.durable_uploads:
            raise InvariantViolated(f"{peer.name} uploads in round {chunk.round} before its record of that is durable")
        if history.uploads.setdefault(chunk.round, chunk.session) != chunk.session:
            raise InvariantViolated(f"{peer.name} uploads in two sessions of round {chunk.round}")
        content = payload.tobytes()
        if history.chunks.setdefault((session, chunk.chunk), content) != content:
            raise InvariantViolated(f"{peer.name} uploads two contents of chunk {chunk.chunk} in round {chunk.round}")

    def _statement(self, peer: PeerView, signer: int, content: object) -> None:
        """Check a signed statement that a peer sends, if it is a vote of its own."""
        if signer != peer.place or not isinstance(content, Vote):
            return
        history = self._history_of(peer)
        if isinstance(content, SecondVote):
            self._second_vote(peer, content, history)
            return
        session = content.round, content.session
        if history.votes.setdefault(session, content.survivors) != content.survivors:
            raise InvariantViolated(
                f"{peer.name} votes for two sets of survivors in a session of round {content.round}"
            )
        if (session, content.survivors) not in history.durable_votes:
            raise InvariantViolated(f"{peer.name} votes in round {content.round} before its record of that is durable")

    @staticmethod
    def _second_vote(peer: PeerView, content: SecondVote, history: _History) -> None:
        key = content.round, content.session
        if history.second_votes.setdefault(key, content.survivors) != content.survivors:
            raise InvariantViolated(f"{peer.name} votes a third time in a session of round {content.round}")
        first_vote = history.votes.get(key)
        if first_vote is not None and not set(content.survivors) < set(first_vote):
            raise InvariantViolated(f"{peer.name} votes for other survivors the second time in round {content.round}")


class OffersAnswered(Check):
    """A peer answers each offer of a large payload exactly once: it accepts, refuses or disconnects.

    It accepts or refuses nothing in answer to any other input.
    """

    def step(self, step: Step) -> None:
        """See `Check`."""
        peer, input, effects = step
        offered = isinstance(input, BulkOffered)
        answers = 0
        for effect in effects:
            kind = type(effect)
            if kind is AcceptBulk or kind is RefuseBulk or (offered and kind is Disconnect):
                answers += 1
        expected = 1 if offered else 0
        if answers != expected:
            raise InvariantViolated(f"{peer.name} answers {type(input).__name__} with {answers} verdicts on a payload")


class Bounds(Check):
    """The memory that a peer uses is bounded.

    Args:
        timers: the most timers that a machine may have set.
        held: the most things that a machine may store; see `PeerView.held`.
        undelivered: the most messages that may be under way or queued on one link.
    """

    def __init__(self, timers: int = 100, held: int = 5000, undelivered: int = 300) -> None:
        self._timers = timers
        self._held = held
        self._undelivered = undelivered
        self._steps = 0

    def step(self, step: Step) -> None:
        """See `Check`."""
        peer = step.peer
        if peer.timer_count() > self._timers:
            raise InvariantViolated(f"{peer.name} has {peer.timer_count()} timers; {self._timers} are allowed")
        self._steps += 1
        if self._steps % 8:
            return  # Counting takes time, and what is too large now is still too large a few steps later.
        if (held := peer.held()) > self._held:
            raise InvariantViolated(f"{peer.name} holds {held} things; {self._held} are allowed")
        if (queued := peer.undelivered()) > self._undelivered:
            raise InvariantViolated(f"{peer.name} has {queued} messages under way on one link")


class AgreementProven(Check):
    """A peer that reports that all members agree ends with a model that every other member has had, bit for bit."""

    def __init__(self) -> None:
        self._adopted: dict[int, set[bytes]] = {}
        """By place, the hashes of all models that a peer has adopted."""
        self._last: dict[int, bytes] = {}
        """By place, the hash of the last one."""

    def step(self, step: Step) -> None:
        """See `Check`."""
        place = step.peer.place
        adopted = self._adopted.setdefault(place, set())
        for effect in step.effects:
            if isinstance(effect, Adopt):
                self._last[place] = hashlib.sha256(effect.vector.tobytes()).digest()
                adopted.add(self._last[place])
            elif isinstance(effect, Emit) and isinstance(effect.event, PeerFinished) and effect.event.agreed:
                others = [who for who, models in self._adopted.items() if self._last.get(place) not in models]
                if others:
                    raise InvariantViolated(f"{step.peer.name} says that all agree; m{min(others)} never had its model")


class DoneWithLastAverage(Check):
    """A peer in groups that ends as done holds the average of the last round with training, or a later one.

    Args:
        rounds: the number of rounds with training.
    """

    watches_liars = True

    def __init__(self, rounds: int) -> None:
        self._rounds = rounds
        self._acceptable: set[bytes] = set()
        """The models with which a peer may end: all that any peer has stored with the last average or a later one."""
        self._models: dict[int, bytes] = {}
        """By place, the model that a peer has last adopted."""

    def step(self, step: Step) -> None:
        """See `Check`."""
        place = step.peer.place
        for effect in step.effects:
            match effect:
                case Persist(record=Checkpoint() as checkpoint):
                    self._note_checkpoint(checkpoint)
                case Adopt(vector=vector):
                    self._models[place] = vector.tobytes()
                case Emit(event=PeerFinished(outcome="done")):
                    if self._models.get(place) not in self._acceptable:
                        raise InvariantViolated(f"{step.peer.name} ends as done without the last average")

    def _note_checkpoint(self, checkpoint: Checkpoint) -> None:
        """Accept a checkpoint's average if it is late enough, alone and with the local update that no sum took in."""
        last_training_round = self._rounds - 1
        if checkpoint.released < last_training_round:  # the round of its average, `base`
            return
        self._acceptable.add(checkpoint.base.tobytes())
        if checkpoint.update is not None:
            self._acceptable.add((checkpoint.base + checkpoint.update).tobytes())


class HonestUnharmed(Check):
    """No honest member is accused, excluded or ended, whatever others do.

    An honest peer ends with an error only if its own training fails, or if nobody answers it.

    There are two exceptions. A peer that restarts may sign a second advert for a round, which looks like a lie, so the
    others may leave it out of that round. A peer that has lost its disk no longer counts as honest.

    Args:
        roster: the peer ids of all members, by place.
        liars: the places of those that lie.
    """

    def __init__(self, roster: Sequence[PeerId], liars: Collection[int]) -> None:
        self._honest = {place: peer for place, peer in enumerate(roster) if place not in liars}
        self._adverted: dict[int, set[Round]] = {}
        """By member, the rounds of its adverts since it last started."""
        self._excused: set[tuple[Round, int]] = set()
        """(round, place) of members that restarted after their advert, and may be left out of that round."""

    def step(self, step: Step) -> None:
        """See `Check`."""
        who = step.peer.name
        place = step.peer.place
        if isinstance(step.input, Started):
            self._excused |= {(round, place) for round in self._adverted.pop(place, ())}
        for effect in step.effects:
            if isinstance(effect, Disconnect) and effect.peer in self._honest.values():
                raise InvariantViolated(f"{who} accuses {effect.peer}, which is honest: {effect.error}")
            if isinstance(effect, Finish) and effect.error and not str(effect.error).startswith(OWN_FAILURES):
                raise InvariantViolated(f"{who} ends, though it is honest: {effect.error}")
            if isinstance(effect, Send) and isinstance(effect.message, StatementMessage):
                self._note_advert(place, effect.message.statement)
        if not step.effects:
            return
        for round, other in step.peer.suspects():
            if other in self._honest and (round, other) not in self._excused:
                raise InvariantViolated(f"{who} excludes m{other} from round {round}, which is honest")

    def _note_advert(self, place: int, statement: Statement) -> None:
        if statement.signer == place and isinstance(statement.content, Advert):
            self._adverted.setdefault(place, set()).add(statement.content.round)

    def disk_lost(self, peer: PeerView) -> None:
        """See `Check`."""
        self._honest.pop(peer.place, None)


class LeastSizes(Check):
    """No session, and no sum, is so small that it shows what single members contributed.

    A sum also needs 3/4 of its session's members, as many as must vote for its survivors; see
    `p2pfl.gossip.round.rules.threshold`. A member is *late* if it adopted an average that its own update is not in.

    Args:
        least: the fewest members of a masked sum.
        has_median: whether members take the median over all groups. Then a member is also late if its own group had no
            sum, so the size of a late member's sum is not checked.
    """

    def __init__(self, least: int, *, has_median: bool = False) -> None:
        self._least = least
        self._checked_outcomes = ("full", "partial") if has_median else ("full", "partial", "late")
        """The outcomes of a round in which the peer has adopted its own group's sum, or some chunks of it."""

    def step(self, step: Step) -> None:
        """See `Check`."""
        for effect in step.effects:
            if not isinstance(effect, Emit) or not isinstance(effect.event, RoundEnded):
                continue
            record = effect.event
            if not record.evidence:  # That is the session's id, so no session has begun.
                continue
            who = f"{step.peer.name} in round {record.round}"
            members = len(record.enrolled)
            others_in_sum = len(record.heard)
            summed = others_in_sum if record.outcome == "late" else others_in_sum + 1
            if members < self._least:
                raise InvariantViolated(f"{who}: a session of {members} members; {self._least} are needed")
            needed = max(self._least, math.ceil(3 * members / 4))
            if record.outcome in self._checked_outcomes and summed < needed:
                raise InvariantViolated(f"{who}: a sum of {summed} of {members} members; {needed} are needed")
