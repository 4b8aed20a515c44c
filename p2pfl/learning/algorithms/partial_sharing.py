"""Wraps an algorithm: takes the personal tensors out of its request, and puts them back into the reply."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.algorithms.algorithm import Algorithm, State
from p2pfl.learning.algorithms.engine import LocalWork, Request
from p2pfl.learning.space import Space
from p2pfl.learning.tensors.tensor_names import is_within

_REQUEST_PREFIX = "own."
"""From `propose` to `apply`, the vectors of the inner algorithm's complete request wait in the state, under the names
"own.0", "own.1" and so on."""


@dataclass(frozen=True)
class PartialSharing(Algorithm):
    """Another algorithm with personal tensors, which never leave their peer: a common backbone, personal heads.

    Personal values are 0 in requests. In replies they are replaced by the peer's own, as if the peer had averaged them
    with itself only. The local steps train all tensors together, as in FedPer and FedSim.

    Missed round: the inner algorithm decides.

    Attributes:
        inner: any algorithm that is *divisible*: it can leave a part of the model out of the averaging. Push-sum,
            choco-sgd and ad-psgd cannot, because they weight, compress or average the model as a whole.
        personal: the tensors that are not averaged: names as in the model's `state_dict`, or prefixes up to a dot
            ("head" stands for "head.weight" and "head.bias").

    Raises:
        InvalidConfig: the inner algorithm is not divisible.
    """

    inner: Algorithm
    personal: tuple[str, ...]

    name = "partial-sharing"
    source = "Arivazhagan et al. 2019, arXiv 1912.00818 (FedPer); Pillutla et al. 2022, arXiv 2204.03809 (FedSim)"
    divisible = False
    shares_a_part = True

    def __post_init__(self) -> None:
        if not self.inner.divisible:
            raise InvalidConfig(
                f"{self.inner.name} can only average whole models; choose another algorithm to share a part"
            )
        # The wrapper has the same requirements as the inner algorithm; `Algorithm` explains these attributes.
        for trait in ("needs", "static", "single_step", "vectors", "plain", "repeats", "outer"):
            object.__setattr__(self, trait, getattr(self.inner, trait))

    def options(self) -> dict[str, Any]:
        """Return the options of this algorithm and of the inner one."""
        return {"personal": self.personal, "inner": self.inner.name, **self.inner.options()}

    def init(self, x: Tensor, space: Space) -> State:
        """Start as the inner algorithm does.

        Raises:
            InvalidConfig: a personal tensor is not in the model, or no tensor is left to share.
        """
        for name in self.personal:
            if not any(is_within(block.name, name) for block in space.blocks):
                names = ", ".join(block.name for block in space.blocks)
                raise InvalidConfig(f"personal: the model has no tensor {name!r}; it has {names}")
        if all(self._personal_blocks(space)):
            raise InvalidConfig("personal: nothing is left to share; remove a tensor from the list")
        return self.inner.init(x, space)

    def propose(self, state: State, local: LocalWork, space: Space) -> tuple[State, Request]:
        """Do the inner algorithm's work; request the mean of the shared values."""
        state, request = self.inner.propose(state, local, space)
        kept = {f"{_REQUEST_PREFIX}{index}": vector for index, vector in enumerate(request.vectors)}
        sent = tuple(self._merged(space, shared=each, personal=torch.zeros_like(each)) for each in request.vectors)
        return {**state, **kept}, Request(sent, request.scalars)

    def apply(self, state: State, reply: Request, local: LocalWork, space: Space) -> State:
        """Give the inner algorithm the means of the shared values, and the peer's own values elsewhere."""
        inner_state, requested = _split_state(state)
        pairs = zip(reply.vectors, requested, strict=True)
        vectors = tuple(self._merged(space, shared=mean, personal=vector) for mean, vector in pairs)
        return self.inner.apply(inner_state, Request(vectors, reply.scalars), local, space)

    def missed(self, before: State, state: State, request: Request, local: LocalWork, space: Space) -> State:
        """Let the inner algorithm handle a round without a reply, given its complete request."""
        inner_state, requested = _split_state(state)
        return self.inner.missed(before, inner_state, Request(requested, request.scalars), local, space)

    def stays(self, tensor: str) -> bool:
        """Return whether a tensor of the model is personal."""
        return any(is_within(tensor, name) for name in self.personal)

    def with_personal(self, keeps: Callable[[str], bool]) -> Algorithm:
        """See `Algorithm`."""
        return replace(self, personal=tuple(filter(keeps, self.personal)))

    def _personal_blocks(self, space: Space) -> list[bool]:
        """Return for each block whether it is personal."""
        return [self.stays(block.name) for block in space.blocks]

    def _merged(self, space: Space, *, shared: Tensor, personal: Tensor) -> Tensor:
        """Return a new vector that takes its personal blocks from `personal`, and all others from `shared`."""
        result = torch.empty_like(personal)
        blocks = zip(
            self._personal_blocks(space), space.views(shared), space.views(personal), space.views(result), strict=True
        )
        for is_personal, shared_block, personal_block, result_block in blocks:
            result_block.copy_(personal_block if is_personal else shared_block)
        return result


def _split_state(state: State) -> tuple[State, tuple[Tensor, ...]]:
    """Return the state of the inner algorithm, and the vectors of its request, with their personal values."""
    inner = {name: tensor for name, tensor in state.items() if not name.startswith(_REQUEST_PREFIX)}
    requested = tuple(tensor for name, tensor in state.items() if name.startswith(_REQUEST_PREFIX))
    return inner, requested
