"""An invariant of the simulated network: no peer uploads or votes twice, not even after a crash.

A *session* is one attempt of a group to sum its members' vectors. Members *upload* their vectors in chunks, and vote on
the *survivors*: the members whose uploads are in the sum. Two different sums with the same upload in them would reveal
their difference. So a peer writes a record before it uploads or votes, and waits until that is *durable*: on the disk.
A peer's *place* is its number in the network.
"""

from dataclasses import dataclass, field

from p2pfl.core.ids import Round
from p2pfl.core.machine import (
    Payload,
    Send,
    SendBulk,
)
from p2pfl.core.statements import SecondVote, Vote
from p2pfl.core.upload_log import Record, Uploading, Voted
from p2pfl.core.wire import Chunk, Part, Proof, StatementMessage
from p2pfl.simulation.invariants.check import Check, InvariantViolated, PeerView, Step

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
