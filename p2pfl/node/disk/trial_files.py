"""The files that a trial of `p2pfl run` leaves in its folder for `p2pfl propose --like`."""

from contextlib import suppress
from pathlib import Path
from typing import Any

import tomlkit

from p2pfl.core.settings import Settings, parse_toml, validate
from p2pfl.core.terms.hints import HintTerms
from p2pfl.node.disk.store import KEY_MODE, read_text, write_atomic

JOB_FILE = "job.toml"
START_FILE = "start.safetensors"
RESULT_FILE = "comparison.json"
COMMAND_FILE = "trial-command.json"
"""Also in the proposer's folder of a survey. It is only shown, and never leaves the member."""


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


class TrialCommand(Settings):
    """How a trial was started, without `--run` and `--inputs`: the working `folder`, and the command's `words`."""

    folder: str
    words: tuple[str, ...]

    def with_options(self, *options: str) -> list[str]:
        """Return the words, with these options before the script's own arguments."""
        end = self.words.index("--") if "--" in self.words else len(self.words)
        return [*self.words[:end], *options, *self.words[end:]]


def write_command(folder: Path, command: TrialCommand) -> None:
    with suppress(ValueError):  # A file's name may be no Unicode. The next command then has a placeholder.
        write_atomic(folder / COMMAND_FILE, command.model_dump_json().encode(), KEY_MODE)


def read_command(folder: Path) -> TrialCommand | None:
    """Return None if the folder has no valid one."""
    with suppress(OSError, ValueError):
        return TrialCommand.model_validate_json((folder / COMMAND_FILE).read_bytes())
    return None
