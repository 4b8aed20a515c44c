"""The files of a training's shared statistics and metrics, in `SHARED_FOLDER` of its run folder. No torch."""

import json
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from safetensors import SafetensorError, safe_open
from safetensors.numpy import save

from p2pfl.core.errors import StoreFailed
from p2pfl.core.trace import SharedEvaluated
from p2pfl.node.disk.run_files import SHARED_FOLDER
from p2pfl.node.disk.store import make_folder, read_bytes, replace_durably

Values = dict[str, NDArray[Any]]

OWN_STATISTICS = f"{SHARED_FOLDER}/own-statistics.safetensors"
"""What this member has put into the sum of statistics. It never leaves the member."""
OWN_METRICS = f"{SHARED_FOLDER}/own-metrics.safetensors"
"""The same for the latest evaluation."""
TOTALS = f"{SHARED_FOLDER}/totals.safetensors"
EVALUATIONS = f"{SHARED_FOLDER}/evaluations.jsonl"
FINAL = f"{SHARED_FOLDER}/final.safetensors"
STARTS = f"{SHARED_FOLDER}/starts.safetensors"

_STAY = "the totals stay as they were, because a second sum would reveal the difference"
_PREFIX = "value/"
"""Keeps users' names apart from other tensors, and from the name that safetensors reserves."""


class Stored(NamedTuple):
    """The content of a file."""

    values: Values
    about: dict[str, str]


class FinalEvaluation(NamedTuple):
    """The metrics over all members of the final model, which is the average after `rounds` rounds."""

    rounds: int
    results: Values


def write_values(
    path: Path, values: Mapping[str, NDArray[Any]], about: dict[str, str], **vectors: NDArray[Any]
) -> None:
    """Replace a file durably. `read_values` leaves the `vectors` out. Raises `StoreFailed`."""
    make_folder(path.parent)
    tensors = {_PREFIX + name: np.asarray(value, order="C") for name, value in values.items()}
    replace_durably(path, [save(tensors | vectors, about | {"names": json.dumps(list(values))})])


def read_values(path: Path) -> Stored | None:
    """Return None if the file is missing. A damaged one raises `StoreFailed`: its values may have been sent."""
    if not path.exists():
        return None
    try:
        with safe_open(path, "numpy") as file:
            about = file.metadata() or {}
            return Stored({name: file.get_tensor(_PREFIX + name) for name in json.loads(about["names"])}, about)
    except (OSError, SafetensorError, KeyError, ValueError) as error:
        raise StoreFailed(f"{path}: cannot be read; restore it from a backup, or propose a new job") from error


def next_start(run: Path) -> int:
    """Return a higher number with each call, from 0. By it the others tell this member's newest key."""
    stored = read_values(run / STARTS)
    start = 0 if stored is None else int(stored.values["start"]) + 1
    write_values(run / STARTS, {"start": np.array(start)}, {})
    return start


def stored_totals(run: Path) -> Values | None:
    """Return the totals of `secure_sum`; None if there are none."""
    stored = read_values(run / TOTALS)
    return None if stored is None else stored.values


def changed_statistic(run: Path, values: Mapping[str, NDArray[Any]]) -> str | None:
    """Return the name of a value that is not as this member has sent it; None if all are, or it has sent none."""
    sent = read_values(run / OWN_STATISTICS)
    if sent is None:
        return None
    return next((name for name, old in sent.values.items() if name not in values or _differ(old, values[name])), None)


def changed_text(name: str) -> str:
    """Return what follows from a `changed_statistic`."""
    if name.startswith("inputs/"):  # The script has called only p2pfl.fit, and does not know this name.
        return f"this site's rows have changed since p2pfl.fit summed them; {_STAY}"
    return f"{name!r} is not what this member first gave to secure_sum; {_STAY}"


def _differ(old: NDArray[Any], new: NDArray[Any]) -> bool:
    if old.dtype.kind != "f" or old.shape != new.shape:
        return not np.array_equal(old, new)
    # A sum in float32 depends on the order of its terms, which a shuffling loader or a GPU changes.
    return not np.allclose(old, new, rtol=1e-5, atol=1e-6 * np.abs(old).max(initial=0.0))


def logged_evaluations(run: Path) -> list[dict[str, Any]]:
    """Return the lines of `EVALUATIONS`, without any that a crash has torn."""
    path = run / EVALUATIONS
    logged = []
    for line in read_bytes(path, "the shared metrics").splitlines() if path.exists() else ():
        with suppress(ValueError):
            logged.append(json.loads(line))
    return logged


def evaluations_in(run: Path) -> list[SharedEvaluated]:
    """Return the completed evaluations in order, one for each average. Unlike the trace, they are never cut."""
    return [SharedEvaluated(line["rounds"], line["metrics"], line["is_best"]) for line in logged_evaluations(run)]


def final_evaluation(run: Path) -> FinalEvaluation | None:
    """Return the shared metrics of the model with which the run has ended; None if that model has none."""
    stored = read_values(run / FINAL)
    return None if stored is None else FinalEvaluation(int(stored.about["rounds"]), stored.values)
