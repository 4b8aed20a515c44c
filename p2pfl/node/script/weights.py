"""What `p2pfl.join` needs of a script's model, whatever its framework. Each framework has a file that implements it.

A *key* is what the script's model calls one of its tensors; `matching` finds the charter's name for it.
"""

from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractContextManager
from typing import Any, Protocol

from p2pfl.learning.raw_tensor import RawTensor

Evaluate = Callable[[Any], Mapping[str, Any]]
"""The user's function from the model to its metrics by name."""
Parts = list[bytes | memoryview]
"""Bytes in several pieces. An optimizer's state is larger than the model, and joining the pieces would copy it."""


class Weights(Protocol):
    """The tensors of a script's model, and the states of the objects that the script gave as `keep`."""

    model: Any
    """The model, in the form in which the script gave it."""

    def shapes(self) -> dict[str, tuple[int, ...]]:
        """Return the shape of each tensor by key. A tied tensor is there under each of its keys."""

    def tied(self) -> dict[str, str]:
        """Return, for each further key of a tied tensor, its first key."""

    def write(self, tensors: Mapping[str, RawTensor]) -> None:
        """Copy these values into the model, by key. Their memory is only lent, and their dtypes may be others."""

    def read(self, keys: Collection[str]) -> dict[str, RawTensor]:
        """Return the present values of these tensors, by key. They may share the model's memory.

        Of several ranks only the first gets them, and the others get none.
        """

    def watch_round(self, round: int) -> AbstractContextManager[None]:
        """Return a context for a round's training. At its end it warns if the script has not kept the average."""

    @property
    def has_warned(self) -> bool:
        """Whether `watch_round` has warned."""

    def frozen_checksums(self) -> dict[str, int]:
        """Return a checksum of each frozen tensor, by key. Such a tensor travels to the peer only if it changes."""

    def metrics(self, evaluate: Evaluate) -> object:
        """Return what the user's function says of the model."""

    def kept_state(self) -> Parts:
        """Return the states of the objects in `keep`, in any format; empty if there are none. The peer stores them."""

    def restore(self, kept_state: bytes) -> None:
        """Give the objects in `keep` the states that `kept_state` returned before a restart, in one piece."""
