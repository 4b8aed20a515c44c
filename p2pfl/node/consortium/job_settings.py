"""Collects the settings of a job to propose from its TOML file and from the arguments of `Consortium.propose`.

Some keys, such as `title` and `members`, are common to all jobs, and are checked here. The others depend on the *kind*
of job, such as a training, and that kind's code checks them later.
"""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from p2pfl.core.settings import Settings, merged, parse_toml, validate
from p2pfl.core.terms import Names
from p2pfl.node.disk.store import read_text


class CommonSettings(Settings):
    """The keys of a job's file that all kinds have."""

    kind: str = "training"
    title: str | None = None
    note: str | None = None
    members: Names | None = None
    min_members: int | None = None
    dataset: str | None = None


class JobSettings(NamedTuple):
    """A job's settings.

    Attributes:
        common: those that all kinds have.
        of_kind: the others, unchecked.
        folder: where to look for the files that they name.
    """

    common: CommonSettings
    of_kind: dict[str, Any]
    folder: Path


def job_settings(job: Any, settings: Mapping[str, Any], arguments: Mapping[str, Any]) -> JobSettings:
    """Return the settings of `job`, overridden by `settings`, and these by `arguments`.

    `job` is the path of a TOML file, or its content as a mapping, or a study, or None.

    Raises:
        InvalidConfig: the file cannot be read, or a common setting is wrong.
    """
    values, folder, where = _values_of(job)
    values = merged(values, settings)
    values = merged(values, arguments)
    common, of_kind = _split_off_common(values)
    return JobSettings(validate(CommonSettings, common, where), of_kind, folder)


def _values_of(job: Any) -> tuple[dict[str, Any], Path, str]:
    """Return a job's settings, the folder of the files that they name, and what errors call them."""
    if isinstance(job, str | os.PathLike):
        path = Path(job)
        return parse_toml(read_text(path, "the job's file"), str(path)), path.parent, str(path)
    values = job.as_job() if hasattr(job, "as_job") else job or {}
    return dict(values), Path(), "the job"


def _split_off_common(values: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return a job's settings in two parts: the keys of `CommonSettings`, and those that depend on the kind of job."""
    rest = dict(values)
    if "invited" in rest:  # A charter has this name for the key `members`.
        rest.setdefault("members", rest.pop("invited"))
    common = {key: rest.pop(key) for key in CommonSettings.model_fields if key in rest}
    return common, rest
