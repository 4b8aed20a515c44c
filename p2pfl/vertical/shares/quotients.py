"""Evaluates a step function of secret-shared quotients, without a division, for example to round them.

Two members call `stair` with their own shares. The shares of *words* add up to an integer, and those of *flags* xor to
a bit (`comparisons.py`). `party.public` gives shares of a known value, so xor with `party.public(1)` is "not".
"""

import numpy as np

from p2pfl.crypto.draws import Array
from p2pfl.mpc.shares.gates import Circuit
from p2pfl.vertical.shares.comparisons import is_negative
from p2pfl.vertical.shares.party import Party
from p2pfl.vertical.shares.words import low_bits


def stair(
    party: Party,
    numerators: Array,
    denominators: Array,
    edges: Array,
    values: Array,
    width: int,
    drop: int = 0,
    gap_width: int = 64,
) -> Circuit[Array]:
    """Return a step function of shared quotients, as shared flags [n, width], the lowest bit first.

    The function is `values[k]`, where k of the edges are at most the quotient. For example, with the edges 10 and 20, a
    quotient of 14 gives `values[1]`. No division is needed: an edge is *reached* if the *gap*, numerator - edge *
    denominator, is not negative. The edges that are reached are the first k, so the result is the first value, xor the
    change of value at each edge that is reached. Each member can compute that from its shares alone.

    Args:
        party: this member.
        numerators: shared uint64 [n], signed.
        denominators: shared uint64 [n], positive.
        edges: public integers [steps - 1], rising.
        values: public integers [steps]. Negative ones come in two's complement.
        width: the bits of a value.
        drop: the number of low bits of each gap that are not compared. That saves work, and costs precision: an edge
            may count as reached although its gap is as low as -2^drop. So that the reached edges are still the first k,
            each denominator times the least distance of two edges must be at least 2^(drop + 1).
        gap_width: the bits that a gap needs after the drop, with its sign. Fewer bits save work too.
    """
    if len(values) != len(edges) + 1 or (np.diff(edges) <= 0).any():
        raise ValueError("a stair has rising edges, and one value more")
    gaps = numerators[:, None] - denominators[:, None] * edges.astype(np.int64).astype(np.uint64)  # [n, edge]
    if drop:
        # Each member shifts its own share. That may lose a carry out of the dropped bits, so 1 is added in its place.
        gaps = (gaps >> drop) + party.public(1, np.uint64)
    is_short = yield from is_negative(party, gaps, min(gap_width, 64 - drop))
    is_reached = is_short ^ party.public(1, np.uint8)
    bits = low_bits(values.astype(np.int64), width)  # [step, bit]
    changes = bits[1:] ^ bits[:-1]  # [edge, bit]
    # A sum of uint8 wraps around, but keeps its lowest bit, which is the xor.
    return np.asarray((is_reached @ changes + party.public(bits[0], np.uint8)) & 1)
