"""Finds cells with few rows by masked sums, without revealing how many rows any cell has.

The method is our own, and no outsider has reviewed it. docs/design/studies.md says what it reveals.
"""

import math

import numpy as np

from p2pfl.core.study import Array, StudyMember, SumRequest, Sums

PRIME = 2**31 - 1
"""Small enough that the product of two residues fits into 64 bits."""


def few(member: StudyMember, counts: Array, least: int | None = None) -> Sums[Array]:
    """Return for each cell whether some member, after taking off its own rows, would be left with 1 to `least` - 1.

    For each reader, the other members share a key. From it they draw, for each j below `least` and in a secret order, a
    factor r and a secret s. Only the reader can read u = r (x - j) and v = s u modulo `PRIME`, where x is the others'
    count. It gets all secrets v / u exactly if no u is 0, and has to show their sum to open the cell.

    Args:
        member: this member. If it is the only one, its own counts are tested.
        counts: this member's rows in each cell; integers of any shape.
        least: by default `member.min_rows`.
    """
    least = least or member.min_rows
    me = member.place
    members = member.members
    if members == 1 or least <= 1 or not counts.size:
        return (counts > 0) & (counts < least)
    # Each member draws the key for the reader before it, and gives it to all members but that reader.
    dealt = np.zeros((members, members, 4), np.uint64)
    pads = member.random(members, 4)
    served = (me - 1) % members
    dealt[served, np.arange(members) != served] = member.random(4)
    dealt[:, me] += pads  # A sum to which one member adds a pad is readable for that member only.
    keys = (yield SumRequest("few/keys", dealt))[:, me] - pads

    shape = (counts.size, least - 1)
    tests = np.zeros((members, 2, *shape), np.uint64)
    expected = np.zeros(counts.size, np.uint64)
    for reader in set(range(members)) - {me}:
        stream = member.expand(keys[reader].tobytes(), 24 * math.prod(shape))
        factor, secret, order = np.frombuffer(stream, "<u8").reshape(3, *shape)
        # Counts above `least` tell nothing more. Only the member that drew the key subtracts j, so that it is done
        # once.
        term = np.minimum(counts, least).reshape(-1, 1)
        if reader == served:
            term = term - (1 + order.argsort(1))
        u = (1 + factor % (PRIME - 1)) * (term % PRIME).astype(np.uint64) % PRIME
        # Random multiples of the prime hide how often the sum of the members' residues wraps around.
        tests[reader] = np.stack([u, secret % PRIME * u % PRIME]) + PRIME * (member.random(2, *shape) >> 38)
        expected += (secret % PRIME).sum(1)
    tests[me] = member.random(2, *shape)  # a pad, so that only this member reads its own tests
    u, v = ((yield SumRequest("few/tests", tests))[me] - tests[me]) % PRIME
    is_open = (u != 0).all(1)
    for bit in range(31):  # v / u is v u^(PRIME - 2).
        if (PRIME - 2) & (1 << bit):
            v = v * u % PRIME
        u = u * u % PRIME
    # For a cell that stays closed, a random number stands in place of the proof.
    shown = yield SumRequest("few/proofs", np.where(is_open, v.sum(1), member.random(counts.size)))
    is_small: Array = ~is_open | (shown != expected + v.sum(1))
    # A cheater can make a cell open for one member only, whose counts would then be the next total. With the verdict in
    # a label, members whose verdicts differ end the study here.
    yield SumRequest(f"few/{np.packbits(is_small).tobytes().hex()}", np.zeros(1, np.int64))
    return is_small.reshape(counts.shape)


def has_rows(member: StudyMember, counts: Array) -> Sums[Array]:
    """Return for each cell whether any member has rows in it. Each learns only whether the others have."""
    total = yield SumRequest("any", np.where(counts > 0, member.random(*counts.shape), np.uint64(0)))
    return np.asarray(total != 0)
