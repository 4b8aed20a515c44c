"""The error bound that `p2pfl.crypto.masking.ring` states, as a function."""

from p2pfl.crypto.masking.ring import Ring


def error_bound(ring: Ring, contributors: int, largest: float | None = None, total: float | None = None) -> float:
    """Return the largest error of a decoded sum, in the values' unit.

    Args:
        ring: of the sum.
        contributors: how many values were summed.
        largest: the largest |alpha * x| among them; the clip, unless given.
        total: the absolute value of the exact sum; contributors * largest, unless given.
    """
    most = ring.clip if largest is None else largest
    total = contributors * most if total is None else total
    return contributors * (ring.step / 2 + 2.0**-22 * most) + 2.0**-24 * total + 2.0**-149
