"""A check in the simulator: each sum that a peer sends must be the sum of what the members uploaded.

`averages.py` shows a `Results` all that the simulated peers send and receive. It computes each sum again, independently
of the code of real peers, from what `sessions.py` has recorded.

In a *session*, the members of a group *upload* their vectors in chunks, and vote on the *survivors*: those whose
uploads go into the sum. The sum of each chunk is its *result*. Uploads and results are either *plain* float32 values,
or masked integers (*words*). Words stand for whole models, or for changes from the last average, the *base*.
"""

from collections.abc import Sequence
from itertools import product

import numpy as np

from p2pfl.core.machine import BulkReceived, Effect, Input, Payload, Send, SendBulk, Vector
from p2pfl.core.wire import Chunk, Part, StatementMessage
from p2pfl.simulation.invariants import InvariantViolated, PeerView
from p2pfl.simulation.sessions import MaskedUpload, Receipt, Result, SessionFacts, Sessions, Upload, UploadKey, is_plain

HEADER = 4
"""The number of values before the parameters in a chunk without masks. The first one is the weight."""
_COPIES = Part.AVERAGE, Part.SUMMANDS, Part.FORWARDED
"""The kinds of chunks that only repeat what was sent before. They need no check."""


def weighted_average(chunks: Sequence[Vector]) -> Vector:
    """Return the weighted average of uploaded chunks, computed independently of `p2pfl.gossip.round.chunks.averaged`.

    Args:
        chunks: float32 [n] each. The first value is the member's weight.

    Returns:
        float32 [n]: the sum of the weights, followed by the weighted average of each other value.
    """
    stacked = np.stack(chunks).astype(np.float64)
    weights = stacked[:, :1]  # [members, 1]
    total = stacked[:, 0].sum()
    values = (weights * stacked[:, 1:]).sum(axis=0) / total
    return np.concatenate(([total], values)).astype(np.float32)


class Results:
    """Raises `InvariantViolated` if an honest peer sends a result that no uploads give.

    Args:
        sessions: records the uploads and votes, and gets the results that were found to be right.
        medians_from: from this round on, a plain result is the median of the uploads, and not their average.
    """

    def __init__(self, sessions: Sessions, medians_from: float) -> None:
        self._sessions = sessions
        self._medians_from = medians_from

    def see_input(self, peer: PeerView, input: Input) -> None:
        """Note a result that a peer receives."""
        match input:
            case BulkReceived(_, Chunk(part=Part.RESULT) as chunk, payload):
                facts = self._sessions.facts_of(chunk.round, chunk.session)
                facts.received.add(Receipt(peer.place, chunk.chunk, bytes(payload)))

    def see_effect(self, peer: PeerView, effect: Effect) -> None:
        """Note a statement or an upload that a peer sends, or check its result."""
        if isinstance(effect, Send) and isinstance(effect.message, StatementMessage):
            self._sessions.see_statement(peer, effect.message.statement)
        elif isinstance(effect, SendBulk) and isinstance(effect.message, Chunk) and effect.message.part not in _COPIES:
            chunk = effect.message
            facts = self._sessions.facts_of(chunk.round, chunk.session)
            if chunk.part is Part.UPLOAD:
                self._sessions.see_upload(peer, chunk.chunk, effect.payload, facts)
            else:
                self._verify_result(peer, chunk, effect.payload, facts)

    def _verify_result(self, peer: PeerView, chunk: Chunk, payload: Payload, facts: SessionFacts) -> None:
        """Check that the first result of a chunk follows from the uploads, and that later ones are the same."""
        number = chunk.chunk
        # If a liar is convicted, the members vote a second time and sum without it. The liar may have sent a right sum
        # for the first vote by then. An honest member's new sum then differs from that one, and replaces it.
        is_recorded_from_liar = number in facts.by_liars
        replaces_that_of_liar = facts.has_second_vote and is_recorded_from_liar and not peer.lying
        if number in facts.results and not replaces_that_of_liar:
            _verify_repeated_result(peer, chunk, payload, facts)
        else:
            self._verify_first_result(peer, chunk, payload, facts)

    def _verify_first_result(self, peer: PeerView, chunk: Chunk, payload: Payload, facts: SessionFacts) -> None:
        """Record a result if it follows from the uploads. A false one is ignored if a liar sends it."""
        number = chunk.chunk
        if not self._follows_from_uploads(payload, number, facts):
            if peer.lying:
                return
            raise InvariantViolated(f"{peer.name} sends a result in round {chunk.round} that no uploads give")
        facts.results[number] = Result(payload.tobytes(), self._average(payload, number, facts))
        if peer.lying:
            facts.by_liars.add(number)
        else:
            facts.by_liars.discard(number)

    def _follows_from_uploads(self, result: Payload, chunk: int, facts: SessionFacts) -> bool:
        """Return whether a result is the sum for some set of survivors that got a vote.

        If a survivor is a liar that hides its upload, the sum cannot be checked, and counts as correct.
        """
        is_sum = self._is_plain_sum if is_plain(result) else self._is_masked_sum
        sets_with_votes = sorted(facts.survivors)
        for survivors in sets_with_votes:
            # A member may have sent several versions of its upload, so each choice of one for each survivor is tried.
            versions = [facts.uploads.get(UploadKey(chunk, place), {}).values() for place in survivors]
            for uploads in product(*versions):
                is_one_hidden = any(upload is None for upload in uploads)
                if is_one_hidden or is_sum(uploads, result, facts):
                    return True
        return False

    def _is_plain_sum(self, uploads: Sequence[Upload], result: Payload, facts: SessionFacts) -> bool:
        plain = [upload for upload in uploads if isinstance(upload, np.ndarray)]
        if len(plain) < len(uploads):
            return False
        right = weighted_average(plain)
        if facts.round >= self._medians_from:
            right[HEADER:] = np.median(np.stack(plain), axis=0)[HEADER:]
        return np.allclose(right, result, rtol=1e-6, atol=1e-30)

    def _is_masked_sum(self, uploads: Sequence[Upload], result: Payload, facts: SessionFacts) -> bool:
        masked = [upload for upload in uploads if isinstance(upload, MaskedUpload)]
        if len(masked) < len(uploads):
            return False
        weight, contributors, words = self._sessions.encoding_of(facts).read(result)
        has_right_header = weight == sum(each.weight for each in masked) and contributors == len(uploads)
        return has_right_header and np.array_equal(sum(each.words for each in masked), words)

    def _average(self, result: Payload, chunk: int, facts: SessionFacts) -> Vector:
        """Return the values of the average that the result of a chunk stands for, float32 [k]."""
        if is_plain(result):
            return np.asarray(result[HEADER:], np.float32)
        fixed_point = self._sessions.encoding_of(facts)
        weight, contributors, words = fixed_point.read(result)
        # Honest words cannot add up to more than this. A liar's can.
        largest_sum = contributors * fixed_point.largest(facts.members)
        words = np.clip(words, -largest_sum, largest_sum)
        if facts.base is None:  # Masked models.
            return fixed_point.average(words, weight, facts.members)
        first, end = self._sessions.bounds(len(facts.base), facts.chunks, chunk)
        change = fixed_point.exact(words, weight, facts.members)
        return (facts.base[first:end].astype(np.float64) + change).astype(np.float32)


def _verify_repeated_result(peer: PeerView, chunk: Chunk, payload: Payload, facts: SessionFacts) -> None:
    """Check that an honest peer sends the recorded result of a chunk, unless it only passes on what it has received."""
    data = payload.tobytes()
    is_passed_on = Receipt(peer.place, chunk.chunk, data) in facts.received
    if data != facts.results[chunk.chunk].data and not peer.lying and not is_passed_on:
        raise InvariantViolated(f"{peer.name} sends a second result of a chunk in round {chunk.round}")
