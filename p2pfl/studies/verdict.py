"""Judges how much a study can reveal about one person, before it runs. Members see this *verdict* when they approve it.

A study computes statistics from sums over the rows of all members. The verdict follows from its *terms* alone, which
are its options, such as the formula. So it assumes the worst possible rows. There are three verdicts:

    BOUNDED   the study adds enough noise for differential privacy
    TOTALS    the others learn only totals over many rows
    PEOPLE    values of single persons can be worked out

Studies without noise follow the *rules on small cells*: they hide any figure that rests on fewer than `min_rows` rows.
But these rules count the rows of only one column or interaction at a time. Most of this file lists the cases in which
sums reveal a person although the rules hold. A verdict also lists each *weakness*: a setting that is below the safe
default, with its consequence.
"""

from collections import Counter
from collections.abc import Iterator

from p2pfl.core.verdict import GUESSED_FORMAT, SAFE_EPSILON, Judgment, Verdict, Weakness
from p2pfl.studies.disclosure import fewest_members
from p2pfl.studies.fitting.terms import FormulaStudy, WeightedStudy
from p2pfl.studies.kinds.balance import Balance
from p2pfl.studies.kinds.correlation import Correlation
from p2pfl.studies.kinds.cox import Cox
from p2pfl.studies.kinds.iv import InformationValue
from p2pfl.studies.kinds.meta import MetaAnalysis
from p2pfl.studies.kinds.mixed import Mixed
from p2pfl.studies.kinds.regression import Regression
from p2pfl.studies.kinds.scorecard import Scorecard
from p2pfl.studies.kinds.survival import Survival
from p2pfl.studies.study import Study

SAFE_MIN_ROWS = 5
"""A lower `min_rows` is listed as a weakness. It is the usual threshold of statistical offices."""


def judge_study(study: Study, members: int) -> Judgment:
    """Return the verdict on a study. `members` is the smallest number of members with which it may run."""
    if study.epsilon is not None:
        return _judged_with_noise(study.epsilon, study.colluders)
    weaker = tuple(_weaknesses(study, members))
    # Each of the three returns a reason, or "": the study shows small cells on purpose, is so risky that a human must
    # approve it, or has sums that give a person away.
    exposure = study.detail() or study.needs_person() or _shown_by_sums(study)
    if exposure:
        return Judgment(Verdict.PEOPLE, f"{exposure[0].upper()}{exposure[1:]}.", weaker)
    if study.min_rows == 1:
        return Judgment(Verdict.PEOPLE, "No small cell is hidden, so a total can be one person's value.", weaker)
    if exposure := _shown_of_rare_combinations(study):
        return Judgment(Verdict.PEOPLE, exposure, weaker, only_rare_combinations=True)
    return Judgment(Verdict.TOTALS, " ".join(_limits_of_totals(study)), weaker)


def _judged_with_noise(epsilon: float, colluders: int) -> Judgment:
    """Return the verdict on a noisy study. No other term matters, because the noise covers every sum."""
    if epsilon > SAFE_EPSILON:
        consequence = f"above epsilon {SAFE_EPSILON:g}, noise may not keep others from rebuilding your rows"
        weakness = Weakness("study.epsilon", consequence)
        return Judgment(Verdict.PEOPLE, "The noise is too weak to hide one person.", (weakness,))
    if colluders == 1:
        reason = "Noise in each sum limits what the others learn of one person, also if one of them cheats."
    else:
        reason = f"Noise in each sum limits what the others learn of one person, also if {colluders} of them cheat."
    return Judgment(Verdict.BOUNDED, f"{reason} {GUESSED_FORMAT}")


def _limits_of_totals(study: Study) -> Iterator[str]:
    """Yield the sentences of the verdict "totals only"."""
    yield f"The others learn totals, without cells of fewer than {study.min_rows} rows."
    yield "A small count can still follow from totals, and a person with several rows counts as several."
    if isinstance(study, Correlation | FormulaStudy):
        yield "If two columns are 0 in most rows, their covariance can rest on one row."
    if isinstance(study, Balance):
        yield "If most rows have the same weight, a weighted mean less the plain one can rest on one row."
    if isinstance(study, InformationValue):
        yield "Rounded counts can show the class of a small bin's rows, and cuts whether a row lies between them."
    yield "A quantile or the end of a bin is some row's value."
    yield "Several studies together, or a member that cheats, can show single rows."


def _shown_by_sums(study: Study) -> str:
    """Return what can be worked out about one row although all rules on small cells hold; empty if nothing is known."""
    propensity_columns = set(study.made_columns())
    if propensity_columns & _columns_with_quantiles(study):
        return "a quantile of a propensity score is one person's, and can give away all that person's inputs"
    if _expects_several_rows_per_person(study):
        return "the rules on small cells count rows, so one person with several rows can be all that a sum is about"
    return ""


def _shown_of_rare_combinations(study: Study) -> str:
    """Return in sentences what a model shows of people with rare values, and of nobody else; empty if nothing."""
    sentences = []
    if _multiplies_three_columns(study):
        sentences.append(
            "Only a person with a rare combination of values can show, such as the one smoker who is pregnant. "
            "Others can then work out that person's further values in the model, such as the age, but no name."
        )
        if _sums_residuals(study):
            sentences.append("With this model, that can include the person's outcome.")
    if isinstance(study, FormulaStudy) and _has_curve(study):
        sentences.append("A spline, or three functions of one column, can show all its values in a small category.")
    if isinstance(study, Regression) and study.family in ("poisson", "negative-binomial"):
        sentences.append("The sums can show how often each count occurs, also one that a single person has.")
    return " ".join(sentences)


def _sums_residuals(study: Study) -> bool:
    """Return whether a sum over products of inputs weighs each row by its residual, from which its outcome follows."""
    if isinstance(study, Cox):
        return bool(study.robust or study.weights)  # Weights that are no integers make the errors robust.
    if isinstance(study, Regression):  # The observed information of these families depends on the outcome.
        is_robust = study.robust or study.has_propensity_weights()
        return is_robust or study.family in ("gamma", "negative-binomial", "ordinal")
    return False


def _has_curve(study: FormulaStudy) -> bool:
    """Return whether the formula has a spline, or three functions of one column, whose sums show many moments."""
    formula = study.parsed()
    return bool(formula.curves()) or any(factor.spline for factor in formula.inputs())


def _expects_several_rows_per_person(study: Study) -> bool:
    """Return whether the terms have clusters, or rows with a start and a stop."""
    if isinstance(study, Survival):
        return bool(study.start)
    if isinstance(study, Cox) and study.start_column():
        return True
    return isinstance(study, WeightedStudy) and bool(study.cluster)


def _multiplies_three_columns(study: Study) -> bool:
    """Return whether a sum is over products of three columns: two can pick out one row, and the third then shows.

    A plain linear model sums only products of two. Weights, interactions, splines and the residuals of robust errors
    bring in a third. So does each step of any other fit, which weighs a row by all its inputs.
    """
    if isinstance(study, Scorecard):
        return len(study.columns) != 1  # If no columns are listed, it uses all of the table.
    if not isinstance(study, FormulaStudy):
        return False
    formula = study.parsed()
    inputs = formula.inputs()  # with the offset
    has_weights = isinstance(study, WeightedStudy) and bool(study.weights)
    if has_weights or any(factor.spline for factor in inputs):
        # One input is then enough. A weight is multiplied by it and by the outcome. A spline counts as two columns:
        # between which knots the input lies, and its value.
        return True
    is_plain_linear = isinstance(study, Regression) and study.family == "linear" and not study.robust
    if is_plain_linear or isinstance(study, Mixed):
        return any(len(term) > 1 for term in formula.terms)
    return len(inputs) > 1 or formula.has_dot()  # A "." stands for all other columns.


def _columns_with_quantiles(study: Study) -> set[str]:
    """Return the columns of which a study may compute quantiles over all members.

    A column that is only a weight, or only a plain input of a model, has none. But one column can have several roles.
    So all uses of each column are counted, and those two kinds of use are taken off.
    """
    if isinstance(study, MetaAnalysis):  # Its members compute quantiles only of their own rows.
        return set()
    needs = study.needs()
    uses = Counter([*needs.columns, *needs.complete])
    if weights := getattr(study, "weights", None):
        uses[weights] -= 1
    if isinstance(study, FormulaStudy):
        uses.subtract(factor.column for factor in study.parsed().inputs() if not factor.spline)
    return {name for name, times in uses.items() if times > 0}


def _weaknesses(study: Study, members: int) -> Iterator[Weakness]:
    """Yield each setting that reveals more than the safe default, with its consequence."""
    has_too_few_members = members < fewest_members(study.colluders)
    if study.min_rows < SAFE_MIN_ROWS:
        yield Weakness("study.min_rows", f"a cell with only {study.min_rows} of the others' rows is shown")
    if has_too_few_members and study.on_shares:  # It computes on secret shares, and opens only a few sums.
        own_sums = "your numbers of rows and of each class, or your target's mean and deviation"
        yield Weakness("min_members", f"with {members} members, the others can work out {own_sums}")
    elif has_too_few_members:
        yield Weakness("study.open_sums", f"with {members} members, the others can work out your own sums")
    elif study.open_sums:  # This option allows sums in which only few members have rows.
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
    """Return which of a member's own figures follow if each member has its own intercept; empty if none do."""
    if not study.member_intercepts:
        return ""
    # The null deviance depends only on each member's numbers of rows and events. It is published with so many digits
    # that a search can find these whole numbers.
    if study.family in ("logistic", "poisson"):
        return "the others may work out your numbers of rows and events, even small ones, and among three your means"
    # This fit opens sums of deviations from each member's own means, beside the ordinary sums. If only two members do
    # not collude, that gives two equations for their two unknown means.
    if members == fewest_members(study.colluders):
        return f"with {members} members, one that knows your number of rows can work out your means"
    if study.where or study.by:
        return "if few members have rows in the filter or in a group, one of them can work out your means"
    return ""
