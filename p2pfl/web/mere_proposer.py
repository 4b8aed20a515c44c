"""What a user of the web page may do who has the role proposer, but not approver. `buttons.py` applies these limits.

Such a *mere proposer* could otherwise get at the member's data in two ways:

* Proposing a job also approves it for this member. So they may propose only harmless jobs (`verify_job`).
* Before it is proposed, a job is checked against the member's table, and that check is not recorded. So they may not
  use settings that probe for single values (`verify_request`), nor read the check's errors (`hidden_errors`).
  They do read the errors that depend on no cell.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from p2pfl.core.errors import P2pflError
from p2pfl.core.settings import merged, without_none
from p2pfl.core.verdict import Verdict
from p2pfl.node.consortium.dialects import unconfirmed_dialects
from p2pfl.node.jobs.carried_script import script_terms
from p2pfl.node.jobs.kind import Checked, OwnJob, judgment_of, kind_named
from p2pfl.tables.notes import Note
from p2pfl.web import content
from p2pfl.web.families import page_of
from p2pfl.web.visit import NotAllowed

_ABOUT_THE_JOB = {"kind", "title", "note", "members", "min_members"}
_COLUMNS = {"columns", "complete", "by", "target", "formula", "time", "event", "score", "cluster", "not_monotone"}
_METHOD_OF_A_STUDY = {"family", "method", "robust", "merge_rare", "zph", "member_intercepts", "member_clusters"}
_METHOD_OF_A_SCORE = {"min_iv", "higher_is_safer", "predicts", "trees", "depth", "bins", "patience"}
_METHOD_OF_A_TRAINING = {"epsilon", "training"}
ALLOWED_KEYS = _ABOUT_THE_JOB | _COLUMNS | _METHOD_OF_A_STUDY | _METHOD_OF_A_SCORE | _METHOD_OF_A_TRAINING
"""The keys of a job that a mere proposer may fill in. The page makes a formula from names of columns only.

A key must stay out if it names a value, weighs rows, or sets a number of rows: whether the check accepts it tells about
the rows.
"""
BOTH_ROLES = "it must be proposed by somebody who is also an approver"
_NO_SETTINGS = {"kind", "title", "note", "members", "min_members", "dataset", "options", "like", "continues"}
_WITHOUT_CELLS = re.compile(
    r"(the job|draft): (training\.rounds: |with 0 rounds )|the proposal: (title|note): |epsilon is '"
    r"|min_members is \d|(with \d+ members, which min_members allows: )?\d+ members with averaging\.masks "
    r"|a job needs another member |[\w.-]+ (is not a member;|takes no jobs:) "
    r"|the data ?set [\w.-]+ has (a|no) privacy budget|earlier studies of this data set had other members"
    r"|a study with noise cannot (choose its columns by|take the values of '[^']*' from) the rows; "
)
"""The beginnings of the check's errors that follow from the settings, the members or the budget."""


def verify_request(arguments: dict[str, Any]) -> None:
    """Check arguments of `Consortium.propose` as far as that needs no table.

    Raises:
        NotAllowed: checking them against the table could show a row.
        InvalidConfig: a setting is wrong.
    """
    earlier = arguments.get("like", arguments.get("continues"))
    given = arguments["job"] if earlier is None else arguments
    kind = given["kind"] if earlier is None else earlier.kind
    page = page_of(kind)
    settings = {key: value for key, value in given.items() if key not in _NO_SETTINGS}
    if earlier is None:
        is_allowed = page.is_harmless(settings, ALLOWED_KEYS)
    else:
        job = content.terms_of(earlier)
        is_allowed = page.is_harmless_change(job, settings, ALLOWED_KEYS) if settings else page.is_harmless_again(job)
        settings = without_none(merged(page.settings(job), settings))
    if not is_allowed:
        # Nothing makes some kinds harmless. With the others, the page marks the field that does the harm.
        if page.is_harmless({}, ALLOWED_KEYS) and (harmful := sorted(_set_keys(settings) - ALLOWED_KEYS)):
            brief = f"this setting can aim at single rows; {BOTH_ROLES}"
            raise NotAllowed(f"{harmful[0]}: {brief}", settings=(harmful[0],), brief=brief)
        raise NotAllowed(f"This job matches people, or has a setting that can aim at single rows; {BOTH_ROLES}")
    page.verify_settings({"kind": kind, **settings}, given.get("min_members") or len(given.get("members", ())) + 1)


def _set_keys(settings: dict[str, Any]) -> set[str]:
    return {key for key, value in settings.items() if value != ""}


@contextmanager
def hidden_errors() -> Iterator[None]:
    """Turn the errors of drafting and checking a job into one `NotAllowed`, if they may quote a cell."""
    try:
        yield
    except NotAllowed:
        raise
    except P2pflError as error:
        if _WITHOUT_CELLS.match(str(error)):
            raise
        raise NotAllowed(f"This job was refused, and the reason may quote a cell; {BOTH_ROLES}") from error


def without_rows(job: OwnJob[Any], checked: Checked) -> Checked:
    """Return the check of a DP study without what it says of rows. With chosen levels, a warning would query them.

    Raises:
        NotAllowed: proposing would confirm a guessed format, and so widen what this member's DP studies depend on.
    """
    if unconfirmed_dialects(job):
        raise NotAllowed(f"Nobody has confirmed the format of this table yet; {BOTH_ROLES}")
    if kind_named(job.kind).scope(job).epsilon is None:
        return checked
    notes = tuple(line for line in checked.notes if not isinstance(line, Note))
    warnings = tuple(line for line in checked.warnings if not isinstance(line, Note))
    return replace(checked, notes=notes, warnings=warnings)


def verify_job(job: OwnJob[Any], checked: Checked) -> None:
    """Raise `NotAllowed` if a job that has been drafted and checked needs an approver."""
    judgment = judgment_of(job)
    has_consent = bool(getattr(job.options, "consent", ()))
    if judgment.verdict is Verdict.PEOPLE or judgment.weaker or checked.warnings or has_consent:
        why = "This job can leak individual records, has weaker protection, or came with a warning"
        raise NotAllowed(f"{why}; {BOTH_ROLES}")
    if script_terms(job.charter) is not None:  # A proposal is an approval, and an approver may have left that job.
        raise NotAllowed(f"This job carries a script; {BOTH_ROLES}")
    # Noise bounds what one training shows. Without a total budget, many trainings together could show anything.
    if judgment.verdict is Verdict.BOUNDED and job.dataset.limits.epsilon is None:
        raise NotAllowed(
            f"This is a training job, and the dataset has no privacy budget; {BOTH_ROLES}", settings=("dataset",)
        )
