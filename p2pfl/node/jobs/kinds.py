"""The kinds of job that this release knows. A kind's file is imported when a job needs it."""

from importlib import import_module
from typing import Any

from p2pfl.core.errors import InvalidConfig
from p2pfl.node.jobs.kind import Kind

KINDS = {
    "training": "training_job",
    "vertical": "vertical.job",
    **dict.fromkeys(("describe", "crosstab", "compare", "correlation", "regression", "survival", "cox"), "study"),
    **dict.fromkeys(("iv", "scorecard", "evaluate", "trees"), "study"),
}
"""The names in proposals and policies, each with the file in this folder whose `KIND` implements it."""


def kind_named(name: str) -> Kind[Any]:
    """Return a kind of job.

    Raises:
        InvalidConfig: this release does not know it.
    """
    if name not in KINDS:
        raise InvalidConfig(f"kind: {name!r} is not known to this release; the kinds are {', '.join(KINDS)}")
    kind: Kind[Any] = import_module(f"p2pfl.node.jobs.{KINDS[name]}").KIND
    return kind
