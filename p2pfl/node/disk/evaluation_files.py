"""Stores a training's shared evaluations, so that a restarted peer has the same history and the same best model.

An evaluation first gets a file of its own, named by its hash chain. A line in `EVALUATIONS` then marks it as completed.
Only the files of the best and the newest ones are kept.
"""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

from p2pfl.core.errors import StoreFailed
from p2pfl.core.machine import Vector
from p2pfl.gossip.sharing.history import Evaluation, History
from p2pfl.learning.tensors.raw_tensor import read_raw_tensors
from p2pfl.node.disk.run_files import BEST_FILE, SHARED_FOLDER
from p2pfl.node.disk.shared_values import (
    EVALUATIONS,
    FINAL,
    Stored,
    Values,
    logged_evaluations,
    read_values,
    write_values,
)
from p2pfl.node.disk.store import link, make_folder, store_failed, sync_file

_SUFFIX = ".evaluation"


class EvaluationFiles:
    """The evaluations in a run folder. They are added to an empty `history`. All methods raise `StoreFailed`."""

    def __init__(self, run: Path, charter: bytes, history: History) -> None:
        self._run = run
        self._charter = charter
        self.history = history
        for line in logged_evaluations(run):
            history.add(_evaluation_of(line))
        if history.best is not None:
            history.best = self._with_average(history.best)
            link(self._path(history.best), run / BEST_FILE)
        abouts = [self._read(path).about for path in self._paths()]
        newest = max(abouts, key=lambda about: int(about["number"]), default=None)
        self._number = 0 if newest is None else int(newest["number"])
        if newest is not None:
            stored = _evaluation_of(json.loads(newest["evaluation"]))
            if history.latest is None or stored.rounds > history.latest.rounds:
                history.pending = self._with_average(stored)

    def store(self, evaluation: Evaluation, results: Values, model: Vector | None) -> Evaluation:
        """Write an evaluation, and return it with its average mapped from the file.

        `model` is the evaluated one, with personal layers, if the run may end with it.
        """
        self._number += 1
        about = {
            "charter": self._charter.hex(),  # This and `rounds` are for readers of `BEST_FILE`.
            "rounds": str(evaluation.rounds),
            "number": str(self._number),
            "evaluation": _line_of(evaluation),
        }
        vectors = {} if model is None else {"model": model}
        if evaluation.average is not None and evaluation.average is not model:
            vectors["average"] = evaluation.average
        self._remove_outdated()
        write_values(self._path(evaluation), results, about, **vectors)
        return self._with_average(evaluation)

    def complete_latest(self) -> None:
        """Note that all members have stored the latest evaluation. If a crash loses that, the others tell it again."""
        if (evaluation := self.history.latest) is None:
            return
        self._append("\n" + _line_of(evaluation))  # The newline comes first, to end a torn line.
        if evaluation.is_best:
            link(self._path(evaluation), self._run / BEST_FILE)

    def model_of(self, evaluation: Evaluation) -> Vector | None:
        """Return the model that `store` was given."""
        raw = read_raw_tensors(self._path(evaluation)).get("model")
        return None if raw is None else raw.numbers()

    def mark_final(self, evaluation: Evaluation | None) -> None:
        """Note which evaluation is of the final model; None if there is none."""
        make_folder(self._run / SHARED_FOLDER)  # A member may have missed the whole training.
        self._append("", syncs=True)
        if evaluation is None:
            (self._run / FINAL).unlink(missing_ok=True)
        else:
            link(self._path(evaluation), self._run / FINAL)

    def _remove_outdated(self) -> None:
        history = self.history
        # The pending one is read first, since the network's thread may complete it meanwhile.
        needed = {self._path(each) for each in (history.pending, history.latest, history.best) if each is not None}
        self._append("", syncs=True)  # After a power loss, the log must not name a removed file as the best.
        for path in set(self._paths()) - needed:
            path.unlink()

    def _append(self, text: str, *, syncs: bool = False) -> None:
        path = self._run / EVALUATIONS
        try:
            with path.open("a") as file:
                file.write(text)
                if syncs:
                    sync_file(file.fileno())
        except OSError as error:
            raise store_failed(path, error) from error

    def _with_average(self, evaluation: Evaluation) -> Evaluation:
        if not evaluation.is_best:
            return evaluation
        path = self._path(evaluation)
        self._read(path)
        tensors = read_raw_tensors(path)
        return replace(evaluation, average=tensors.get("average", tensors["model"]).numbers())

    def _read(self, path: Path) -> Stored:
        if (stored := read_values(path)) is None:
            raise StoreFailed(f"{path}: is missing; restore it from a backup, or propose a new job")
        return stored

    def _path(self, evaluation: Evaluation) -> Path:
        return self._run / SHARED_FOLDER / f"{evaluation.chain.hex()[:32]}{_SUFFIX}"

    def _paths(self) -> list[Path]:
        return list((self._run / SHARED_FOLDER).glob(f"*{_SUFFIX}"))


def _line_of(evaluation: Evaluation) -> str:
    fields = {name: value for name, value in vars(evaluation).items() if name != "average"}
    return json.dumps(fields | {"digest": evaluation.digest.hex(), "chain": evaluation.chain.hex()})


def _evaluation_of(line: dict[str, Any]) -> Evaluation:
    fields: dict[str, Any] = line | {name: bytes.fromhex(line[name]) for name in ("digest", "chain")}
    return Evaluation(**fields)
