"""Stores a member's own running statistics of batch norm, each with the model that they belong to. No torch.

    batch-norm/latest.safetensors   those after the last round that the script has trained
    batch-norm/12.safetensors       those of the twelfth model that it has received, and a sample of that model
    batch-norm/removed              a line with a hash of the statistics of each model whose file is gone
    batch-norm/evaluated            empty; it exists if the script has chosen them, or had `own_statistics=True`

A model is recognized by that sample, and not by its round: early stopping returns to an earlier model without saying
which. The script's link writes these files. They never leave the member.
"""

import hashlib
import json
import math
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig, StoreFailed
from p2pfl.core.terms import TrainingTerms
from p2pfl.core.text import printable
from p2pfl.learning.tensors.raw_tensor import RawTensor, from_safetensors, read_raw_tensors, to_safetensors
from p2pfl.node.disk.run_files import BATCH_NORM_FOLDER, BEST_FILE, OWN_BEST_FILE
from p2pfl.node.disk.start_file import metadata_in
from p2pfl.node.disk.store import link, make_folder, read_bytes, replace_durably

Statistics = Mapping[str, RawTensor]
"""Running means and variances, by their names in the charter's model."""

OWN_STATISTICS_OF = "own_statistics_of"
"""In the metadata of an exported model that has them: the member's name."""
SPARE_MODELS = 8
"""So many of the newest models keep their statistics. A round has up to two, and a restart goes back by two rounds."""
_LATEST = "latest.safetensors"
_EVALUATED = "evaluated"
_REMOVED = "removed"
_DAMAGED = "{path}: is damaged; remove it, and the other statistics of batch norm serve"
_AVERAGED_START = "start from the file of p2pfl export --averaged-statistics, or use --continue JOB"
_SAMPLE = ".sample"
"""No name in a model begins with a dot."""
_ROUNDING = {"bfloat16": 2.0**-7, "float16": 2.0**-10}
_SUM_ROUNDING = 1e-4
"""Bounds the change of a value that passes through another secure sum. A guess."""


class Own(NamedTuple):
    """A member's statistics after its training in round `rounds`, counted from 1. With 0, there are none."""

    statistics: Statistics
    rounds: int


class _Pair(NamedTuple):
    own: Own
    names: list[str]
    sample: NDArray[np.float32]
    rounding: float


class OwnStatisticsFiles:
    """The files in a run folder. Methods raise `StoreFailed` if one is damaged, or cannot be written."""

    def __init__(self, run: Path, training: TrainingTerms) -> None:
        self._run = run
        self._folder = run / BATCH_NORM_FOLDER
        self._patience = training.loss_patience or 0

    def store(self, own: Own) -> None:
        """Keep the statistics after a round's training, for the models that arrive next."""
        self._write(_LATEST, own.statistics, {"trained": str(own.rounds)})

    def pair_with(self, sample: Mapping[str, RawTensor], rounds: int | None) -> Own:
        """Return the statistics for a model that the script has received, and keep them for that model.

        Args:
            sample: some of its tensors: first the averaged statistics, and then a few parameters.
            rounds: how many rounds have ended, if that is known. The file of the best model names it so.
        """
        # Early stopping by the loss sends the best model through one more sum, which rounds it. After a veto, that
        # sum mixes the members' own best models.
        distance, nearest = self._nearest(sample, may_be_far=bool(self._patience) and not self._has_trained_since())
        # A carried model is stored anew, since the file of the best model would name it by round 0.
        if nearest is not None and distance == 0 and rounds != 0:
            return nearest
        own = (nearest if self._patience or distance == 0 else None) or self.latest() or Own({}, 0)
        rounding = max(_ROUNDING.get(each.dtype, _SUM_ROUNDING) for each in sample.values())
        about = {"trained": str(own.rounds), "rounds": str(rounds), "rounding": str(rounding)}
        about["names"] = json.dumps(list(sample))
        numbers = self._numbers()
        number = max(numbers, default=0) + 1
        self._write(f"{number}.safetensors", {**own.statistics, _SAMPLE: RawTensor.of(_flat(sample, sample))}, about)
        best = {metadata_in(self._run / name).get("rounds") for name in (BEST_FILE, OWN_BEST_FILE)}
        for old in map(self._path, numbers[SPARE_MODELS + self._patience :]):
            if metadata_in(old).get("rounds") not in best:
                with suppress(OSError, StoreFailed), (self._folder / _REMOVED).open("a") as removed:
                    removed.write(f"\n{_hash_if_own(_read_pair(old))}")  # A crash may have cut the last line.
                old.unlink()
        return own

    def of_model(self, tensors: Mapping[str, RawTensor], *, is_last: bool = True) -> Own | None:
        """Return the statistics for a model with these tensors; None if no script has kept any. It writes nothing.

        Only the last model may have the latest ones without having reached the script.
        """
        return self._nearest(tensors)[1] or (self.latest() if is_last else None)

    def remove_damaged(self) -> list[Path]:
        """Remove the files that cannot be read, and return them."""
        damaged = []
        for path in self._folder.glob("*.safetensors"):
            try:
                (_read_pair if path.stem.isdecimal() else _read)(path)
            except StoreFailed:
                path.unlink(missing_ok=True)
                damaged.append(path)
        return damaged

    def latest(self) -> Own | None:
        """Return what `store` was given last, or if that is lost, the statistics of the newest model."""
        if not (self._folder / _LATEST).exists():
            return next((pair.own for pair in self._pairs() if pair.own.rounds), None)
        tensors, about = _read(self._folder / _LATEST)
        return Own(tensors, int(about["trained"]))

    def _has_trained_since(self) -> bool:
        """Return whether no stored model has the latest statistics yet."""
        latest = self.latest()
        return latest is not None and not any(_has(pair.own.statistics, latest.statistics) for pair in self._pairs())

    def _nearest(self, tensors: Mapping[str, RawTensor], *, may_be_far: bool = False) -> tuple[float, Own | None]:
        """Return the distance and the statistics of the nearest stored model that equals this one up to rounding."""
        nearest: tuple[float, Own | None] = (math.inf, None)
        for pair in self._pairs():
            if not tensors.keys() >= set(pair.names):
                continue
            flat = _flat(tensors, pair.names)
            if np.array_equal(flat, pair.sample):
                return 0.0, pair.own
            distance = float(np.abs(flat - pair.sample).sum())
            if distance < nearest[0] and (may_be_far or np.allclose(flat, pair.sample, pair.rounding, _SUM_ROUNDING)):
                nearest = distance, pair.own
        return nearest

    def _pairs(self) -> Iterator[_Pair]:
        return (_read_pair(self._path(number)) for number in self._numbers())

    def _numbers(self) -> list[int]:
        """Return those of the stored models, the newest first."""
        stems = (path.stem for path in self._folder.glob("*.safetensors"))
        return sorted((int(stem) for stem in stems if stem.isdecimal()), reverse=True)

    def _path(self, number: int) -> Path:
        return self._folder / f"{number}.safetensors"

    def _write(self, name: str, tensors: Statistics, about: Mapping[str, str]) -> None:
        make_folder(self._folder)
        replace_durably(self._folder / name, to_safetensors(tensors, about))


def note_script(run: Path, *, evaluates_own: bool) -> None:
    """Note with which statistics the script that has connected evaluates, and so lets its member judge averages."""
    path = run / BATCH_NORM_FOLDER / _EVALUATED
    if evaluates_own:
        make_folder(path.parent)
        replace_durably(path, [])
    else:
        path.unlink(missing_ok=True)


def is_judged_with_own(run: Path) -> bool:
    """Return whether the member's figures in a run are those with its own statistics."""
    return all((run / BATCH_NORM_FOLDER / name).exists() for name in (_EVALUATED, _LATEST))


def export_option(run: Path) -> str:
    """Return what an advised `p2pfl export` needs to write the model that the member has judged; may be empty."""
    return " --own-statistics" if is_judged_with_own(run) else ""


def carry_statistics(earlier_run: Path, run: Path) -> None:
    """Give a training the statistics of the one that it continues, which also belong to its first and best model."""
    earlier, folder = earlier_run / BATCH_NORM_FOLDER, run / BATCH_NORM_FOLDER
    if (earlier / _LATEST).exists() and not (folder / _LATEST).exists():
        make_folder(folder)
        for path in sorted(earlier.glob("*.safetensors")):  # The latest come last, and so mark the end.
            link(path, folder / path.name)


def warning_about_plain_model(run: Path) -> str:
    """Return a warning for a file with the averaged statistics, if the member's figures are not those of that file."""
    if not is_judged_with_own(run):
        return ""
    return (
        "this member's figures are for its own statistics of batch norm, but this file has the averaged ones; "
        "to deploy it here, export it with --own-statistics"
    )


def verify_start(start: Path) -> None:
    """Raise `InvalidConfig` if a checkpoint, which all members would get, has one member's own statistics."""
    if (member := metadata_in(start).get(OWN_STATISTICS_OF)) is not None:
        raise InvalidConfig(
            printable(
                f"{start} has the statistics of batch norm of {member} alone, which describe that member's data, and "
                f"all members would get them; {_AVERAGED_START}"
            )
        )


def verify_saved_start(initial: Path, runs: Iterable[Path]) -> None:
    """Raise `InvalidConfig` if an initial model has the own statistics of any model of one of these runs.

    A file that a script has saved has no metadata that would tell.
    """
    folders = [folder for run in runs if (folder := run / BATCH_NORM_FOLDER).exists()]
    tensors = read_raw_tensors(initial) if folders else {}
    for folder in folders:
        hashes: set[str] = set()
        layouts: set[frozenset[str]] = set()
        with suppress(OSError):
            hashes.update((folder / _REMOVED).read_text(errors="replace").split())
        for path in folder.glob("[0-9]*.safetensors"):
            with suppress(StoreFailed):
                pair = _read_pair(path)
                hashes.add(_hash_if_own(pair))
                layouts.add(frozenset(pair.own.statistics))
        if any(names and names <= tensors.keys() and _hash(tensors, names) in hashes for names in layouts):
            raise InvalidConfig(
                "the initial model has this member's own statistics of batch norm, which describe its data, and "
                f"all members would get them; {_AVERAGED_START}"
            )


def _hash_if_own(pair: _Pair) -> str:
    """Return a hash of a pair's statistics; empty if they are the averaged ones, as those of frozen layers are."""
    own = pair.own.statistics
    names = [name for name in pair.names if name in own]  # The sample begins with them.
    if not (pair.own.rounds and names) or np.array_equal(flat := _flat(own, names), pair.sample[: len(flat)]):
        return ""
    return _hash(own, own)


def _hash(tensors: Mapping[str, RawTensor], names: Iterable[str]) -> str:
    return hashlib.sha256(_flat(tensors, sorted(names)).tobytes()).hexdigest()


def _has(tensors: Mapping[str, RawTensor], statistics: Statistics) -> bool:
    return all(
        name in tensors and np.array_equal(tensors[name].numbers(), each.numbers()) for name, each in statistics.items()
    )


def _flat(tensors: Mapping[str, RawTensor], names: Iterable[str]) -> NDArray[np.float32]:
    return np.concatenate([tensors[name].numbers().ravel() for name in names], dtype=np.float32)


def _read_pair(path: Path) -> _Pair:
    tensors, about = _read(path)
    try:
        sample = tensors.pop(_SAMPLE).numbers()
        return _Pair(Own(tensors, int(about["trained"])), json.loads(about["names"]), sample, float(about["rounding"]))
    except (KeyError, ValueError) as error:
        raise StoreFailed(_DAMAGED.format(path=path)) from error


def _read(path: Path) -> tuple[dict[str, RawTensor], dict[str, str]]:
    content = np.frombuffer(bytearray(read_bytes(path, "this member's own statistics")), np.uint8)
    try:
        tensors, about = from_safetensors(content)
        int(about["trained"])
        for tensor in tensors.values():
            tensor.numbers()  # fails if the file is cut short
    except (KeyError, ValueError) as error:
        raise StoreFailed(_DAMAGED.format(path=path)) from error
    return tensors, about
