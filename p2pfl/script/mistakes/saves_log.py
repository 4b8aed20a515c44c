"""Lets the check of saved files outlast a restart: a best checkpoint from before it may never be written again."""

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import NamedTuple

from p2pfl.node.disk.run_files import SAVES_FILE
from p2pfl.script.mistakes.excerpts import Excerpts

MAX_BYTES = 128 << 20
"""A log of this size has tens of thousands of models, and takes no more."""
_path: ContextVar[Path | None] = ContextVar("saves_log", default=None)


class About(NamedTuple):
    """A model's kind and round, and its metrics if it was evaluated."""

    kind: int
    round: int
    metrics: Mapping[str, float] | None = None


@contextmanager
def logging_saves(run: Path) -> Iterator[None]:
    """Let this thread's new logs use a run's folder."""
    _path.set(run / SAVES_FILE)
    try:
        yield
    finally:
        _path.set(None)


class SavesLog:
    """Has a line for each written file and each round. No fault of it ends a script."""

    def __init__(self) -> None:
        self._path = _path.get()

    def append(self, file: Path | None, line: str, models: Mapping[Excerpts, About]) -> None:
        """Store a file, the script's line that writes it, and the models since the last call."""
        if self._path is None:
            return
        listed = [[[each.hex() for each in excerpts], *about] for excerpts, about in models.items()]
        with suppress(OSError), self._path.open("a") as log:
            self._path.chmod(0o600)  # It has values of local weights.
            if log.tell() < MAX_BYTES:
                log.write("\n" + json.dumps([file and str(file), line, listed]))  # A crash may have cut the last line.

    def read(self) -> Iterator[tuple[Path | None, str, dict[Excerpts, About]]]:
        """Yield the arguments of each `append`."""
        if self._path is None:
            return
        with suppress(OSError), self._path.open("rb") as log:
            for entry in log:
                with suppress(TypeError, ValueError):
                    file, line, listed = json.loads(entry)
                    models = {frozenset(map(bytes.fromhex, texts)): About(*about) for texts, *about in listed}
                    yield file and Path(file), line, models

    def remove(self) -> None:
        if self._path is not None:
            with suppress(OSError):
                self._path.unlink()
