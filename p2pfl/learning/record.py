"""What p2pfl notes about a user's task or model, in one attribute of that object.

The attribute is a plain dict, so that a model which its user pickles opens without p2pfl. `note` replaces the dict and
never changes it, so that shallow copies of a task do not affect each other.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from torch import Tensor

ATTRIBUTE = "_p2pfl"


class ScriptConnection(Protocol):
    """What a task needs of the connection to its script. The peer, in a higher layer, provides it."""

    def wait(self) -> None:
        """Return when a script is connected."""

    def refuse(self, reason: str) -> None:
        """End the script with this error."""


@dataclass(frozen=True)
class Record:
    """The notes about one task or model.

    Attributes:
        start: the file or folder that a task starts from, in place of its own `starts_from`.
        constants: a task's constant tensors, by name.
        integers: the initial values of a task's tensors that are not floating point, by name.
        has_example_noise: whether a task trains with DP-SGD.
        takes_any_examples: whether a task's data may be empty, or not finite.
        wrapped: the charter's task, in the task of a script's peer.
        link: that task's connection to the script.
        own_shapes: the tensors of a task and its models whose shapes differ from member to member, such as a personal
            output layer. Loading a model does not insist on their shapes.
        not_in_vector: the floating point tensors that a model's vector leaves out.
        is_mapped: whether a model's tensors are views of files, as a script's are at its peer. Nothing copies them.
        carried: the metadata to write into each file of a model, such as its tokenizer.
        evaluation_batch: how many examples a model evaluates at once.
        needs_gradients: whether a model's forward pass works only with gradients enabled.
    """

    start: Path | None = None
    constants: Mapping[str, "Tensor"] = field(default_factory=dict)
    integers: Mapping[str, "Tensor"] = field(default_factory=dict)
    has_example_noise: bool = False
    takes_any_examples: bool = False
    wrapped: Any = None
    link: ScriptConnection | None = None
    own_shapes: frozenset[str] = frozenset()
    not_in_vector: frozenset[str] = frozenset()
    is_mapped: bool = False
    carried: Mapping[str, str] = field(default_factory=dict)
    evaluation_batch: int | None = None
    needs_gradients: bool = False


def record_of(owner: object) -> Record:
    """Return the notes about a task or a model; the defaults if there are none."""
    return Record(**vars(owner).get(ATTRIBUTE, {}))


def note(owner: object, **fields: object) -> None:
    """Set these fields in the `Record` of a task or a model."""
    # `vars`, because a wrapper such as torch.compile would pass `setattr` on to the module inside it.
    vars(owner)[ATTRIBUTE] = {**vars(owner).get(ATTRIBUTE, {}), **fields}
