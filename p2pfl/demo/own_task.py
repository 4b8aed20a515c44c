"""Finds out whether a user's task gives each peer its own rows, and lets the demo partition them if not.

The rows of a `Task` are compared. A `LoopTask` keeps its rows to itself, so only its source can tell.
"""

import ast
import hashlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch

from p2pfl.core.errors import InvalidConfig
from p2pfl.demo.settings import DemoSettings
from p2pfl.learning.loading.demo_part import BY_CLASS, classes_of, part_of, same_draws
from p2pfl.learning.loading.task_loader import DEMO_PART, copy_of
from p2pfl.learning.nested import tensors
from p2pfl.learning.partition import KEYS
from p2pfl.learning.task import Data, LoopTask, Task, blame, load_task, make_model, read_data

COMPARED_ROWS = 64
"""How many rows, evenly spread, stand for a peer's data. A dataset may be too large to read whole."""
_SAME_ROWS = (
    "warning: the task does not read its peer's index, and the demo cannot partition its rows, so every peer may have "
    'all of them and the gain says nothing; take rows[settings.get("index", 0) :: settings.get("peers", 1)] in `data`'
)


def partition_own_task(
    source: str, folder: Path, of_peers: list[dict[str, Any]], settings: DemoSettings
) -> tuple[list[dict[str, Any]], list[str]]:
    """Return the `[data]` of each peer, with a part of the rows if all would get the same, and lines for the user.

    Raises:
        InvalidConfig: the task cannot be loaded, or its rows cannot be partitioned in this way.
    """
    task = load_task(source, folder).task
    keys = _keys_read(task, folder / source.rpartition(":")[0])
    notes = []
    if settings.data and "path" not in keys:
        notes.append('warning: --data has no effect unless the task reads settings["path"], which its file does not')
    try:
        # Two readings show whether a task that knows no index repeats itself.
        common = _common_data(task, of_peers if "index" in keys else of_peers[:2])
    except InvalidConfig:  # The peers that it concerns report it, and the others go on.
        return of_peers, notes
    if common is None:
        if "index" not in keys:
            notes.append(_SAME_ROWS)
        if settings.is_alpha_given and "alpha" not in keys:
            notes.append("warning: --alpha has no effect, because the task chooses each peer's rows without it")
        return of_peers, notes

    part = {key: value for key, value in of_peers[0].items() if key in KEYS}
    with blame(task, "data"):
        lacks_classes = part["partition"] in BY_CLASS and classes_of(common.train) is None
    if lacks_classes:
        part = {key: part[key] for key in ("peers", "index", "seed")} | {"partition": "iid"}
        if settings.is_alpha_given:
            notes.append("warning: --alpha has no effect, because the task's targets are no classes")
    rows = len(common.train)
    if rows < settings.peers:
        raise InvalidConfig(f"--peers {settings.peers}: the task has only {rows} training examples; use fewer peers")
    part_of(common, part)  # refuses wrong settings before any peer starts
    how = f"{part['partition']}, alpha {part['alpha']:g}" if "alpha" in part else part["partition"]
    notes.append(f"the task gives all peers the same {rows:,} training examples, so the demo partitions them ({how})")
    return [{**data, DEMO_PART: {**part, "index": data["index"]}} for data in of_peers], notes


def _common_data(task: Task, of_peers: Sequence[Mapping[str, Any]]) -> Data | None:
    """Return the data that all these peers get; None if their training examples differ, or cannot be seen."""
    if isinstance(task, LoopTask):
        return None
    make_model(task)  # `data` may use attributes that `model` sets.
    data, digest = _read(task, of_peers[0])
    return data if all(_read(task, other)[1] == digest for other in of_peers[1:]) else None


def _read(task: Task, settings: Mapping[str, Any]) -> tuple[Data, bytes]:
    """Return a peer's data, and a digest of its training examples."""
    own = copy_of(task)
    with blame(task, "for_member"):
        own.for_member(settings)
    with same_draws(), blame(task, "data"):
        data = read_data(own, settings)
        count = len(data.train)
        sample = data.train.take(torch.arange(0, count, max(1, count // COMPARED_ROWS)))
        digest = hashlib.sha256(str(count).encode())
        for tensor in tensors(sample):
            digest.update(tensor.detach().to_dense().cpu().flatten().view(torch.uint8).numpy().data)
    return data, digest.digest()


def _keys_read(task: Task, file: Path) -> set[str]:
    """Return the keys of `[data]` that a task may read, as far as its file shows."""
    if any(base.__module__.startswith("p2pfl.learning.tasks.") for base in type(task).__mro__):
        return {"path", *KEYS}
    keys = set()
    for node in ast.walk(ast.parse(file.read_bytes())):
        match node:
            case ast.Constant(value="partition-id"):  # Flower's word
                keys.add("index")
            case ast.Constant(value=str(text)):
                keys.add(text)
            case ast.Call(func=ast.Name(id="share") | ast.Attribute(attr="share")):
                keys.update(KEYS)
            case ast.arguments(kwarg=ast.arg()):  # as in `def load(path, index, **others)`
                keys.update(each.arg for each in (*node.args, *node.kwonlyargs))
    return keys
