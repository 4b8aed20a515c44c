"""Judges the files that the copies of a script have written into their common working folder."""

import os
import re
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from p2pfl.script.mistakes.written_files import entries_in

_MAX_DEPTH = 16
SHOWN = 3
_MODEL_SUFFIXES = (".pt", ".pth", ".ckpt", ".tar", ".bin", ".pkl", ".safetensors", ".h5", ".keras", ".onnx", ".model")
"""Compiled code writes such files, so a copy may not report them."""
_CHECKPOINT_SUFFIXES = (*_MODEL_SUFFIXES, ".npy", ".npz", ".msgpack", ".joblib")
_TORN_FILE = re.compile("EOFError|UnpicklingError|BadZipFile|PytorchStreamReader|SafetensorError")
"""The errors of reading a checkpoint that another process is writing. They do not name it."""


class SharedFiles(NamedTuple):
    """What to tell the user about the files that the copies have written."""

    notes: list[str]
    warnings: list[str]


class Phases(NamedTuple):
    """When the parts of a trial began, in nanoseconds. From `alone` on, one copy ran, with the last global model."""

    baselines: int
    federation: int
    alone: int
    joins: Sequence[int]
    """When each copy began to train, in the order of their starts."""
    sites: Sequence[str] = ()
    """With `--sites`, each copy's site, in the same order."""
    last_site: str = ""
    """With `--sites`, that of the copy that ran alone."""


def shared_files(folder: Path, phases: Phases, written: Sequence[set[Path]]) -> SharedFiles:
    """Say who has last written the files below `folder` that the copies share, and warn of those from a baseline.

    Args:
        folder: the working folder.
        phases: the times by which the last writer is known.
        written: for each copy, the relative paths that it has reported.
    """
    writers = Counter(path for paths in written for path in paths)
    unshared = [{path for path in paths if writers[path] == 1 and _keeps_apart(folder / path)} for paths in written]
    own = _own_paths(folder, unshared)
    # What a copy writes before it trains is no output, such as the cache of a site's dataset.
    joined_at = {path: time_ns for paths, time_ns in zip(written, phases.joins, strict=True) for path in paths}
    modified = {
        str(path): time_ns
        for path, time_ns in _modified_since(folder, phases.baselines).items()
        if (path in writers or path.suffix in _MODEL_SUFFIXES)
        and own.isdisjoint([path, *path.parents])
        and time_ns > joined_at.get(path, 0)
    }
    saved = [name for name, time_ns in modified.items() if time_ns >= phases.alone]
    earlier = [name for name, time_ns in modified.items() if phases.federation <= time_ns < phases.alone]
    notes = _notes_on_sites(saved, earlier, phases, written) if phases.last_site else _notes(saved, earlier)
    lines = SharedFiles(notes, [])
    if stale := [name for name, time_ns in modified.items() if time_ns < phases.federation]:
        lines.warnings.append(
            f"a baseline, and not the federation, has last written {some_files(stale)} in the working folder, which "
            "all copies share; save after training, or write into federation.output or $P2PFL_OUTPUT"
        )
    return lines


def _notes(saved: list[str], earlier: list[str]) -> list[str]:
    """Return the notes on files that the last copy has `saved` after training, and on those written `earlier`."""
    notes = []
    if saved:
        subject = "It now has" if len(saved) == 1 else "They now have"
        notes.append(f"Several copies wrote {some_files(saved)}. {subject} the federated model.")
    if earlier:
        notes.append(
            f"Several copies wrote {some_files(earlier)}. What is there now may be older than the final model."
        )
    return notes


def _notes_on_sites(saved: list[str], earlier: list[str], phases: Phases, written: Sequence[set[Path]]) -> list[str]:
    """Like `_notes`, but a site's files can differ from the others', and what only one site writes is not shared."""
    pairs = {(str(path), site) for paths, site in zip(written, phases.sites, strict=True) for path in paths}
    sites_of = Counter(name for name, _ in pairs)
    notes = []
    if names := [name for name in saved if sites_of[name] > 1]:
        last = f"The federated copy of {phases.last_site} was the last, after training."
        notes.append(f"Several sites wrote {some_files(names)}. {last}")
    if names := [name for name in earlier if sites_of[name] > 1]:
        last = "Any of them may have been the last, perhaps during training."
        notes.append(f"Several sites wrote {some_files(names)}. {last}")
    return notes


def collision(folder: Path, since_ns: int, written: set[Path], output: str) -> str:
    """Return advice if a copy has failed over a file that the copies share; otherwise nothing.

    Args:
        folder: the working folder.
        since_ns: when the trial began.
        written: the relative paths that the other copies have written or removed.
        output: the copy's traceback, or its last lines.
    """
    error = "\n".join(line for line in output.splitlines() if not line.startswith(" "))  # without the quoted code
    paths = written | {path for path in _modified_since(folder, since_ns) if path.suffix in _MODEL_SUFFIXES}
    if _TORN_FILE.search(error):
        names = [str(path) for path in paths if path.suffix in _CHECKPOINT_SUFFIXES]
    else:
        names = [name for name in map(str, paths) if name != "." and name in error]
        names = [name for name in names if _is_named(name, error)]
    if not names:
        return ""
    return (
        f"all copies of a trial share the working folder, so another one may have changed {some_files(names)}; "
        "write into federation.output or $P2PFL_OUTPUT, which each copy has for itself"
    )


def _is_named(path: str, error: str) -> bool:
    """Return whether an error names this whole path. A folder `out` is not meant by "out of memory"."""
    before = r"(?<=['\"(/])" if path.isalpha() and "exist" not in error else r"(?<![\w.-])"
    return re.search(rf"{before}{re.escape(path)}(?![/.]?[\w-])", error) is not None


def _keeps_apart(path: Path) -> bool:
    """Return False for a temporary name, and for a checkpoint: the user takes the last or the best in its folder."""
    return os.access(path, os.F_OK) and path.suffix not in _CHECKPOINT_SUFFIXES


def _own_paths(folder: Path, unshared: Sequence[set[Path]]) -> set[Path]:
    """Return the paths by which the copies keep apart, such as `outputs/TIME`, given those that only one has written.

    A single writer is not enough: only the first copy makes a common folder that is missing.
    """
    copies_in = Counter(parent for paths in unshared for parent in {path.parent for path in paths})

    def is_own(path: Path) -> bool:
        # The first copy may have been stopped before it wrote. A site's folder has the logs of only two copies.
        copies = copies_in[path.parent]
        return copies >= len(unshared) - 1 or (copies >= 2 and (folder / path).is_file())

    return {path for paths in unshared for path in paths if is_own(path)}


def _modified_since(folder: Path, since_ns: int) -> dict[Path, int]:
    modified = {}
    folder = folder.resolve()
    for path in entries_in({folder: _MAX_DEPTH}):
        with suppress(OSError):
            time_ns = path.stat().st_mtime_ns
            if time_ns > since_ns and path.is_file():
                modified[path.relative_to(folder)] = time_ns
    return modified


def some_files(names: list[str]) -> str:
    """Return a few of these names, and the number of the others."""
    more = f" and {len(names) - SHOWN} more" if len(names) > SHOWN else ""
    # The highest numbers are shown, because users take those checkpoints.
    ordered = sorted(names, key=lambda name: re.sub(r"\d+", lambda digits: digits[0].zfill(20), name))
    return ", ".join(ordered[-SHOWN:]) + more
