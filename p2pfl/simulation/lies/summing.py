"""How a simulated member can cheat in uploads, sums and the check of the sums. `liars.py` gives these lies names.

The liar runs the honest protocol. Each public function takes the *effects* that the protocol returns, such as messages
to send and computations to run, and returns them changed.

In that protocol, each member cuts its vector into one *chunk* for each member, signs their hashes (*commitments*), and
uploads them. A chunk's *aggregator* sums its uploads and signs the *result*. The next member is the chunk's *deputy*,
who checks or replaces the sum. For the check, all sign *products*: checksums of their uploads. In a *star*, one center
sums the whole vector as chunk 0.

A payload is an array. A masked one holds the bytes of little-endian words, and one in the clear holds float32.
"""

from collections.abc import Callable, Collection
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from p2pfl.core.machine import Compute, Effect, Payload, Send, SendBulk, WorkKey
from p2pfl.core.statements import (
    DIGEST_BYTES,
    Acknowledged,
    Challenge,
    Commitments,
    Content,
    FalseSum,
    Products,
    Recount,
    Result,
)
from p2pfl.core.wire import Chunk, Part, StatementMessage
from p2pfl.crypto.masking.checksums import add_up, checksums, words_of
from p2pfl.crypto.masking.sum_header import HEADER_BYTES
from p2pfl.gossip.round.chunks import HEADER, digest
from p2pfl.gossip.round.masked_checksums import multiply
from p2pfl.gossip.round.payloads.chunk_store import STAR_CHUNK
from p2pfl.gossip.round.steps import Step
from p2pfl.simulation.lies.liar import Liar, each_message, each_own, resigned
from p2pfl.simulation.lies.messages import spoiled

FAR_OFF = 1e6
"""What the lie `overwrite` writes into the last average: far beyond any parameter, but a valid value."""
_COUNT = slice(4, 8)
"""The bytes of a header's second word. In a sum it must count the members, which shows that all masks are off."""

_UPLOAD_STEPS = (Step.CUT, Step.AGAIN)
"""The computations that make an upload: for the first time, and again if it is needed later."""
_SUM_STEPS = (Step.REDUCE,)
"""The computation that makes a result."""
_CHECKSUM_STEPS = (Step.MULTIPLY, Step.MULTIPLY_AGAIN)

Change = Callable[[Payload], Payload]


def _change_computed(
    liar: Liar, effects: list[Effect], steps: Collection[str], change: Change, *, chunk: int | None = None
) -> list[Effect]:
    """Change payloads that the machine computes. It then commits to them and sends them as its own.

    Args:
        liar: the peer.
        effects: what its honest machine would do.
        steps: the computations whose payloads are changed.
        change: replaces a payload.
        chunk: the only chunk to change; None for all.
    """

    def wrong(work: Callable[[], object]) -> object:
        made = work()
        if not isinstance(made, tuple):
            return made
        right, *_ = made  # a payload and its digest
        payload = change(right)
        liar.true_payloads[digest(payload)] = right
        return payload, digest(payload)

    def changed(effect: Effect) -> Effect:
        if not isinstance(effect, Compute) or not isinstance(effect.key, WorkKey):
            return effect
        is_meant = effect.key.step in steps and chunk in (None, effect.key.chunk)
        return replace(effect, work=partial(wrong, effect.work)) if is_meant else effect

    return [changed(effect) for effect in effects]


def _without(effects: list[Effect], chunk: int | None, part: Part = Part.UPLOAD) -> list[Effect]:
    """Drop the messages that carry a chunk's uploads, or with `Part.RESULT` its result."""
    # `Part.SUMMANDS` are uploads too, which are passed on for a check.
    parts = (part, Part.SUMMANDS) if part is Part.UPLOAD else (part,)

    def change(effect: Send | SendBulk) -> list[Effect]:
        message = effect.message
        is_dropped = isinstance(message, Chunk) and message.part in parts and message.chunk == chunk
        return [] if is_dropped else [effect]

    return each_message(effects, change)


def _is_masked(payload: Payload) -> bool:
    return payload.dtype == np.uint8


def _summed_chunk(liar: Liar) -> int | None:
    """Return the chunk whose aggregator the liar is; None if there is none."""
    if liar.session is not None and liar.session.terms.center is not None:
        return STAR_CHUNK if liar.place == liar.session.terms.center else None
    return liar.members.index(liar.place) if liar.place in liar.members else None


def _neighbors_chunk(liar: Liar, offset: int) -> int | None:
    """Return the chunk of the member `offset` places after the liar, in a star the center's; None if there is none."""
    if liar.session is not None and liar.session.terms.center is not None:
        return None if liar.place == liar.session.terms.center else STAR_CHUNK
    if liar.place not in liar.members:
        return None
    return (liar.members.index(liar.place) + offset) % len(liar.members)


def _deputized_chunk(liar: Liar) -> int | None:
    """Return the chunk whose deputy the liar is, which is that of the member before it."""
    return _neighbors_chunk(liar, offset=-1)


# Uploads


def break_header(liar: Liar, effects: list[Effect]) -> list[Effect]:
    """Send one wrong word in the masked header of each chunk, so that no sum of them can be read."""

    def change(payload: Payload) -> Payload:
        wrong = payload.copy()
        if _is_masked(payload):
            wrong[_COUNT] += 85  # any change will do
        return wrong

    return _change_computed(liar, effects, _UPLOAD_STEPS, change)


def overflow(liar: Liar, effects: list[Effect]) -> list[Effect]:
    """Upload words outside the range of any honest update, so that even a right sum is out of range."""

    def change(payload: Payload) -> Payload:
        wrong = payload.copy()
        if _is_masked(payload):
            wrong[HEADER_BYTES + 3 :: 4] += 128  # flips the highest bit of each word
        return wrong

    return _change_computed(liar, effects, _UPLOAD_STEPS, change)


def starve(liar: Liar, effects: list[Effect]) -> list[Effect]:
    """Upload all chunks but that of the next member, so that nobody can sum it."""
    return _without(effects, _neighbors_chunk(liar, offset=1))


def commit_twice(liar: Liar, effects: list[Effect]) -> list[Effect]:
    """Sign other commitments for each member, which are right only for the uploads that this member holds."""

    def change(effect: Send | SendBulk) -> list[Effect]:
        message = effect.message
        session = liar.session
        if not isinstance(effect, Send) or not isinstance(message, StatementMessage) or session is None:
            return [effect]
        content = message.statement.content
        receiver = session.terms.roster.index(effect.peer)
        if not isinstance(content, Commitments) or message.statement.signer != liar.place:
            return [effect]
        # The receiver gets the upload of its own chunk, and as the liar's deputy it may get that of the liar's.
        seen = {chunk for chunk, who in enumerate(liar.members) if who in (receiver, liar.place)}
        digests = tuple(each if chunk in seen else bytes(DIGEST_BYTES) for chunk, each in enumerate(content.digests))
        return [Send(effect.peer, resigned(liar, message, replace(content, digests=digests)))]

    return each_message(effects, change)


# Sums


def withhold(liar: Liar, effects: list[Effect]) -> list[Effect]:
    """Send no result."""
    del liar

    def change(effect: Send | SendBulk) -> list[Effect]:
        message = effect.message
        is_result = isinstance(message, StatementMessage) and isinstance(message.statement.content, Result)
        is_payload = isinstance(message, Chunk) and message.part is Part.RESULT
        return [] if is_result or is_payload else [effect]

    return each_message(effects, change)


def abandon(liar: Liar, effects: list[Effect]) -> list[Effect]:
    """Send no result, and keep the liar's upload of that chunk from the deputy, so that nobody can sum it."""
    return _without(withhold(liar, effects), _summed_chunk(liar))


def _falsifier(liar: Liar) -> Change:
    """Return a function that falsifies the last value of a sum. It spares unmasked sums that nobody would check."""
    is_checked = liar.session is not None and liar.session.terms.checks_all

    def change(payload: Payload) -> Payload:
        wrong = payload.copy()
        if _is_masked(payload):
            wrong[-1:] += 1  # The highest byte of a word: far from the right sum, but valid.
        elif payload.dtype == np.float32 and is_checked:
            wrong[-1:] += 1 + np.abs(wrong[-1:])
        return wrong

    return change


def falsify(liar: Liar, effects: list[Effect]) -> list[Effect]:
    """Sign a wrong sum."""
    return _change_computed(liar, effects, _SUM_STEPS, _falsifier(liar))


def sign_only(liar: Liar, effects: list[Effect]) -> list[Effect]:
    """Sign a wrong sum, and send it to nobody, so that nobody can refute it."""
    return _without(falsify(liar, effects), _summed_chunk(liar), Part.RESULT)


def falsify_and_misname(liar: Liar, effects: list[Effect]) -> list[Effect]:
    """Sign a wrong sum with a false hash of its summands, so that no real uploads can prove it false."""

    def change(content: Content) -> Content:
        return replace(content, summands=bytes(len(content.summands))) if isinstance(content, Result) else content

    return each_own(liar, falsify(liar, effects), change)


def falsify_and_cover(liar: Liar, effects: list[Effect]) -> list[Effect]:
    """Sign a wrong sum, and add the same error to the checksum of the liar's upload, so that the two agree."""

    def changed(effect: Effect) -> Effect:
        if isinstance(effect, Compute) and isinstance(effect.key, WorkKey) and effect.key.step in _CHECKSUM_STEPS:
            return replace(effect, work=partial(_checksums_with_error, liar, effect.work))
        return effect

    return [changed(effect) for effect in falsify(liar, effects)]


def _checksums_with_error(liar: Liar, work: Any) -> object:
    """Run the honest computation of a chunk's checksums. If its result was falsified, adjust the upload's checksum.

    For a masked sum, `work` is a `partial` of `multiply`, whose arguments include the result that is checked.
    """
    of_upload, *other_checksums = work()
    is_masked_sum = getattr(work, "func", None) is multiply
    if not is_masked_sum:
        return of_upload, *other_checksums
    suite, layout, chunk, key, result, *_ = work.args
    true_result = liar.true_payloads.get(digest(result))
    if of_upload and true_result is not None:
        word = f"<u{layout.bits // 8}"
        difference = result[HEADER_BYTES:].view(word) - np.asarray(true_result)[HEADER_BYTES:].view(word)
        error = np.zeros_like(result)
        error[HEADER_BYTES:] = difference.view(np.uint8)
        of_error = checksums(suite, layout, chunk, key, [words_of(error)])
        of_upload = add_up(layout.bits, [of_upload, *of_error])  # Checksums are linear.
    return of_upload, *other_checksums


def falsify_and_hush(liar: Liar, effects: list[Effect]) -> list[Effect]:
    """Sign a wrong sum, and take no part in the check of the sums."""

    def change(effect: Send | SendBulk) -> list[Effect]:
        content = effect.message.statement.content if isinstance(effect.message, StatementMessage) else None
        return [] if isinstance(content, Challenge | Products) else [effect]

    return each_message(falsify(liar, effects), change)


def falsify_and_hoard(liar: Liar, effects: list[Effect]) -> list[Effect]:
    """Sign a wrong sum, and keep the liar's upload of that chunk from the deputy, who could refute it."""
    own_chunk = _summed_chunk(liar)
    falsified = _change_computed(liar, effects, _SUM_STEPS, _falsifier(liar), chunk=own_chunk)
    return _without(falsified, own_chunk)


def contradict(liar: Liar, effects: list[Effect]) -> list[Effect]:
    """Sign another sum of the chunk whose deputy the peer is, although its aggregator has signed one.

    The false result is sent with each `Challenge`, the first message of the check.
    """

    def change(effect: Send | SendBulk) -> list[Effect]:
        message = effect.message
        if not isinstance(message, StatementMessage) or liar.place not in liar.members:
            return [effect]
        content = message.statement.content
        if not isinstance(content, Challenge) or isinstance(effect, SendBulk):
            return [effect]
        chunk = (liar.members.index(liar.place) - 1) % len(liar.members)
        made_up_digest = bytes([9] * DIGEST_BYTES)
        # The challenge may be another member's, which the liar only passes on. So the signer is set, too.
        other = resigned(liar, message, Result(content.round, content.session, chunk, made_up_digest))
        other = replace(other, statement=replace(other.statement, signer=liar.place))
        return [Send(effect.peer, other), effect]

    return each_message(effects, change)


def wreck(liar: Liar, effects: list[Effect]) -> list[Effect]:
    """Sign a sum of random words."""
    return _change_computed(liar, effects, _SUM_STEPS, spoiled)


def overwrite(liar: Liar, effects: list[Effect]) -> list[Effect]:
    """Fill the liar's result with large values if it is unmasked, as the last average of a masked run is."""

    def change(payload: Payload) -> Payload:
        wrong = payload.copy()
        if payload.dtype == np.float32:
            wrong[HEADER:] = FAR_OFF
        return wrong

    return _change_computed(liar, effects, _SUM_STEPS, change)


# The check of the sums


def _flipped(checksums: tuple[bytes, ...]) -> tuple[bytes, ...]:
    return tuple(bytes(byte ^ 1 for byte in each) for each in checksums)


def tell_other_checksums(liar: Liar, effects: list[Effect]) -> list[Effect]:
    """Sign other checksums for some members than for the rest."""

    def change(content: Content) -> Content:
        return replace(content, products=_flipped(content.products)) if isinstance(content, Products) else content

    return each_own(liar, effects, change)


def accuse(liar: Liar, effects: list[Effect]) -> list[Effect]:
    """As a deputy, publish false checksums of the aggregator's upload, so that its correct sum seems wrong."""

    def change(content: Content) -> Content:
        return replace(content, witnessed=_flipped(content.witnessed)) if isinstance(content, Products) else content

    return each_own(liar, effects, change)


def _confirm_nothing(content: Content) -> Content:
    """Empty a `Recount`, in which a member confirms the results that it has summed again. Leave other statements."""
    return replace(content, digests=(), unchecked=0) if isinstance(content, Recount) else content


def deny(liar: Liar, effects: list[Effect]) -> list[Effect]:
    """As a deputy, claim to lack the aggregator's upload, and neither confirm nor replace its sum."""
    deputized = _deputized_chunk(liar)

    def change(content: Content) -> Content | None:
        match content:
            case Acknowledged() if deputized is not None:
                return replace(
                    content, uploaders=tuple(who for who in content.uploaders if who != liar.members[deputized])
                )
            case Products():
                return replace(content, witnessed=())
            case Result() if content.chunk == deputized:
                return None
        return _confirm_nothing(content)

    return each_own(liar, effects, change)


def obstruct(liar: Liar, effects: list[Effect]) -> list[Effect]:
    """Tell false checksums, then send no upload again, and confirm no sum."""
    are_survivors_fixed = liar.session is not None and liar.session.survivors is not None
    if are_survivors_fixed:  # The first uploads are over, so any further one is for a check.
        for chunk in range(len(liar.members)):
            effects = _without(effects, chunk)
    return each_own(liar, tell_other_checksums(liar, effects), _confirm_nothing)


def frame(liar: Liar, effects: list[Effect]) -> list[Effect]:
    """Make the right sum of an honest aggregator seem wrong, and sign that it is not the sum of the uploads."""

    def change(effect: Send | SendBulk) -> list[Effect]:
        message = effect.message
        session = liar.session
        if not isinstance(effect, Send) or not isinstance(message, StatementMessage) or session is None:
            return [effect]
        # The accusation goes out together with the liar's false checksums.
        is_liars_checksums = message.statement.signer == liar.place and isinstance(message.statement.content, Products)
        if not is_liars_checksums:
            return [effect]
        signed_results = session._context.statements.signed(Result, session.id)  # by chunk
        chunk = _deputized_chunk(liar)
        result = signed_results.get(STAR_CHUNK if chunk is None else chunk)
        if result is None:
            return [effect]
        accusation = FalseSum(message.round, session.id, result.digest())
        return [Send(effect.peer, resigned(liar, message, accusation)), effect]

    return each_message(each_own(liar, accuse(liar, effects), _confirm_nothing), change)
