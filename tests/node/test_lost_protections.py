"""Each setting of a training is set to each of its extremes. Whatever protection the draft then lacks must be named.

What a draft has is read from what its peers would run, and not from the verdict. `test_verdict.py` has the settings of
studies and vertical jobs, whose defaults do not depend on each other.
"""

from contextlib import suppress
from pathlib import Path
from typing import Literal, get_args, get_origin

import pytest

from p2pfl.core.charter import Charter
from p2pfl.core.config import Policy
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import merged
from p2pfl.core.terms import AveragingTerms, Deadlines, TrainingTerms
from p2pfl.gossip.group.grouping import group_count
from p2pfl.gossip.group.plan import GraphEnd
from p2pfl.learning.loading.built_in import BUILT_IN
from p2pfl.node.charter.defaults import new_draft, with_defaults
from p2pfl.node.consortium.policies import against_job
from p2pfl.node.jobs.kind import Job, judgment_of
from p2pfl.node.jobs.training.job import dropped_bound_warnings
from tests.node.verdict_terms import EXAMPLES, PLAIN

TABLE = {key: PLAIN[key] for key in ("name", "invited", "task", "model")}
KINDS = {
    "table": TABLE,
    "table with DP-SGD": TABLE | {"privacy": {"examples": EXAMPLES}},
    "built-in task": TABLE | {"task": {"source": "digits", "sha256": [*BUILT_IN["digits"]][-1]}},
    "own task": TABLE | {"task": {"source": "own.py:Task", "sha256": "1" * 64}},
    "script": TABLE | {"task": {"source": "script", "sha256": "1" * 64}},
    "graph": TABLE | {"averaging": {"topology": "ring"}},
    "several groups": TABLE | {"invited": [f"m{number}" for number in range(16)]},
}
WEAK_MEMBER_DP = {"privacy": {"noise": 1.0, "epsilon": 128.0}, "training": {"clip_norm": 1.0}}
LAXEST = Policy(
    kinds=["training"], proposers=["a"], members=["a"], tasks=["1" * 64], without_noise=True, rare_combinations=True,
    max_rounds=10**6, max_steps=10**9,
)  # fmt: skip
SMALL_MODEL_NORM = 1000
"""No update of 100 parameters within `averaging.clip` is that long."""


def choices_in(annotation):
    if get_origin(annotation) is Literal:
        return get_args(annotation)
    return [choice for argument in get_args(annotation) for choice in choices_in(argument)]


def changes():
    yield WEAK_MEMBER_DP
    for section, terms in (("averaging", AveragingTerms), ("deadlines", Deadlines), ("training", TrainingTerms)):
        for key, field in terms.model_fields.items():
            for value in (None, False, 0, 10**6, *choices_in(field.annotation)):
                yield {section: {key: value}}


def drafted(terms):
    return with_defaults(new_draft(terms, "the job"), terms)


def protections(charter: Charter) -> dict[str, bool]:
    """Return whether a job has each protection, by the setting that its WEAKER line names."""
    averaging, clip_norm = charter.averaging, charter.training.clip_norm
    kept = {
        "averaging.masks": averaging.masks == "on",
        "averaging.colluders": averaging.colluders > 0,
        "averaging.audit": averaging.audit == "full",
        "averaging.topology": not averaging.is_graph,
        "training.clip_norm": clip_norm < SMALL_MODEL_NORM if clip_norm else averaging.bounds != "agreed",
    }
    if averaging.is_graph and averaging.masks == "on":
        has_last_sum = GraphEnd.of(charter) is not GraphEnd.OPEN
        kept["averaging.last_sum"] = has_last_sum or not averaging.settle_rounds
        kept["averaging.join"] = not has_last_sum or GraphEnd.of(charter) is GraphEnd.ONE_GROUP
    if not averaging.is_graph:
        kept["deadlines.reconnect"] = bool(charter.deadlines.reconnect)
        kept["averaging.regroup"] = averaging.regroup == "never" or group_count(charter.size, averaging) == 1
    if averaging.masks == "on":
        kept["averaging.trained_only"] = charter.counts_trained_only
    return kept


@pytest.mark.parametrize("kind", KINDS)
def test_each_lost_protection_has_its_line_and_waits_for_a_person(kind):
    usual = protections(drafted(KINDS[kind]))
    seen = set()
    for change in changes():
        charter = None
        with suppress(InvalidConfig):
            charter = drafted(merged(KINDS[kind], change))
        if charter is None or not charter.rounds:
            continue
        lost = {key for key, is_kept in protections(charter).items() if not is_kept and usual.get(key, True)}
        job = Job("0" * 64, "training", charter, "a", 3, None, Path("JOB"))
        assert lost <= {each.setting for each in judgment_of(job).weaker}, change
        if lost - {"training.clip_norm"}:
            assert against_job(LAXEST, job), change
        elif lost and charter.task.source in BUILT_IN:  # `test_plain_average.py` has that check for own tasks.
            assert against_job(LAXEST, job) or dropped_bound_warnings(job), change
        seen |= lost
    assert seen >= {key for key, is_kept in usual.items() if is_kept} - {"averaging.regroup"}
    assert kind != "several groups" or "averaging.regroup" in seen


@pytest.mark.parametrize("kind", ["table", "table with DP-SGD", "built-in task", "own task", "several groups"])
def test_the_default_itself_needs_no_person(kind):
    assert not against_job(LAXEST, Job("0" * 64, "training", drafted(KINDS[kind]), "a", 3, None, Path("JOB")))
