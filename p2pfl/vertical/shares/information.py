"""Computes the information value of each of a partner's columns: how well it separates the label holder's two classes.

The partner has the columns, cut into bins, and the *label holder* has the classes. Neither sees the other's data. They
compute on secret shares, and only the rounded values are *opened*, or revealed, to the label holder. A *word* is a
shared fixed-point integer, and a *flag* a shared bit. Both members run these generators; each `yield from` exchanges
messages.

A bin holds a *portion* p of the class 0, and a portion q of the class 1. A column's information value is the sum over
its bins of (p - q) ln(p / q) (Siddiqi 2006, "Credit Risk Scorecards", chapter 6). The steps are:

1. The label holder knows each person's portion of each class. The partner has a 0/1 matrix of who is in which bin. The
   encrypted product of the two (`hinted_matrix`) gives shares of p and q for all bins.
2. A portion below that of half a person is raised to it, so that a bin which lacks a class has a finite logarithm.
3. A circuit on bits gives the logarithms, and `by_bits` multiplies them with p - q.
4. `stair`, a step function on shares, rounds each column's sum to one of the `STEPS`. That step's number is opened.

`vertical/value_inputs.py` prepares the inputs, and holds the limits that keep a value from showing one person.
"""

import math

import numpy as np

from p2pfl.crypto.draws import Array
from p2pfl.mpc.shares import binary, circuits
from p2pfl.mpc.shares.bits import unpack
from p2pfl.mpc.shares.gates import Circuit
from p2pfl.vertical.shares.comparisons import is_negative
from p2pfl.vertical.shares.openings import open_numbers
from p2pfl.vertical.shares.party import PARTNER, Party
from p2pfl.vertical.shares.quotients import stair
from p2pfl.vertical.shares.sums import hinted_matrix, one_hot
from p2pfl.vertical.shares.words import by_bits, select, widen

STEPS = np.round(np.concatenate([0.005 * np.arange(20), 0.1 * 1.05 ** np.arange(120)]), 3)
"""The values that can be opened: steps of 0.005 up to 0.1, and then of 5 %. They end at 33. A million people can give
at most 2 ln(2,000,000) = 29."""
_EDGES = (STEPS[1:] + STEPS[:-1]) / 2
_STEP_BITS = 8

_WHOLE_CLASS = 1 << 29
"""The integer that stands for a portion of 1. `widen`, which goes from 32 to 64 bits, needs differences below 2^30.
The error of a sum over a million people is about 300 of these units, and so less than one person's portion."""
_PORTION_BITS = 30
_MANTISSA_BITS = 8
"""So many bits below a portion's highest 1 count for its logarithm, which is then exact to 0.002."""
_LOG_FRACTION = 10
"""The bits behind the point of a logarithm to the base 2."""
_VALUE_UNIT = _WHOLE_CLASS * (1 << _LOG_FRACTION) / math.log(2)
"""The integer that stands for an information value of 1. It is below 2^40, so all values are below 2^45."""
_DROPPED_BITS, _GAP_BITS = 16, 32
"""To compare a value with an edge, `stair` ignores the lowest 16 bits of their difference, and reads the next 32. That
saves time, and changes a value by a ten-millionth at most."""


def rounded(value: float) -> float:
    """Return the step that is nearest to an information value, as `information_values` would open it."""
    return float(STEPS[np.searchsorted(_EDGES, value, "right")])


def information_values(
    party: Party, bins: Array | None, sizes: Array, portions: Array, least_portions: Array
) -> Circuit[Array | None]:
    """Return the columns' information values, float64 [columns], to the label holder; and None to the partner.

    Args:
        party: this member.
        bins: the partner's own integers [columns, people]; None at the label holder.
        sizes: the number of bins of each column, which both know.
        portions: float [people, class]; those of each class add up to 1. The partner's values are ignored.
        least_portions: float [class], the portion of half a person. The partner's values are ignored.
    """
    shape = (int(sizes.sum()), len(portions))
    matrix = yield from hinted_matrix(party, PARTNER, None if bins is None else one_hot(bins, sizes), shape)
    of_bins = yield from matrix.times(_words(party, portions))  # [bin, class]
    of_bins = yield from _at_least(party, of_bins, _words(party, least_portions))

    logarithms = yield from _logarithms(party, of_bins.ravel())  # [bin * class, bit]
    differences = yield from widen(party, of_bins[:, 0] - of_bins[:, 1], np.uint64)
    # (p - q) ln(p / q) = (p - q) ln p + (q - p) ln q
    factors = np.stack([differences, -differences], axis=1).ravel()  # [bin * class]
    terms = yield from by_bits(party, logarithms, factors)
    of_each_bin = terms.reshape(-1, 2).sum(axis=1, dtype=np.uint64)
    first_bin_of_column = np.cumsum(sizes) - sizes
    totals = np.add.reduceat(of_each_bin, first_bin_of_column)  # [columns]

    bits = yield from stair(
        party,
        numerators=totals,
        denominators=party.public(np.ones(len(totals)), np.uint64),
        edges=np.rint(_EDGES * _VALUE_UNIT).astype(np.int64),
        values=np.arange(len(STEPS)),
        width=_STEP_BITS,
        drop=_DROPPED_BITS,
        gap_width=_GAP_BITS,
    )
    steps = yield from open_numbers("information values", bits)
    # Only a partner that breaks the protocol can make it a number beyond the last step.
    return None if steps is None else STEPS.take(steps, mode="clip")


def _words(party: Party, portions: Array) -> Array:
    """Return the label holder's portions as shared uint32. Nothing is published: the partner's share is just 0."""
    return party.public(np.rint(portions * _WHOLE_CLASS), np.uint32)


def _at_least(party: Party, x: Array, least: Array) -> Circuit[Array]:
    """Return the larger of shared words x [bin, class] and `least` [class]."""
    excess = x - least
    is_below = yield from is_negative(party, excess, _PORTION_BITS + 1)
    shortfall = yield from select(party, is_below, excess)  # `excess` where it is negative, and else 0
    return np.asarray(x - shortfall)


def _logarithms(party: Party, x: Array) -> Circuit[Array]:
    """Return log2(x) 2^`_LOG_FRACTION` of positive shared words [n], as shared flags [n, width] with a sign bit of 0.

    The whole part is the place of the highest 1. A public table gives the fraction from the bits that follow it.
    """
    planes = yield from circuits.bits_of(party.roles, x, _PORTION_BITS)  # [bit, n packed into bytes], lowest bit first
    mantissa_and_place = yield from binary.logarithm(party.roles, planes, _MANTISSA_BITS)
    mantissa, place = np.split(mantissa_and_place, [_MANTISSA_BITS])
    # A mantissa stands for a small interval between 1 and 2. The table has the logarithm of its middle.
    middles = 1 + (np.arange(1 << _MANTISSA_BITS) + 0.5) / (1 << _MANTISSA_BITS)
    table = np.rint(np.log2(middles) * (1 << _LOG_FRACTION)).astype(np.int64)
    fraction = yield from binary.lookup(party.roles, table, _LOG_FRACTION, mantissa)
    sign = np.zeros_like(place[:1])
    return unpack(np.concatenate([fraction, place, sign]), len(x)).T
