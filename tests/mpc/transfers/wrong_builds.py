"""Builds that are wrong on purpose. Each function takes pytest's `monkeypatch`. All still give matching pads."""

import numpy as np

from p2pfl.mpc.shares.streams import Stream
from p2pfl.mpc.shares.transfers import base, hashing, protocol, sides, trees


def no_sigma(patch):
    patch.setattr(hashing, "sigma", np.copy)


def no_trees(patch):
    """All leaves are 0, so the flags have no noise, and are linear in those of the seeds."""

    def offerer_trees(*arguments):
        leaves, message = trees.offerer_trees(*arguments)
        return np.zeros_like(leaves), message

    patch.setattr(sides, "offerer_trees", offerer_trees)
    patch.setattr(sides, "chooser_leaves", lambda *arguments: np.zeros_like(trees.chooser_leaves(*arguments)))


def one_key(patch):
    """Each hash keeps the first key of its stream."""
    first_keys = {}
    construct = hashing.Hash.__init__

    def construct_once(self, suite, keys):
        key = first_keys.setdefault(keys, keys.draw((suite.key_bytes,)))
        construct(self, suite, _Repeating(key))

    patch.setattr(hashing.Hash, "__init__", construct_once)


def one_key_for_both_directions(patch):
    hash_keys = protocol.Transfers._hash_keys
    made = {}

    def shared_keys(self, offerer):
        if self not in made:
            made[self] = hash_keys(self, 0)
        return made[self]

    patch.setattr(protocol.Transfers, "_hash_keys", shared_keys)


def one_scalar(patch):
    """The offerer takes one s for all base transfers."""

    def answer_to(point, delta_bits, suite, salt, secrets: Stream):
        return base.answer_to(point, delta_bits, suite, salt, _Repeating(secrets.draw((48,))))

    patch.setattr(protocol, "answer_to", answer_to)


def seeds_serve_as_outputs(patch):
    add_batch = sides.Stock.add_batch

    def add_whole_batch(self, leaves):
        add_batch(self, leaves)
        self._outputs[-1][0] = self.seeds[0]

    patch.setattr(sides.Stock, "add_batch", add_whole_batch)


class _Repeating:
    """A stream that gives the same bytes each time."""

    def __init__(self, data):
        self._data = data

    def draw(self, shape):
        return self._data
