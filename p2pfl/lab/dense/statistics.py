"""Keeps a model's *statistics* away from the algorithm: buffers that training writes, as batch norm does.

Algorithms, compressors, attacks and norm bounds are made for parameters. They would extrapolate a running variance to
below 0, or spend their whole budget on it. So they get models without the statistics. These are averaged beside them,
uncompressed and with the same neighbors, as real peers average them whatever their algorithm does.

A *flat* tensor holds the models of all n peers, and a `Space` describes its layout.
"""

from collections.abc import Collection
from dataclasses import replace

import torch
from torch import Tensor

from p2pfl.lab.dense.experiment import Algorithm
from p2pfl.lab.dense.mixing import Exchange
from p2pfl.learning import algorithms
from p2pfl.learning.algorithms.engine import Request
from p2pfl.learning.space import Space
from p2pfl.learning.tensors.tensor_names import is_within, running_variances

Values = dict[str, Tensor]
"""The statistics of all peers by name, [n, *shape] each."""


class Statistics:
    """Takes the statistics out of flat models, averages them, and puts them back. Without any, it copies nothing.

    Args:
        whole: the layout of whole models.
        names: the blocks that are statistics.
        algorithm: the training algorithm.

    Attributes:
        rest: the layout of models without the statistics.
        algorithm: the algorithm for such models.
    """

    def __init__(self, whole: Space, names: Collection[str], algorithm: Algorithm) -> None:
        self._whole = whole
        self._names = names
        self._variances = running_variances(names)
        self._by_columns = getattr(algorithm, "needs", "row") == "column"
        self.rest = replace(whole, blocks=tuple(block for block in whole.blocks if block.name not in names))
        self.algorithm = algorithm
        shared = list(names)
        if isinstance(algorithm, algorithms.Algorithm) and algorithm.shares_a_part:  # The engine needs no base class.
            shared = [name for name in names if not algorithm.stays(name)]
            self.algorithm = algorithm.with_personal(self._is_for_rest)
        self._shared = replace(whole, blocks=tuple(block for block in whole.blocks if block.name in shared))

    def _is_for_rest(self, part: str) -> bool:
        """Return whether the algorithm is to see this name of a personal part: not if it names only statistics."""
        within = [block.name for block in self._whole.blocks if is_within(block.name, part)]
        return not within or any(name not in self._names for name in within)

    def split(self, x: Tensor) -> tuple[Tensor, Values]:
        """Return flat models without their statistics, and copies of these."""
        if not self._names:
            return x, {}
        blocks = _blocks(self._whole, x)
        return _flat(self.rest, blocks), {name: blocks[name].clone() for name in self._names}

    def joined(self, rest: Tensor, values: Values) -> Tensor:
        """Return whole flat models; the reverse of `split`."""
        return _flat(self._whole, _blocks(self.rest, rest) | values) if self._names else rest

    def averaged(self, values: Values, exchange: Exchange, round: int, working: Tensor | None) -> Values:
        """Return the statistics after the averaging of a round. Personal ones, and those of absent peers, stay."""
        space = self._shared
        if not space.blocks:
            return values
        # Where only the matrix's columns sum to 1, each peer divides by the sum of the weights that it has received.
        ones = (torch.ones(space.n, dtype=space.dtype, device=space.device),) if self._by_columns else ()
        own = _flat(space, values)
        reply = exchange(round, Request((own,), ones), space, [])
        flat = space.scale(reply.vectors[0], reply.scalars[0].reciprocal()) if ones else reply.vectors[0]
        averages = values | _blocks(space, flat if working is None else space.where(working, flat, own))
        for name in self._variances:  # Negative weights, or a user's rule, can make a variance negative.
            averages[name] = torch.where(averages[name] < 0, values[name], averages[name])
        return averages


def _blocks(space: Space, flat: Tensor) -> Values:
    return {block.name: view for block, view in zip(space.blocks, space.views(flat), strict=True)}


def _flat(space: Space, blocks: Values) -> Tensor:
    return torch.cat([blocks[block.name].reshape(-1) for block in space.blocks])
