"""The files that a trial of `p2pfl run` leaves in its folder for `p2pfl propose --like`."""

from pathlib import Path
from typing import Any

import tomlkit

from p2pfl.core.settings import parse_toml, validate
from p2pfl.core.terms.hints import HintTerms
from p2pfl.node.disk.store import read_text, write_atomic

JOB_FILE = "job.toml"
START_FILE = "start.safetensors"
RESULT_FILE = "comparison.json"


def read_hints(trial: Path) -> HintTerms:
    """Return the hints in a trial's job; empty ones before that is written."""
    path = trial / JOB_FILE
    return validate(HintTerms, _job_in(path).get("hints", {}), str(path)) if path.exists() else HintTerms()


def write_hints(trial: Path, hints: HintTerms) -> None:
    """Replace the hints in a trial's job."""
    job = _job_in(trial / JOB_FILE)
    job.pop("hints", None)
    if values := {key: each for key, each in hints.model_dump(mode="json", exclude_none=True).items() if each}:
        job["hints"] = values
    write_atomic(trial / JOB_FILE, tomlkit.dumps(job).encode())


def _job_in(path: Path) -> dict[str, Any]:
    return parse_toml(read_text(path, "the trial's settings"), str(path))
