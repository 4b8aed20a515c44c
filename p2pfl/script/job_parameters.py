"""`p2pfl.parameters`, and the check that a script has received all of its job's parameters."""

import json
import os
from pathlib import Path

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.terms.series import Parameters, value_text
from p2pfl.script.arguments import PARAMETERS
from p2pfl.script.links.job_choice import job_to_join, parameters_of
from p2pfl.script.links.opening import folder_and_job, open_link
from p2pfl.script.links.remote.command import via
from p2pfl.script.role import ALONE, TRIAL
from p2pfl.script.workers import as_in_script

_read: Parameters = {}
"""What `parameters` has last returned under each name."""


def parameters(folder: str | Path | None = None, *, job: str | None = None) -> dict[str, bool | int | float]:
    """Return the job's values of `--param` by name. Call it before `secure_sum` and `join`, at every rank.

    Args:
        folder: as for `join`.
        job: as for `join`.

    Raises:
        InvalidConfig: the folder has no such job.
    """
    if TRIAL in os.environ or ALONE in os.environ:
        values = from_launcher("all")
    else:
        values = as_in_script("parameters", lambda: _of_job(*folder_and_job(folder, job, "p2pfl.parameters")))
    _read.update(values)
    return dict(values)


def _of_job(folder: Path, job: str | None) -> Parameters:
    if via():
        with open_link(folder, job) as link:
            return link.terms().parameters
    return parameters_of(folder, job or job_to_join(folder))


def from_launcher(key: str) -> Parameters:
    return dict(json.loads(os.environ.get(PARAMETERS, "{}")).get(key, {}))


def verify_received(agreed: Parameters | None, caller: str) -> None:
    """Raise `InvalidConfig` unless the script has got these very values, and not those of another job."""
    received = _read | from_launcher("in_arguments")
    if missing := {name: value for name, value in (agreed or {}).items() if received.get(name) != value}:
        values = ", ".join(f"{name}={value_text(value)}" for name, value in missing.items())
        example = " ".join(f"--{name} {{param.{name}}}" for name in missing)
        raise InvalidConfig(
            f"{caller}: the script has not received the job's {values}; add arguments such as {example} after the -- "
            "of p2pfl run or in its --command, or read p2pfl.parameters() in the script"
        )
