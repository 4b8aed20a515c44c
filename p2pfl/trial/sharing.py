"""Turns what a trial's first copy has described of its shared values into the terms of the trial and of the job."""

from typing import Any

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.inputs import INPUTS_FILE
from p2pfl.core.settings import merged
from p2pfl.node.charter.word_size import with_exact_words
from p2pfl.node.jobs.training.job_file import SECTIONS
from p2pfl.script.privacy.rules import NO_SUM
from p2pfl.trial.copies import Record
from p2pfl.trial.settings import TrialSettings

_OF_MONITOR = ("monitor", "monitor_mode", "patience")


def trial_terms(settings: TrialSettings, first: Record) -> dict[str, Any]:
    """Return the tables of the trial's charter. Before the first evaluation, they lack what needs its metrics."""
    terms = {**settings.sections(), "averaging": with_exact_words(settings.averaging)}
    if first.statistics and "examples" in terms.get("privacy", {}):
        raise InvalidConfig(NO_SUM)
    shared = dict(terms.pop("shared", {}))
    metrics = first.shareable if settings.shares_metrics else {}
    if first.statistics or metrics:
        terms["shared"] = shared | {"statistics": first.statistics, "metrics": metrics}
    if settings.training.monitor is not None and not metrics:
        terms["training"] = {key: value for key, value in terms["training"].items() if key not in _OF_MONITOR}
    return terms


def job_terms(settings: TrialSettings, first: Record) -> dict[str, Any]:
    """Return keys of the job's file. They also list metrics that stayed local, so that a proposal can share them."""
    terms = {key: table for key, table in settings.terms.items() if key in SECTIONS}
    if settings.parameters:
        terms["parameters"] = settings.parameters
    if settings.epsilon != "none":
        terms["epsilon"] = settings.epsilon
    if first.inputs is not None:
        terms["inputs"] = INPUTS_FILE
    if first.statistics:
        terms = merged(terms, {"shared": {"statistics": first.statistics}})
    if first.shareable:
        terms = merged(terms, {"share_metrics": settings.shares_metrics, "shared": {"metrics": first.shareable}})
    return terms


def sharing_hints(charter: Charter, first: Record) -> list[str]:
    """Say how to get metrics over all sites, if the script has some and they have stayed local."""
    if charter.shared_metrics or not any(first.curve.values()):
        return []
    if (not charter.averaging.is_graph or charter.join_round is not None) and charter.privacy is None:
        how = "add --share-metrics"
    else:
        how = "follow it with propose --continue JOB --rounds 0 --like TRIAL"
    hints = ["In a job, each member will see only its own metrics.", f"For metrics over all sites, {how}."]
    if first.withheld:
        hints.append(f"Before that, change the script: {first.withheld.removeprefix('p2pfl.join: ')}.")
    return hints
