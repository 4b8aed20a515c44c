"""The order in which a peer trains on its examples."""

import torch
from torch import Tensor

from p2pfl.learning.nested import Nested
from p2pfl.learning.task import Examples


class Batches:
    """An endless sequence of minibatches of equal size from shuffled epochs.

    The last examples of an epoch share a minibatch with the first ones of the next. A shorter last minibatch would give
    its examples more weight, and a minibatch of one example breaks batch norm.
    """

    def __init__(self, examples: Examples, batch_size: int, seed: int) -> None:
        self._examples = examples
        self._batch_size = min(batch_size, len(examples))
        self.generator = torch.Generator().manual_seed(seed)
        self.order = torch.empty(0, dtype=torch.int64)
        """What is left of the current epoch: the indices of its examples."""

    @property
    def count(self) -> int:
        """The number of examples."""
        return len(self._examples)

    def take(self) -> tuple[Nested, Nested]:
        """Return the next minibatch: inputs [batch, ...] and targets [batch]."""
        if len(self.order) < self._batch_size:
            epoch = torch.randperm(self.count, generator=self.generator)
            self.order = torch.cat([self.order, epoch])
        chosen, self.order = self.order[: self._batch_size], self.order[self._batch_size :]
        return self._examples.take(chosen)

    def resumed(self, count: int, order: Tensor, generator: Tensor) -> tuple["Batches", list[str]]:
        """Return minibatches that continue a saved epoch, and notes for the user.

        Args:
            count: the number of examples when the epoch was saved. If it has changed, a new epoch starts.
            order: what was left of the epoch, int64.
            generator: the state of the generator that shuffles.

        Raises:
            ValueError: `order` does not hold indices of examples.
        """
        batches = Batches(self._examples, self._batch_size, 0)
        notes = []
        batches.generator.set_state(generator)
        if count != self.count:
            notes.append(f"the number of training examples changed from {count} to {self.count}: a new epoch starts")
        elif order.dtype != torch.int64 or order.ndim != 1 or not bool(((order >= 0) & (order < count)).all()):
            raise ValueError("the saved order does not hold indices of the examples")
        else:
            batches.order = order
        return batches, notes
