"""Implements `DataValuation` for training jobs. The standing peer imports this, so it must not load torch."""

import json
from contextlib import suppress
from pathlib import Path

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ledger import TERMS_FILE
from p2pfl.node.disk.home import Home
from p2pfl.node.jobs.kind import OwnJob, Runtime
from p2pfl.studies.job.history import exposed_members


def verify_members(job: OwnJob[Charter]) -> None:
    """Raise `InvalidConfig` if subtracting the basis of earlier jobs from this job's would expose a member's sums."""
    colluders = max(1, job.charter.averaging.colluders)
    if names := exposed_members(job, colluders, lambda earlier: _has_contributions(earlier.folder)):
        raise InvalidConfig(
            f"an earlier training with contributions had other members, so the difference would expose the sums of "
            f"{' and '.join(names)}; propose it with the same members, or without contributions"
        )


def _has_contributions(job_folder: Path) -> bool:
    with suppress(OSError, ValueError, KeyError, TypeError, RecursionError):  # only the invited have a job's terms
        return "contributions" in json.loads((job_folder / "files" / TERMS_FILE).read_bytes())["terms"]
    return False


def estimate(job: OwnJob[Charter], home: Home, runtime: Runtime, min_rows: int) -> None:
    from p2pfl.studies.job import contribution_estimate  # noqa: PLC0415 - loads torch

    contribution_estimate.estimate(job, home, runtime, min_rows)
