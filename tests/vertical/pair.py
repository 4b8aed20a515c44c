"""Runs circuits on shares between a label holder and one partner, in one process."""

import math

import numpy as np

from p2pfl.crypto.suite import suite as suite_named
from p2pfl.mpc.shares.clear import run_in_clear
from p2pfl.vertical.rehearsal import run_scripts, sides_of
from p2pfl.vertical.shares.party import HOLDER, PARTNER, Party
from p2pfl.vertical.shares.session import Session, start_session
from p2pfl.vertical.terms import VerticalTerms

NAMES = ("bank", "shop")
_FIXED_VARIANCE = 400
"""The part of a sum's error variance that does not depend on M. 228 comes from the rounding of the hint, times the N
entries of s, and 171 from the noise that `ring_lwe.py` adds to hide secrets."""


def error_deviation(ones: float) -> float:
    """Return the standard deviation of the error in `shares/sums.py`, for a row of M with so many ones.

    Each entry of d is uniform within a half of 0, and so has the variance 1/12. The error has the mean 0.
    """
    return math.sqrt(ones / 12 + _FIXED_VARIANCE)


def sides(suite="aes", seed=0):
    """Return the sides of the label holder and the partner, by name."""
    terms = VerticalTerms.model_construct(holder=NAMES[HOLDER])
    return sides_of(terms, NAMES, suite_named(suite), np.random.default_rng(seed).bytes)


def pair_scripts(circuit_of, suite="aes", seed=0):
    """Return by name the scripts that run `circuit_of(party)` in a new session."""

    def script(side, other):
        session = yield from start_session(side, other)
        return (yield from session.run(circuit_of(session.party)))

    both = sides(suite, seed)
    return {name: script(both[name], other) for name, other in (NAMES, NAMES[::-1])}


def run_pair(circuit_of, suite="aes", seed=0):
    """Return the results of `circuit_of(party)` at the label holder and the partner, with real cryptography."""
    results = run_scripts(pair_scripts(circuit_of, suite, seed))
    return tuple(results[name] for name in NAMES)


def run_pair_in_clear(circuit_of, seed=0):
    """Like `run_pair`, but the gates compute in the clear. That is quick, but their results are no random shares."""
    entropy = np.random.default_rng(seed).bytes
    parties = [Party(place, suite_named("aes"), entropy, b"salt") for place in (HOLDER, PARTNER)]
    return tuple(run_in_clear([circuit_of(party) for party in parties]))


def split(values, dtype, seed=0):
    """Return random shares of whole numbers, by place."""
    words = np.asarray(values).astype(np.int64).astype(dtype)
    first = np.random.default_rng(seed).integers(0, np.iinfo(dtype).max, words.shape, dtype, endpoint=True)
    return first, words - first


def split_flags(flags, seed=0):
    """Return random shared flags, by place."""
    first, second = split(flags, np.uint8, seed)
    return first & 1, second & 1


def joined(shares):
    """Return the signed values of both members' shared words."""
    first, second = shares
    return (first + second).view(f"i{first.itemsize}").astype(np.int64)


def watch_openings(monkeypatch):
    """Return a set that gets the name and the readers' names of each opening, from all sessions that start later."""
    openings = set()
    initialize = Session.__init__

    def initialize_with_common_set(session, *arguments):
        initialize(session, *arguments)
        session.openings = openings

    monkeypatch.setattr(Session, "__init__", initialize_with_common_set)
    return openings
