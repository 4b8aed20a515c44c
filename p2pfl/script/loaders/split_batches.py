"""Keeps Opacus's `BatchMemoryManager` in step with its optimizer when batches are skipped or discarded.

Its sampler splits each step's rows into several batches, and queues a signal for each: whether the optimizer is to wait
for more. With a signal left over, steps would mix two samples, and a row could exceed the clipping norm in one step.
"""

from collections.abc import Iterable
from typing import Any

from p2pfl.script.model.leaves import is_instance


class SplitBatches:
    """The signals of a loader with these parts. For any other loader, no batch lies amid a step.

    Attributes:
        is_amid_step: whether the optimizer waits for more after the latest batch.
        steps: the whole steps of this pass, also the skipped ones.
        is_random: whether the number of batches in a step is drawn, as under Poisson sampling.
    """

    def __init__(self, parts: Iterable[Any]) -> None:
        samplers = [
            part for part in parts if is_instance(part, "opacus.utils.batch_memory_manager", "BatchSplittingSampler")
        ]
        self._optimizers = [each.optimizer for each in samplers]
        self.is_random = any(hasattr(each.sampler, "sample_rate") for each in samplers)
        self.is_amid_step = False
        self.steps = 0

    def note_drawn(self) -> None:
        """Note a batch that the script gets now."""
        self.is_amid_step = any(any(each._step_skip_queue[:1]) for each in self._optimizers)
        self._count_steps(1)

    def note_skipped(self, count: int) -> None:
        """Take the signals of batches that the script does not get."""
        if count:
            self.is_amid_step = any(any(each._step_skip_queue[count - 1 : count]) for each in self._optimizers)
            self._count_steps(count)
            for each in self._optimizers:
                del each._step_skip_queue[:count]

    def _count_steps(self, batches: int) -> None:
        self.steps += sum(each._step_skip_queue[:batches].count(False) for each in self._optimizers[:1])

    def abandon_pass(self) -> None:
        """Drop the signals of prefetched batches, and the gradients of an unfinished step."""
        self.is_amid_step = False
        self.steps = 0
        for each in self._optimizers:
            each._step_skip_queue.clear()
            each._is_last_step_skipped = False
            each.zero_grad()
