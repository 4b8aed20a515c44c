"""Two members' transfers in one process, with seeded entropy."""

import numpy as np
import pytest

from p2pfl.crypto.suite import suite
from p2pfl.mpc.shares.streams import Pair
from p2pfl.mpc.shares.transfers import Transfers, protocol
from p2pfl.mpc.shares.transfers.sizes import Sizes
from tests.mpc.shares.network import run_exchanges

SMALL = Sizes(trees=150, height=9)
"""Insecure, but a sixteenth of the work. A batch leaves 9,914 outputs for pads."""


def use_small_batches(patch):
    patch.setattr(protocol, "SIZES", SMALL)


def suite_named(name):
    if name == "gm":
        pytest.importorskip("fastecdsa")
    return suite(name)


def new_members(name="aes", attempt=0):
    secret = bytes([attempt]) * 32
    pairs = [Pair(suite_named(name), place, 1 - place, secret, bytes(32)) for place in (0, 1)]
    return [Transfers(pair, np.random.default_rng([attempt, pair.place]).bytes) for pair in pairs]


def started_members(name="aes", attempt=0, see=lambda *_: None):
    members = new_members(name, attempt)
    run_exchanges([member.start() for member in members], see)
    return members


def refill(members, first_chooses, second_chooses, see=lambda *_: None):
    first, second = members
    run_exchanges([first.refill(first_chooses, second_chooses), second.refill(second_chooses, first_chooses)], see)
