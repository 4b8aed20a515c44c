"""The verdict on the terms of a study."""

from collections import Counter
from collections.abc import Iterator

from p2pfl.core.verdict import Judgment, Verdict, Weakness
from p2pfl.studies.fitting.terms import FormulaStudy
from p2pfl.studies.kinds.meta import MetaAnalysis
from p2pfl.studies.kinds.mixed import Mixed
from p2pfl.studies.kinds.regression import Regression
from p2pfl.studies.study import Study

SAFE_MIN_ROWS = 5
"""The smallest cell that needs no WEAKER line. It is the usual threshold of statistical offices."""


def judge_study(study: Study, members: int) -> Judgment:
    """Return what a study can show of one person, if so few members take part."""
    weaker = tuple(_weaknesses(study, members))
    if exposure := study.detail() or study.needs_person() or _shown_by_sums(study):
        return Judgment(Verdict.PEOPLE, f"{exposure[0].upper()}{exposure[1:]}.", weaker)
    if study.min_rows == 1:
        return Judgment(Verdict.PEOPLE, "No small cell is hidden, so a total can be one person's value.", weaker)
    reason = (
        f"The others learn totals, without cells of fewer than {study.min_rows} rows. "
        "A quantile or the end of a bin is some row's value. "
        "Several studies together, or a member that cheats, can show single rows."
    )
    return Judgment(Verdict.TOTALS, reason, weaker)


def _shown_by_sums(study: Study) -> str:
    """Return what can be worked out about one row although all rules on small cells hold; empty if nothing is known."""
    if isinstance(study, Regression) and study.family == "negative-binomial":
        return "the sums can show how often each count occurs, also one that a single person has"
    if set(study.made_columns()) & _searched_columns(study):
        return "a quantile of a propensity score is one person's, and can give away all that person's inputs"
    return ""


def _searched_columns(study: Study) -> set[str]:
    """Return the columns of which a study may search quantiles: all but weights, filters and a model's plain terms."""
    if isinstance(study, MetaAnalysis):  # Its members search only their own rows.
        return set()
    needs = study.needs()
    uses = Counter([*needs.columns, *needs.complete])
    if weights := getattr(study, "weights", None):
        uses[weights] -= 1
    if isinstance(study, FormulaStudy):
        uses.subtract(factor.column for factor in study.parsed().inputs() if not factor.spline)
    return {name for name, times in uses.items() if times > 0}


def _weaknesses(study: Study, members: int) -> Iterator[Weakness]:
    if study.min_rows < SAFE_MIN_ROWS:
        yield Weakness("study.min_rows", f"a cell with only {study.min_rows} of the others' rows is shown")
    if members < study.colluders + 2:
        yield Weakness("study.open_sums", f"with {members} members, the others can work out your own sums")
    elif study.open_sums:  # It lifts the rules on how many members have rows in a sum.
        yield Weakness("study.open_sums", "if few members have rows in a sum, the others can work out your own")
    if isinstance(study, MetaAnalysis):
        if study.show_members:
            yield Weakness("study.show_members", "all members see your own estimates, with your name")
        elif members < study.safe_members():
            yield Weakness("min_members", f"with {members} members, the others can work out your own estimates")
    if isinstance(study, Mixed) and study.member_clusters:
        yield Weakness("study.member_clusters", "the others can work out your number of rows and your own means")
    if isinstance(study, Regression) and (consequence := _shown_by_own_intercepts(study, members)):
        yield Weakness("study.member_intercepts", consequence)


def _shown_by_own_intercepts(study: Regression, members: int) -> str:
    """Return which of a member's own figures follow from a fit with own intercepts; empty if none do."""
    if not study.member_intercepts:
        return ""
    # The null deviance depends on two whole numbers of each member, and its digits suffice to search for them.
    if study.family in ("logistic", "poisson"):
        return "the others may work out your numbers of rows and events, even small ones, and among three your means"
    # Sums within members, beside the pooled ones, are a second equation for the two members that are not colluders.
    if members == study.colluders + 2:
        return f"with {members} members, one that knows your number of rows can work out your means"
    if study.where or study.by:
        return "if few members have rows in the filter or in a group, one of them can work out your means"
    return ""
