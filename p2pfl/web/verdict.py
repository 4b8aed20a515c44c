"""Chooses the sentences with which the web page tells an approver what a proposed job reveals to the other members.

`p2pfl.core.verdict` judges a job's settings, its *terms*, and gives one of three *verdicts*: noise limits what the job
shows of any person (`BOUNDED`), it shows only `TOTALS`, or it can show single `PEOPLE`. This file adds plain words.

A job is a training, a statistical study, or a *vertical* job. In that, the *label holder* has the column to predict,
and its *partners* have further columns about the same people. The sentences are templates, which the page translates
before it fills them in.
"""

from dataclasses import dataclass, field, replace
from typing import Any

from p2pfl.core.charter import Charter
from p2pfl.core.verdict import Judgment, Verdict
from p2pfl.node.disk.charter_file import code_files
from p2pfl.node.jobs.forwarders import forwarder_facts
from p2pfl.node.jobs.kind import Fact, Job, judgment_of, kind_named
from p2pfl.node.jobs.training.forwarded_traffic import forwarded_traffic
from p2pfl.node.jobs.training.verdict import has_local_bound
from p2pfl.web.language import texts_in

A_MODEL = "a global model"
A_STATISTICAL_MODEL = "a statistical model of all members' data"
TOTALS = "totals over all members' data"
ALL_VALUES = "the classes and categories of all members"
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

SENTENCES = {
    Verdict.BOUNDED: (
        "The others will learn {what}; differential privacy limits what this job can reveal of any single person."
    ),
    Verdict.TOTALS: "The others will learn {what}; this job does not normally reveal any single person.",
    Verdict.PEOPLE: "The others will learn {what}; this job can reveal facts about a single person.",
}
ROW_SENTENCE = "The others will learn {what}; differential privacy limits what this job can reveal of any single row."
MEMBER_SENTENCE = (
    "The others will learn {what}; differential privacy limits what this job can reveal of any one member's data."
)
RARE_SENTENCE = "The others will learn {what}; this job can reveal a person only by a rare combination of values."
VERTICAL_SENTENCE = "{what}; this job can reveal facts about a single person."
NOISE_IS_A_LIMIT = (
    "Differential privacy sets a mathematical limit on what anybody can find out about one row. The limit is not zero."
)
NOISE_LIMITS_A_PERSON = (
    "Differential privacy sets a mathematical limit on what anybody can find out about one person. It is not zero."
)
SEVERAL_ROWS = "A person with several rows is protected less."
NOISE_LIMITS_A_MEMBER = (
    "Differential privacy sets a mathematical limit on what anybody can find out about one member. It is not zero."
)
WEAKER_IF_COOPERATING = "The limit is weaker if many other members collude against you."
UNLESS_COOPERATING = "That holds only while the other members do not collude against you."
UNLESS_CODE_LIES = "That holds only if the job's own code is honest. Have it read first."
IF_SCRIPT_FITS = "That holds only if your script treats each row by itself, and trains only with the private steps."
EXCEPTIONS_OF_TOTALS = (
    "The exceptions: a member is malicious, somebody compares several studies, or one person stands out from all "
    "others."
)


@dataclass(frozen=True)
class PlainVerdict:
    """What the page says of a job's terms.

    Attributes:
        sentence: one of `SENTENCES`, or another sentence of this file.
        what: what is learned, for `{what}` in the sentence.
        limits: sentences on when it does not hold.
        judgment: the verdict with its technical reasons, which the page shows as details.
        facts: the technical description of the job.
        columns: the columns that the job reads; None if the terms do not list them.
        names: all texts in the terms, such as columns, their values and a filter. The page never translates them.
        holder: the label holder of a vertical job, for `{holder}` in `what`.
        is_script: whether a script of the member reads the data, so that the peer has no table to check.
    """

    sentence: str
    what: str
    limits: tuple[str, ...]
    judgment: Judgment
    facts: list[Fact]
    columns: tuple[str, ...] | None
    names: frozenset[str] = field(repr=False)
    holder: str = ""
    is_script: bool = False


def plain_verdict(job: Job[Any], what: str, limits_of_noise: tuple[str, ...] = ()) -> PlainVerdict:
    """Return a job's verdict in words. `what` is learned; `limits_of_noise` are shown if it is `BOUNDED`."""
    kind = kind_named(job.kind)
    judgment = judgment_of(job)
    # A proposer's own code can read any column. `scope` would list none, and would read the model's file in vain.
    columns = None if has_own_code(job) else kind.scope(job).columns
    limits = {Verdict.BOUNDED: limits_of_noise, Verdict.TOTALS: (EXCEPTIONS_OF_TOTALS,), Verdict.PEOPLE: ()}
    verdict = judgment.verdict
    facts = [*kind.facts(job), *forwarder_facts(job), *forwarded_traffic(job)]
    names = frozenset(texts_in(job.charter))
    if judgment.only_rare_combinations:
        return PlainVerdict(RARE_SENTENCE, what, (EXCEPTIONS_OF_TOTALS,), judgment, facts, columns, names)
    return PlainVerdict(SENTENCES[verdict], what, limits[verdict], judgment, facts, columns, names)


def limits_of_noisy_study(job: Job[Any]) -> tuple[str, ...]:
    # Each member adds a part of the noise. The parts suffice if at most `colluders` members subtract theirs again.
    other_members = len(job.charter.members) - 1
    if job.charter.study.colluders < other_members:
        return (NOISE_LIMITS_A_PERSON, WEAKER_IF_COOPERATING)
    return (NOISE_LIMITS_A_PERSON,)


def training_verdict(job: Job[Charter]) -> PlainVerdict:
    """Return a training's verdict in words. A bound names its unit: the member, the person or the row."""
    if not has_local_bound(job.charter):
        sentence, limits = MEMBER_SENTENCE, [NOISE_LIMITS_A_MEMBER, UNLESS_COOPERATING]
    elif job.person is not None:
        sentence, limits = SENTENCES[Verdict.BOUNDED], [NOISE_LIMITS_A_PERSON]
    else:
        sentence, limits = ROW_SENTENCE, [NOISE_IS_A_LIMIT, SEVERAL_ROWS]
    if has_own_code(job):
        limits.append(UNLESS_CODE_LIES)
    if job.charter.is_private_script:
        limits.append(IF_SCRIPT_FITS)
    plain = plain_verdict(job, TOTALS if job.charter.is_evaluation else A_MODEL, tuple(limits))
    plain = replace(plain, is_script=job.charter.is_script)
    return replace(plain, sentence=sentence) if plain.judgment.verdict is Verdict.BOUNDED else plain


def has_own_code(job: Job[Any]) -> bool:
    """Return whether the job is a training with the proposer's Python code, as its task, algorithm or script."""
    return isinstance(job.charter, Charter) and bool(code_files(job.charter) or job.charter.script)
