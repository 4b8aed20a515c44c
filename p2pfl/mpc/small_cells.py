"""Finds cells with few rows by masked sums, without revealing how many rows any cell has.

A *cell* is an entry of a table of counts. Each member can take its own rows off a total. So a cell is small if, for any
member, the others together have 1 to `min_rows` - 1 rows in it. There is one test for each member, which is the
*reader* of that test. With x the others' count, and modulo `PRIME`:

1. The others get a common key (`_exchange_keys`). From it they draw a factor r and a secret s for each small count j.
2. The reader gets u = r (x - j) and v = s u for each j, in a secret order (`_exchange_tests`). If x is one of the j,
   that u is 0. Any other u is random, and tells nothing about x.
3. The reader computes each secret as v / u, which it can only if no u is 0. So the sum of its secrets proves to the
   others that the cell is not small for it. A cell may be shown only if all readers prove that (`_exchange_proofs`).

Members can only compute sums: each `yield SumRequest(...)` gives this member's part of a masked sum, and returns the
total of all members. To receive something in private, a member adds a random *pad* to that place of the sum, and takes
it off the total again.

The method is our own, and no outsider has reviewed it. docs/design/studies.md says what it reveals.
"""

import math
from typing import NamedTuple

import numpy as np

from p2pfl.mpc.study import Array, StudyMember, SumRequest, Sums

PRIME = 2**31 - 1
"""The product of two residues fits a uint64."""
KEY_WORDS = 4
"""A key has the 32 bytes that `StudyMember.expand` takes."""
MULTIPLE_BITS = 26
"""The sum of 2^7 members (`MAX_MEMBERS`), each with up to 2^26 multiples of a prime below 2^31, still fits 64 bits."""


class _Tests(NamedTuple):
    """What a member holds after step 2.

    Attributes:
        u: r (x - j) of its own test, uint64 [cells, number of the j].
        v: s u, of the same shape.
        others_secrets: the sum of the secrets that the other readers must prove to know, uint64 [cells].
    """

    u: Array
    v: Array
    others_secrets: Array


def small_cells(member: StudyMember, counts: Array, min_rows: int | None = None) -> Sums[Array]:
    """Return for each cell whether some member, after taking off its own rows, is left with 1 to `min_rows` - 1.

    Args:
        member: this member. If it is the only one, its own counts are tested.
        counts: this member's rows in each cell; integers of any shape. The result has the same shape.
        min_rows: by default `member.min_rows`.
    """
    min_rows = min_rows or member.min_rows
    if member.members == 1 or min_rows <= 1 or not counts.size:
        return (counts > 0) & (counts < min_rows)
    return (yield from _cells_within(member, counts, 1, min_rows))


def large_cells(member: StudyMember, counts: Array, min_rows: int | None = None) -> Sums[Array]:
    """Return for each cell whether each member's others have at least `min_rows` rows in it.

    It takes the arguments of `small_cells`, but does not tell an empty cell from a small one.
    """
    min_rows = min_rows or member.min_rows
    if member.members == 1 or not counts.size:
        return counts >= min_rows
    return ~(yield from _cells_within(member, counts, 0, min_rows))


def has_rows(member: StudyMember, counts: Array) -> Sums[Array]:
    """Return for each cell whether any member has rows in it. Each member learns only whether the others have."""
    # A random word stands for any count above 0. A sum of ones would show how many members have rows.
    words = np.where(counts > 0, member.random(*counts.shape), np.uint64(0))
    total = yield SumRequest("any", words)
    return np.asarray(total != 0)


def _cells_within(member: StudyMember, counts: Array, least: int, min_rows: int) -> Sums[Array]:
    """Return for each cell whether, for any member, the others have `least` to `min_rows` - 1 rows in it."""
    keys = yield from _exchange_keys(member)
    tests = yield from _exchange_tests(member, keys, counts.ravel(), least, min_rows)
    is_small = yield from _exchange_proofs(member, tests)
    # A cheater could make a cell seem large to one member only. That member alone would add its count to the next sum,
    # and so show it. A sum fails unless all members give it the same label, so this one checks that their verdicts
    # agree.
    yield SumRequest(f"few/{np.packbits(is_small).tobytes().hex()}", np.zeros(1, np.int64))
    return is_small.reshape(counts.shape)


def _served_reader(member: StudyMember) -> int:
    """Return the reader that this member serves: it draws the key of that test, and subtracts the j in it.

    Members are numbered by their `place`. Each serves the one before it.
    """
    return (member.place - 1) % member.members


def _exchange_keys(member: StudyMember) -> Sums[Array]:
    """Send the key of one test, and return those of all, uint64 [readers, KEY_WORDS]. That of its own test is 0."""
    pads = member.random(member.members, KEY_WORDS)
    dealt = np.zeros((member.members, member.members, KEY_WORDS), np.uint64)  # [reader, recipient, word]
    reader = _served_reader(member)
    # The reader does not get the key of its own test: with r and j, it could solve u for the count.
    is_recipient = np.arange(member.members) != reader
    dealt[reader, is_recipient] = member.random(KEY_WORDS)
    dealt[:, member.place] += pads  # Only this member can read what it receives.
    total = yield SumRequest("few/keys", dealt)
    return np.asarray(total[:, member.place] - pads)


def _exchange_tests(member: StudyMember, keys: Array, counts: Array, least: int, min_rows: int) -> Sums[_Tests]:
    """Add this member's `counts` [cells] to the other readers' tests, and return its own test."""
    shape = (len(counts), min_rows - least)
    # The cap changes no verdict. Without it, a member that cheats could read large counts, too.
    capped = np.minimum(counts, min_rows)[:, None]
    shares = np.zeros((member.members, 2, *shape), np.uint64)  # [reader, u or v, cell, j]
    others_secrets = np.zeros(len(counts), np.uint64)
    for reader in range(member.members):
        if reader == member.place:
            continue
        factors, secrets, small_counts = _drawn(member, keys[reader], shape, least)
        # The members' summands add up to x - j, so only one of them subtracts j.
        summand = capped - small_counts if reader == _served_reader(member) else capped
        u = factors * (summand % PRIME).astype(np.uint64) % PRIME
        v = secrets * u % PRIME
        # Random multiples of the prime hide how often the sum of the members' residues wraps around.
        multiples = member.random(2, *shape) >> (64 - MULTIPLE_BITS)
        shares[reader] = np.stack([u, v]) + PRIME * multiples
        others_secrets += secrets.sum(1)
    # Without this pad the others, which know r and j, could solve this member's test for the count.
    pad = member.random(2, *shape)
    shares[member.place] = pad
    total = yield SumRequest("few/tests", shares)
    u, v = (total[member.place] - pad) % PRIME
    return _Tests(u, v, others_secrets)


def _drawn(member: StudyMember, key: Array, shape: tuple[int, int], least: int) -> tuple[Array, Array, Array]:
    """Return r, s and j of one reader's test, each of this shape. All who have the key draw the same."""
    stream = member.expand(key.tobytes(), 3 * 8 * math.prod(shape))  # three arrays of 8-byte words
    factor_words, secret_words, order_words = np.frombuffer(stream, "<u8").reshape(3, *shape)
    factors = 1 + factor_words % (PRIME - 1)  # Never 0, so u is 0 only if x = j.
    secrets = secret_words % PRIME
    # In a known order, the place of the u that is 0 would show the count.
    small_counts = least + order_words.argsort(1)
    return factors, secrets, small_counts


def _exchange_proofs(member: StudyMember, tests: _Tests) -> Sums[Array]:
    """Sum the proofs of all readers; return for each cell whether it is small for any of them."""
    is_small_here = (tests.u == 0).any(1)
    own_secrets = _quotients(tests.v, tests.u).sum(1)
    # A reader that has no proof gives a random word. So the total does not tell for whom the cell is small.
    proofs = np.where(is_small_here, member.random(len(is_small_here)), own_secrets)
    total = yield SumRequest("few/proofs", proofs)
    is_a_proof_missing = total != tests.others_secrets + own_secrets
    return np.asarray(is_small_here | is_a_proof_missing)


def _quotients(v: Array, u: Array) -> Array:
    """Return v / u modulo `PRIME`, and 0 where u is 0. By Fermat's little theorem, that is v u^(PRIME - 2)."""
    exponent = PRIME - 2
    while exponent:
        if exponent & 1:
            v = v * u % PRIME
        u = u * u % PRIME
        exponent >>= 1
    return v
