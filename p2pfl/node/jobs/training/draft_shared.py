"""Drafts what a script's job shares: its statistics and metrics, an earlier job's totals, or only an evaluation."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from p2pfl.core.algorithm_traits import traits_of
from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import merged
from p2pfl.core.terms.shared import TOTALS_FILE
from p2pfl.core.terms.training import without_monitor
from p2pfl.node.disk.run_files import RUN_FOLDER
from p2pfl.node.disk.store import sha256_of, write_atomic
from p2pfl.node.disk.totals_file import totals_content
from p2pfl.node.jobs.kind import Job
from p2pfl.node.jobs.training.job_file import JobFile

_KEPT_FOR_EVALUATION = {
    "training": ("rounds", "batch_size", "local_steps"),  # A script may read them.
    "averaging": ("colluders", "protection", "clip"),
}


def with_sharing(values: Mapping[str, Any], given: JobFile, *, is_script: bool) -> dict[str, Any]:
    """Return a draft's tables with only those metrics that the proposer wants to share.

    Args:
        values: the tables so far, which include the given ones. They need not be valid.
        given: the proposer's settings. Their list of metrics replaces that of an earlier job.
        is_script: whether members run scripts.

    Raises:
        InvalidConfig: the job needs metrics and lists none, or its settings contradict each other.
    """
    values = dict(values)
    if not is_script:
        if given.share_metrics:
            raise InvalidConfig("the job: --share-metrics applies only to scripts; remove it, or use `p2pfl study`")
        return values
    shared = dict(values.pop("shared", {}))
    if given.shared is not None and "metrics" in given.shared:
        shared["metrics"] = given.shared["metrics"]
    is_evaluation = values.get("training", {}).get("rounds") in (0, "0")
    needs_metrics = is_evaluation or bool((given.training or {}).get("monitor"))
    if given.share_metrics is False:
        if needs_metrics:
            raise InvalidConfig("the job: training.monitor and --rounds 0 need shared metrics; add --share-metrics")
        shared.pop("metrics", None)
        shared.pop("every", None)
        values["training"] = without_monitor(values.get("training", {}))
    elif (needs_metrics or given.share_metrics) and not shared.get("metrics"):
        raise InvalidConfig(
            "the job lists no metrics to share; add --like TRIAL, for a trial of a script with evaluate=, or list "
            "them under [shared.metrics] in a job's file"
        )
    if any(shared.values()):
        values["shared"] = shared
    return _as_evaluation(values, given) if is_evaluation else values


def _as_evaluation(values: dict[str, Any], given: JobFile) -> dict[str, Any]:
    """Return the tables without what only concerns training, such as its graph and its noise."""
    if given.privacy or given.epsilon not in (None, "none"):
        raise InvalidConfig("the job: the totals of an evaluation have no noise; remove epsilon and privacy")
    evaluation = {key: table for key, table in values.items() if key != "privacy"}
    for section, keys in _KEPT_FOR_EVALUATION.items():
        evaluation[section] = {key: value for key, value in values.get(section, {}).items() if key in keys}
    if traits_of(values["training"].get("algorithm")).shares_a_part:
        evaluation["training"] = values["training"]  # The charter refuses personal layers.
    return evaluation


def with_earlier_totals(values: dict[str, Any], earlier: Job[Charter], files: Path) -> dict[str, Any]:
    """Copy a continued job's totals into the proposal's `files`, and return the tables with their hash.

    The model was trained with these totals. And a second sum, less the first, would show each row that has changed.

    Raises:
        InvalidConfig: this member lacks the totals.
    """
    if not earlier.charter.shared_statistics:
        return values
    write_atomic(files / TOTALS_FILE, totals_content(earlier.charter, earlier.files, earlier.folder / RUN_FOLDER))
    return merged(values, {"shared": {"totals": sha256_of(files / TOTALS_FILE, "the totals")}})
