"""Checks that local steps leave a model's *constant* tensors alone, such as frozen parameters.

Members do not average these tensors (`learning/constants.py`), so their models would differ if training changed one.
A trainer makes each round's steps inside `ConstantCheck.during`.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from torch import nn

from p2pfl.core.errors import RoundFailed
from p2pfl.learning.constants import constants_of, fingerprints
from p2pfl.learning.task import Task


class ConstantCheck:
    """Compares a model's constant tensors with their checksums from before the first steps."""

    def __init__(self, task: Task, model: nn.Module) -> None:
        self._task = task
        self._model = model
        self._checksums: dict[str, int] | None = None

    @contextmanager
    def during(self, round: int) -> Iterator[None]:
        """Raise `RoundFailed` at the end of the context if a constant tensor has changed."""
        names = constants_of(self._task)
        if self._checksums is None:
            self._checksums = fingerprints(self._model, names)
        yield
        after = fingerprints(self._model, names)
        changed = [name for name in names if self._checksums[name] != after[name]]
        if changed:
            raise RoundFailed(
                f"round {round}: training changes {changed[0]}, which stays as in the initial model under this "
                "charter; make it a buffer if it is a frozen parameter, name it in the task's changing_buffers, and "
                "draw the model again: p2pfl charter model"
            )
