"""Makes the folder of a demo, a trial or a local run, without touching that of an earlier one."""

from itertools import count
from pathlib import Path

from p2pfl.core.errors import InvalidConfig


def empty_folder(wanted: Path | None, default: Path) -> Path:
    """Return the folder of `--run`, or a new one named like `default`. Raises `InvalidConfig` if it has files."""
    if wanted is None:
        default.parent.mkdir(exist_ok=True)
        return first_free(default)
    wanted.mkdir(parents=True, exist_ok=True)
    if any(wanted.iterdir()):
        raise InvalidConfig(f"--run {wanted}: is not empty; choose another folder")
    return wanted


def first_free(path: Path) -> Path:
    """Make and return the first folder of `path`, `path`-2, `path`-3 ... that is not there."""
    names = (path if number == 1 else path.with_name(f"{path.name}-{number}") for number in count(1))
    return next(name for name in names if make_if_missing(name))


def make_if_missing(path: Path) -> bool:
    """Make a folder; return whether it was not there."""
    try:
        path.mkdir()
    except FileExistsError:
        return False
    return True
