"""Checks with random checksums that a masked sum is right, without showing anybody's summand.

1. Each survivor signs a random nonce (`Challenge`). The nonces give the key of a random vector (`challenge_key`).
2. Each publishes the inner product of its own chunk with that vector (`Products`).
   Random pads hide each checksum, and cancel in their sum; see `masked_checksums.py`.
3. Inner products are linear, so the checksums must add up to the checksum of the result (`verdict_of`).

A lying signer could fit its own checksum to its false result. So a witness, which has the signer's upload, publishes
that checksum in its place: the chunk's other holder, or in a star `Certificate.witness`. The signer is then bound to
its upload. Without a surviving witness, the signer's own checksum has to do.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from p2pfl.core.canonical import Value, canonical
from p2pfl.core.statements import (
    Challenge,
    Products,
    Recount,
    Result,
    SecondChallenge,
    SecondProducts,
    SecondRecount,
)
from p2pfl.crypto.masking.checksums import CHECKSUM_BYTES, add_up
from p2pfl.crypto.suite import Suite
from p2pfl.gossip.round.check_verdicts import CheckResult
from p2pfl.gossip.round.plain_sum import add_up_to
from p2pfl.gossip.round.statement_store import Statements

CHALLENGES: tuple[type[Challenge], ...] = (Challenge, SecondChallenge)
CHECKSUMS: tuple[type[Products], ...] = (Products, SecondProducts)
RECOUNTS: tuple[type[Recount], ...] = (Recount, SecondRecount)
"""The kinds of statements in the two runs of the check. The second run is for results that replace refuted ones."""


class Finding(NamedTuple):
    """What the checksums say of a result.

    Attributes:
        verdict: how far the result could be checked. It applies only if `is_consistent` is True.
        is_consistent: False if the checksums contradict the result.
    """

    verdict: CheckResult
    is_consistent: bool


def challenge_key(
    suite: Suite | None,
    session: bytes,
    run: int,
    result: Result,
    survivors: Sequence[int],
    holders: Sequence[int],
    statements: Statements,
) -> tuple[bytes, int] | None:
    """Return the key of the random vector for a chunk, and the member that counts as the result's signer.

    Aggregator and deputy may both have signed the same result, and a member may have got either signature. But all must
    agree on who is the signer and who the witness. So each challenge says which signature its author has. The deputy
    counts as the signer only if all of them say so.

    Args:
        suite: the charter's cryptographic algorithms; None for a sum in the clear.
        session: the id of this sum.
        run: which run of the check it is, from 0.
        result: what was signed as the chunk's sum.
        survivors: the members whose vectors are in the sum.
        holders: the chunk's aggregator and its deputy. Their nonces are left out, so neither can steer the random
            vector to fit a lie.
        statements: the signed statements that this peer has of the round.

    Returns:
        None until all survivors but the holders have signed a challenge that names this result.
    """
    challenges = statements.of(CHALLENGES[run], session)
    challengers = [who for who in survivors if who not in holders]
    if not challengers:
        return None
    nonces = list[Value]()
    for who in challengers:
        if who not in challenges or not has_digest_of(challenges[who].digests, result):
            return None
        nonces.append([who, challenges[who].nonce])
    key = canonical([run, result.chunk, result.digest, list(survivors), nonces])
    if suite is not None:
        key = suite.hkdf(suite.hash(key), session, canonical(["p2pfl/audit/1", suite.name]), suite.key_bytes)
    # `by_deputy` has a bit for each chunk: whether the signature that the member holds is the deputy's.
    all_by_deputy = all(challenges[who].by_deputy & (1 << result.chunk) for who in challengers)
    aggregator, deputy = holders
    signer = deputy if all_by_deputy else aggregator
    return key, signer


def has_digest_of(digests: Sequence[bytes], result: Result) -> bool:
    """Return whether a challenge's digests have this result in its chunk's place."""
    return digests[result.chunk : result.chunk + 1] == (result.digest,)  # a slice, since a liar may send too few


def is_bound(survivors: Sequence[int], signer: int, witness: int | None) -> bool:
    """Return whether a witness publishes the signer's checksum. That needs both of them to be survivors.

    Args:
        survivors: the members whose vectors are in the sum.
        signer: who signed the result. It has no checksum if its own update was left out of the sum.
        witness: the chunk's other holder; None if there is none.
    """
    return signer in survivors and witness in survivors


def verdict_of(
    bits: int | None,
    chunk: int,
    signer: int,
    witness: int | None,
    survivors: Sequence[int],
    checksums: Mapping[int, Products],
    result_checksum: bytes | None,
) -> Finding | None:
    """Compare the sum of the survivors' checksums with the checksum of the result.

    Args:
        bits: the width of the integers in a masked sum; None for a sum in the clear.
        chunk: the chunk's number.
        signer: who signed the result.
        witness: the chunk's other holder; None if there is none.
        survivors: the members whose vectors are in the sum.
        checksums: by member, what it has published in this run. That has its own checksums (`products`) and those that
            it computed as a witness (`witnessed`), each as a list by chunk.
        result_checksum: the checksum of the result; None until it is computed.

    Returns:
        None while statements are missing. The verdict is `INCOMPLETE` if one has come, but lacks this chunk's checksum.
    """
    bound = is_bound(survivors, signer, witness)
    summands = []
    for who in survivors:
        is_witnessed = bound and who == signer
        author = witness if is_witnessed else who
        if author is None or author not in checksums:
            continue
        by_chunk = checksums[author].witnessed if is_witnessed else checksums[author].products
        summand = by_chunk[chunk] if chunk < len(by_chunk) else b""
        if len(summand) != CHECKSUM_BYTES:
            return Finding(CheckResult.INCOMPLETE, is_consistent=True)
        summands.append(summand)
    if len(summands) < len(survivors) or result_checksum is None:
        return None
    rests_on_signers_word = signer in survivors and not bound
    verdict = CheckResult.UNBOUND if rests_on_signers_word else CheckResult.PASSED
    if bits is None:  # Checksums of a sum in the clear are floats, which are compared with a tolerance.
        return Finding(verdict, is_consistent=add_up_to(summands, result_checksum))
    return Finding(verdict, is_consistent=add_up(bits, summands) == result_checksum)


def is_own_part_missing(
    chunk: int, signer: int, witness: int | None, survivors: Sequence[int], checksums: Mapping[int, Products]
) -> bool:
    """Return whether a check cannot be completed because of the result's signer, and of nobody else.

    To hide a false sum, a signer may withhold its upload from the witness, or its checksum if it has no witness. The
    arguments are those of `verdict_of`.
    """

    def has_checksum(by_chunk: Sequence[bytes]) -> bool:
        return len(by_chunk) > chunk and len(by_chunk[chunk]) == CHECKSUM_BYTES

    def has_published(who: int) -> bool:
        return who in checksums and has_checksum(checksums[who].products)

    if witness is not None and is_bound(survivors, signer, witness):
        return has_published(witness) and not has_checksum(checksums[witness].witnessed)
    without_checksum = [who for who in survivors if not has_published(who)]
    return without_checksum == [signer]
