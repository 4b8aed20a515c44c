"""The task interface: what to subclass, how to load a task from its file, and how to call it safely.

Users' programs and task files import from here. Importing this module does not load torch.
"""

from p2pfl.learning.loading.task_errors import blame
from p2pfl.learning.loading.task_loader import (
    LoadedTask,
    load_agreed_task,
    load_task,
    make_model,
    read_data,
    with_learning_rate,
)
from p2pfl.learning.loop_task import LoopTask
from p2pfl.learning.task_contract import Data, Examples, Task

__all__ = [
    "Data", "Examples", "LoadedTask", "LoopTask", "Task", "blame", "load_agreed_task", "load_task", "make_model",
    "read_data", "with_learning_rate",
]  # fmt: skip
