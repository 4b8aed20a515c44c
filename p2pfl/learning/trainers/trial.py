"""A short trial of a task, which shows the buffers that training leaves as they are."""

from p2pfl.core.errors import P2pflError
from p2pfl.learning.constants import fingerprints, float_buffers
from p2pfl.learning.task_contract import Data, Task
from p2pfl.learning.trainers.trainer import Trainer

_TRIAL_ROUNDS = 2
"""In the first round a task may measure statistics and make no steps."""


def constant_buffers(task: Task, data: Data) -> list[str]:
    """Train a new model for two steps with a peer's data; return the buffers that did not change.

    Returns:
        their names; none if the training fails, because then nothing is known.
    """
    try:
        trainer = Trainer(task, data, local_steps=1, batch_size=2, clip_norm=0.0, seed=0)
        before = fingerprints(trainer.model, float_buffers(trainer.model))
        vector = trainer.start()
        for number in range(_TRIAL_ROUNDS):
            vector = trainer.train(vector, number).vector
    except P2pflError:
        return []
    after = fingerprints(trainer.model, before)
    return [name for name, value in before.items() if after[name] == value]
