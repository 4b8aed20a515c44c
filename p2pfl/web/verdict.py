"""Says the verdict on a job's terms in one plain sentence: what the others learn, and whether it can show one person.

The verdict itself is made in `p2pfl.core.verdict`, and by each kind of job. This file only chooses words for it.
"""

from dataclasses import dataclass
from typing import Any

from p2pfl.core.charter import Charter
from p2pfl.core.verdict import SAFE_DELTA, SAFE_EPSILON, Judgment, Verdict
from p2pfl.learning.loading.built_in import BUILT_IN
from p2pfl.node.jobs.kind import judgment_of, kind_named
from p2pfl.node.jobs.kind_inputs import Job
from p2pfl.node.jobs.kind_outputs import Summary

A_MODEL = "a shared model"
A_STATISTICAL_MODEL = "a statistical model of all members' data"
TOTALS = "totals over all members' data"
LEARNED_IN_VERTICAL_JOB = {
    "count": "{holder} will learn how many people you have in common",
    "match": "All members will learn which people you have in common",
    "value": "All members will learn which people you have in common, and {holder} also how much each column tells",
    "train": (
        "All members will learn which people you have in common, and {holder} can also learn scores or ranks of each"
    ),
    "transfer": (
        "All members will learn which people you have in common, and each partner of {holder} gets a model of them"
    ),
}
"""The label holder and its partners learn different things. So these say who learns, and are true for every reader."""
MODEL_STUDIES = ("regression", "cox", "mixed", "meta", "scorecard", "trees")

SENTENCES = {
    Verdict.BOUNDED: "The others will learn {what}; added noise limits what this job can reveal of any single person.",
    Verdict.TOTALS: "The others will learn {what}; this job does not normally reveal any single person.",
    Verdict.PEOPLE: "The others will learn {what}; this job can reveal facts about a single person.",
}
VERTICAL_SENTENCE = "{what}; this job can reveal facts about a single person."
NOISE_IS_A_LIMIT = "Noise sets a mathematical limit on what anybody can find out about one row. The limit is not zero."
NOISE_LIMITS_A_PERSON = "Noise sets a mathematical limit on what anybody can find out about one person. It is not zero."
WEAKER_IF_COOPERATING = "The limit is weaker if many other members join forces against you."
UNLESS_COOPERATING = "That holds only while the other members do not join forces against you."
UNLESS_CODE_LIES = "That holds only if the job's own code is honest. Have it read first."
EXCEPTIONS_OF_TOTALS = (
    "The exceptions: a member cheats, somebody compares several studies, or one person stands out from all others."
)


@dataclass(frozen=True)
class PlainVerdict:
    """What the page says of a job's terms.

    Attributes:
        sentence: one of `SENTENCES`, or `VERTICAL_SENTENCE`.
        what: fills its gap: what is learned.
        limits: when the sentence does not hold.
        judgment, summary: the program's own words, most of which are folded away.
        columns: the columns that the job reads; None if the terms do not list them.
        holder: the label holder of a vertical job, whose name fills the gap in `what`.
    """

    sentence: str
    what: str
    limits: tuple[str, ...]
    judgment: Judgment
    summary: Summary
    columns: tuple[str, ...] | None
    holder: str = ""


def plain_verdict(job: Job[Any]) -> PlainVerdict:
    """Return the words for a job's terms."""
    kind = kind_named(job.kind)
    judgment = judgment_of(job)
    # The scope of a task with its own code opens the initial model, and lists no columns anyway.
    columns = None if _has_own_code(job) else kind.scope(job).columns
    limits = _limits(job, judgment.verdict)
    summary = kind.summary(job)
    if job.kind == "vertical":
        terms = job.charter.vertical
        learned = LEARNED_IN_VERTICAL_JOB[terms.action]
        return PlainVerdict(VERTICAL_SENTENCE, learned, limits, judgment, summary, columns, terms.holder)
    return PlainVerdict(SENTENCES[judgment.verdict], _learned(job), limits, judgment, summary, columns)


def _learned(job: Job[Any]) -> str:
    if job.kind == "training":
        return A_MODEL
    return A_STATISTICAL_MODEL if job.kind in MODEL_STUDIES else TOTALS


def _limits(job: Job[Any], verdict: Verdict) -> tuple[str, ...]:
    if verdict is Verdict.PEOPLE:
        return ()
    if verdict is Verdict.TOTALS:
        return (EXCEPTIONS_OF_TOTALS,)
    if job.kind != "training":
        trusts_others = job.charter.study.colluders < len(job.charter.members) - 1
        return (NOISE_LIMITS_A_PERSON, WEAKER_IF_COOPERATING) if trusts_others else (NOISE_LIMITS_A_PERSON,)
    limits = [NOISE_IS_A_LIMIT]
    if not _has_noise_for_each_row(job.charter):
        limits.append(UNLESS_COOPERATING)
    if _has_own_code(job):
        limits.append(UNLESS_CODE_LIES)
    return tuple(limits)


def _has_noise_for_each_row(charter: Charter) -> bool:
    """Return whether this member's own noise gives the bound. Otherwise it rests on the others' noise, too."""
    budget = charter.example_budget
    return budget is not None and budget.epsilon <= SAFE_EPSILON and budget.delta <= SAFE_DELTA


def _has_own_code(job: Job[Any]) -> bool:
    return isinstance(job.charter, Charter) and job.charter.task.source not in BUILT_IN
