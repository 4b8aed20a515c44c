"""Decides which of the results that have arrived may be decoded into the average. `reduce.py` calls this.

Vectors are summed in chunks. A chunk's *aggregator*, or in its place a *deputy*, sends the sum (the *result*) to all,
and signs its hash in a `Result` statement. The payload waits in `holdings.results.arrived` until the statement comes.

If the members check their sums, a result passes through here twice. The first time, it is set aside in
`holdings.results.unchecked`. The check (`checks/check.py`) records a *verdict* and returns the result to `arrived`. The
second time, it is admitted.
"""

from p2pfl.core.machine import Payload
from p2pfl.core.statements import Result
from p2pfl.gossip.round.check_verdicts import CheckResult
from p2pfl.gossip.round.payloads.chunk_store import ChunkStore


def admit(holdings: ChunkStore, chunk: int, signed: Result) -> Payload | None:
    """Take a chunk's result out of `arrived`, and return it if it may be decoded now; else None."""
    results = holdings.results
    if chunk not in results.arrived or chunk in results.decoding or chunk in results.decoded:
        return None
    payload, digest = results.arrived.pop(chunk)
    # Anybody may pass on a result, so only the signed bytes count. A chunk is *lost* if the check has given it up.
    if digest != signed.digest or results.is_lost(chunk):
        return None
    is_checked_by_others = chunk in holdings.choice.settled  # Other members have already adopted this result.
    if not holdings.context.is_checked or is_checked_by_others:
        return payload
    if _is_confirmed_by_deputy(holdings, chunk, digest):
        results.verdicts.setdefault(chunk, CheckResult.AGREED)
    # Results that have passed are still held back while members prove that their updates are not too long.
    if chunk in results.verdicts and not results.are_held_back:
        return payload
    results.unchecked[chunk] = payload
    holdings.forget(chunk)  # frees the vectors that were summed, except those that the check needs
    return None


def _is_confirmed_by_deputy(holdings: ChunkStore, chunk: int, digest: bytes) -> bool:
    """Return whether the aggregator's result failed the check, and the deputy has now computed the very same one.

    Two members then agree on the sum. So it is right, and the check failed because somebody sent a false checksum.
    """
    refuted = holdings.results.refuted.get(chunk)
    if refuted is None or refuted.rival is not None:  # With a `rival`, somebody has signed a different sum.
        return False
    aggregator, _ = holdings.enrolled.holders(chunk)
    return refuted.signer == aggregator and refuted.digest == digest


def reject(holdings: ChunkStore, chunk: int) -> None:
    """Drop an admitted result that could not be decoded, and accept no further result of its signer, for any chunk."""
    # `holdings.choice.rejected` has the pairs (chunk, signer) whose results are no longer accepted.
    context = holdings.context
    session = holdings.enrolled.id
    signed = context.statements.signed(Result, session).get(chunk)
    if context.is_recounted:
        # In this mode of checking, the results of aggregator and deputy can replace each other. But the chunk has its
        # verdict already, so the replacement would pass unchecked. Both are therefore rejected for this chunk.
        holdings.choice.rejected |= {(chunk, who) for who in holdings.enrolled.holders(chunk)}
    if signed is not None:
        holdings.choice.rejected |= {(each, signed.signer) for each in holdings.chunks}
        context.statements.forget(Result, session, chunk)
