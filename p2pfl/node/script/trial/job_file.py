"""Reads a trial's settings for `p2pfl propose --like TRIAL`."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import merged, parse_toml
from p2pfl.node.disk.store import read_text
from p2pfl.node.script.trial.role import JOB_FILE, START_FILE


def names_trial(like: str) -> bool:
    """Return whether the value of `--like` is a path, and not the beginning of a job's id."""
    is_hexadecimal = set(like.lower()) <= set("0123456789abcdef")
    if is_hexadecimal:
        return bool(like) and Path(like, JOB_FILE).is_file()
    return "/" in like or Path(like).exists()


def settings_like(trial: Path, changes: Mapping[str, Any]) -> dict[str, Any]:
    """Return a trial's settings with these changes. They name its initial weights, never its trained ones.

    Raises:
        InvalidConfig: the folder is no trial's, or the trial was weighted and the changes give no new bound.
    """
    path = trial / JOB_FILE
    if not path.is_file():
        raise InvalidConfig(f"--like {trial}: there is no {path}; name the folder of p2pfl run SCRIPT, or a job's id")
    values = parse_toml(read_text(path, "the trial's settings"), str(path))
    if values.get("weighted") and "weighted" not in changes:
        raise InvalidConfig(
            f"--like {trial}: the trial weighted by examples; add --weighted MAX, an upper bound on any real "
            "member's number of examples, or --weighted 0 for equal weights"
        )
    values["start"] = str(trial.absolute() / str(values.get("start", START_FILE)))
    return merged(values, changes)
