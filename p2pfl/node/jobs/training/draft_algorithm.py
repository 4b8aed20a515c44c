"""Keeps or replaces the file of a user's algorithm when a job takes over an earlier job's terms. Loads torch."""

from typing import Any

from p2pfl.core.charter import Charter
from p2pfl.core.settings import validate
from p2pfl.learning.trainers.own_algorithm import agreed_algorithm, pinned
from p2pfl.node.disk.charter_file import files_of
from p2pfl.node.disk.store import write_atomic
from p2pfl.node.jobs.kind import Job, Request
from p2pfl.node.jobs.training.job_file import JobFile


def with_algorithm(values: dict[str, Any], request: Request, given: JobFile, earlier: Job[Charter]) -> Charter:
    """Return the draft of these terms, and write its algorithm's file into the proposal.

    Raises:
        InvalidConfig: a setting is wrong, or does not suit the algorithm.
    """
    training = dict(values["training"])
    chosen = given.training or {}
    if "algorithm" in chosen:
        training.pop("algorithm_file", None)
        if _class_of(training.get("algorithm")) != _class_of(earlier.charter.training.algorithm):
            training["options"] = chosen.get("options")
        training, file = pinned(training)
    else:  # `--like` and `--continue` take only a job that this member has approved.
        training, file = pinned(training, earlier.files)
    draft = validate(Charter, values | {"training": training}, "the job")
    if file is not None:
        agreed_algorithm(draft.training, draft.averaging, file.path.parent)
        write_atomic(request.files / file.path.name, file.code)
    return draft


def kept_files(before: Charter, draft: Charter) -> dict[str, str]:
    """Return the earlier job's files with their hashes, except that of an algorithm which the draft has replaced."""
    replaced = before.training.files.items() - files_of(draft).items()
    return {name: sha256 for name, sha256 in files_of(before).items() if (name, sha256) not in replaced}


def _class_of(algorithm: object) -> str:
    """Return the class of FILE.py:CLASS; empty for a built-in algorithm."""
    return str(algorithm).partition(".py:")[2]
