"""What must hold of all blocks, keys and points of two attempts, and that wrong builds do not pass for it."""

from collections import Counter
from dataclasses import dataclass, field

import numpy as np
import pytest
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from p2pfl.crypto.curves import POINT_BYTES
from p2pfl.crypto.suite import suite
from p2pfl.mpc.shares.streams import Stream
from p2pfl.mpc.shares.transfers import hashing, protocol
from p2pfl.mpc.shares.transfers.base import BASE_TRANSFERS
from p2pfl.mpc.shares.transfers.blocks import HALF, HIGH, clear_lowest_bits, flags_of, with_lowest_bits_set
from p2pfl.mpc.shares.transfers.outputs import public_places
from p2pfl.mpc.shares.transfers.sizes import GROUP_TREES
from p2pfl.mpc.shares.transfers.trees import chooser_leaves, offerer_trees
from tests.mpc.transfers import wrong_builds
from tests.mpc.transfers.pairs import refill, started_members, use_small_batches

USES_OF_A_KEY = 3
"""A key of the pads is set up for q, for q ⊕ Δ and for t."""


@dataclass
class Observer:
    """Sees the secrets of both members, and collects the names of the faults in them."""

    name: str
    faults: set = field(default_factory=set)
    high_halves: list = field(default_factory=list)
    keys: Counter = field(default_factory=Counter)
    points: Counter = field(default_factory=Counter)

    def expect(self, holds, fault):
        if not holds:
            self.faults.add(fault)

    def watch_keys(self, patch):
        def counted(algorithm):
            return lambda key: self.keys.update([key]) or algorithm(key)

        patch.setattr(hashing, "_ALGORITHMS", {cipher: counted(each) for cipher, each in hashing._ALGORITHMS.items()})

    def see_message(self, sender, receiver, message):
        if len(message) in (POINT_BYTES, BASE_TRANSFERS * POINT_BYTES):
            self.points.update(message[at : at + POINT_BYTES] for at in range(0, len(message), POINT_BYTES))

    def see_blocks(self, q, t, delta):
        flags = flags_of(t)
        self.expect((q ^ t == flags[:, None] * delta).all(), "q ⊕ t is not aΔ")
        self.expect(abs(flags.mean() - 0.5) < 2.5 / len(flags) ** 0.5, "the flags are not half 1")  # 5 deviations
        self.high_halves.append(q[:, HIGH].copy())

    def see_noise(self, seed_flags, output_flags):
        """Without the secret seeds' part, each tree must have one flag of 1, and the trees at different leaves."""
        sizes = protocol.SIZES
        noise = output_flags.copy()
        for places in public_places(self.name, sizes.outputs):
            noise ^= seed_flags[places]
        by_tree = noise.reshape(-1, 2**sizes.height, GROUP_TREES)
        self.expect((by_tree.sum(axis=1) == 1).all(), "the noise is missing")
        self.expect(len(np.unique(by_tree.argmax(axis=1))) > 100, "the noise is missing")

    def see_attempt(self, attempt, batches):
        members = started_members(self.name, attempt, self.see_message)
        directions = [(members[place]._offerer, members[1 - place]._chooser) for place in (0, 1)]
        for offerer, chooser in directions:
            self.high_halves.append(offerer._delta[[HIGH]])
            self.see_blocks(offerer.stock.seeds, chooser.stock.seeds, offerer._delta)
        for _ in range(batches):
            seed_flags = [flags_of(chooser.stock.seeds) for _, chooser in directions]
            refill(members, 1, 1)
            for (offerer, chooser), flags in zip(directions, seed_flags, strict=True):
                q, t = (np.concatenate([side.stock.seeds, *side.stock._outputs]) for side in (offerer, chooser))
                self.see_blocks(q, t, offerer._delta)
                self.see_noise(flags, flags_of(t))
                self.see_pads(offerer, chooser)

    def see_pads(self, offerer, chooser):
        zero, one = offerer.take(offerer.stock.count, 16)
        flags, pads = chooser.take(chooser.stock.count, 16)
        self.expect((pads == np.where(flags[:, None], one, zero)).all(), "the pads do not match")
        self.high_halves += [each.view(HALF)[:, HIGH].copy() for each in (zero, one, zero ^ one)]

    def see_repeats(self):
        halves = np.sort(np.concatenate(self.high_halves))
        self.expect((halves[1:] != halves[:-1]).all(), "a block occurs twice")
        self.expect(max(self.keys.values()) <= USES_OF_A_KEY, "a key serves twice")
        self.expect(max(self.points.values()) == 1, "a point occurs twice")


def faults_of(name, patch, attempts=2, batches=3):
    observer = Observer(name)
    observer.watch_keys(patch)
    for attempt in range(attempts):
        observer.see_attempt(attempt, batches)
    observer.see_repeats()
    observer.expect(not shows_delta_to_chooser(), "the chooser can read Δ")
    return observer.faults


def shows_delta_to_chooser():
    """Return whether the chooser gets Δ by inverting the cipher, in trees of height 2 in which its flags are all 1.

    Its marked node is then x ⊕ Δ, and the xor of that node's children. Without sigma, the right child is E(x).
    """
    aes = suite("aes")
    secrets = Stream(aes, bytes([1]) * 32)
    delta = with_lowest_bits_set(secrets.draw((2,), HALF))
    q = secrets.draw((2, GROUP_TREES, 2), HALF)
    clear_lowest_bits(q)
    hashed = hashing.Hash(aes, Stream(aes, bytes(32)))
    _, message = offerer_trees(hashed, delta, secrets.draw((GROUP_TREES, 2), HALF), q)
    left, _, right, _ = chooser_leaves(hashed, message, q ^ delta)
    key = Stream(aes, bytes(32)).draw((32,)).tobytes()
    inverse = Cipher(algorithms.AES(key), modes.ECB()).decryptor()  # noqa: S305
    x = np.frombuffer(inverse.update(right.tobytes()), HALF).reshape(-1, 2)
    guesses = with_lowest_bits_set(x ^ left ^ right)
    return (guesses == delta).all(axis=1).any()


@pytest.mark.parametrize("name", ["aes", pytest.param("sm4", marks=pytest.mark.long)])
def test_small_batches_have_no_fault(name, monkeypatch):
    use_small_batches(monkeypatch)
    assert faults_of(name, monkeypatch) == set()


@pytest.mark.long
@pytest.mark.parametrize("name", ["aes", "sm4", "gm"])
def test_the_batches_of_jobs_have_no_fault(name, monkeypatch):
    assert faults_of(name, monkeypatch) == set()


@pytest.mark.parametrize(
    ("wrong_build", "fault"),
    [
        (wrong_builds.no_sigma, "the chooser can read Δ"),
        (wrong_builds.no_trees, "the noise is missing"),
        (wrong_builds.one_key, "a key serves twice"),
        (wrong_builds.one_key_for_both_directions, "a key serves twice"),
        (wrong_builds.one_scalar, "a point occurs twice"),
        (wrong_builds.seeds_serve_as_outputs, "a block occurs twice"),
    ],
)
def test_a_wrong_build_has_matching_pads_but_is_found(wrong_build, fault, monkeypatch):
    use_small_batches(monkeypatch)
    wrong_build(monkeypatch)
    faults = faults_of("aes", monkeypatch, attempts=1, batches=1)
    assert fault in faults
    assert "the pads do not match" not in faults
