"""The three families of the study "regression" that are no generalized linear models. `regression.py` calls this.

    negative-binomial    for counts that vary more than a Poisson model allows
    multinomial          for three or more classes: each but the first has its own coefficients
    ordinal              for ordered classes: one set of coefficients, and a threshold between each two neighbors

`studies/fitting/` does the fits. This file prepares them, and builds the `Answer`: tables for people, and a model file
for predictions. Every member runs it on its own rows, and each `yield from` waits for sums over all members.

A `Design` is the matrix of the formula's terms. Fits work on its *whitened* columns, which are centered and
uncorrelated. They raise `Separation` if some terms predict the outcome perfectly, so that no estimate is finite;
`study.advised` turns that into an error with advice. The *levels* of a column are the values that it may have. The
*classes* are those levels of the outcome that have rows.

A model file (`Fitted`) has a description of the columns (`about`) and a *predictor*. `design.additive` makes a linear
predictor from estimates. It is a sum of `Term`s, whose `Part`s each name a column and perhaps a function, like log(x).
"""

import itertools
import math
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.mpc.study import Array, NoAnswer, StudyMember, Sums
from p2pfl.studies.answer import MODEL_FILE, Answer, Table, table_of_figures
from p2pfl.studies.disclosure import HIDDEN_COUNT, counts_shown
from p2pfl.studies.fitting import rules
from p2pfl.studies.fitting.classes import ClassFit, fit_multinomial, fit_ordinal, name_in_class
from p2pfl.studies.fitting.coefficients import Coefficients
from p2pfl.studies.fitting.design import Design
from p2pfl.studies.fitting.factor_parts import part_of, values_of
from p2pfl.studies.fitting.formula_checks import MAX_WIDTH
from p2pfl.studies.fitting.negative_binomial import fit_negative_binomial
from p2pfl.studies.fitting.newton import Separation
from p2pfl.studies.fitting.terms import FormulaStudy
from p2pfl.studies.fitting.whitening import Outcome, whitened
from p2pfl.studies.models.additive import Part, Term
from p2pfl.studies.models.class_model import ClassModel
from p2pfl.studies.models.fitted import Fitted, about
from p2pfl.studies.rows import Column, Rows, category, first_few, numeral
from p2pfl.studies.sums import total_of

WITH_CLASSES = ("multinomial", "ordinal")
FURTHER_FAMILIES = ("negative-binomial", *WITH_CLASSES)


class _Classes(NamedTuple):
    """The classes of an outcome that occur at any member.

    Attributes:
        names: their names, in order.
        labels: [rows], for each of this member's rows the index of its class in `names`.
        counts: [classes], their rows at all members together.
    """

    names: tuple[str, ...]
    labels: Array
    counts: Array


def verify_classes(study: FormulaStudy, family: str, outcome: Column) -> None:
    """Check that the outcome's classes are known, and that ordinal ones are numbers or were ordered by the user."""
    outcome.verify_listed()
    classes = outcome.listed_levels
    is_ordered_by_user = outcome.name in study.levels
    has_order = is_ordered_by_user or _are_numbers(classes)
    if family == "ordinal" and not has_order:
        problem = f"the values of {outcome.name!r} have no order ({first_few(classes, 5)})"
        raise InvalidConfig(
            f"{problem}; list them from lowest to highest: --levels {outcome.name}=A,B,C", settings=("levels",)
        )


def _are_numbers(levels: Sequence[str]) -> bool:
    return not any(math.isnan(numeral(level)) for level in levels)


def further_answer(study: FormulaStudy, family: str, member: StudyMember, rows: Rows) -> Sums[Answer]:
    """Return the answer of a regression in one of `FURTHER_FAMILIES`."""
    design = yield from study.design(member, rows)
    if family in WITH_CLASSES:
        answer = yield from _answer_for_classes(study, family, member, rows, design)
    else:
        answer = yield from _answer_for_counts(study, member, rows, design)
    return replace(answer, notes=[*answer.notes, *design.notes])


def _answer_for_counts(study: FormulaStudy, member: StudyMember, rows: Rows, design: Design) -> Sums[Answer]:
    """Fit the negative binomial model."""
    formula = study.parsed()
    (response,) = formula.outcome
    outcome = Outcome(str(response), values_of(response, rows))
    offset = study.offset_of(rows)
    if formula.offset:  # The offset acts as a log weight, and must not let single rows dominate the sums.
        yield from rules.verify_offset(member, str(formula.offset), offset, log_weights=offset)
    names = list(design.columns)
    columns = yield from whitened(member, names, design.x, outcome)
    try:
        coefficients, figures = yield from fit_negative_binomial(member, names, columns, outcome.values, offset)
    except Separation as separation:
        raise study.advised(separation, design) from None

    predictor = design.additive("log", coefficients.estimates, columns.means)
    if formula.offset:  # In the model file, the offset is one more term, with the coefficient 1.
        offset_total = yield from total_of("offset", offset.sum())
        mean = float(offset_total / columns.rows)
        term = Term(name="offset", coefficient=1.0, mean=mean, parts=(part_of(formula.offset),))
        predictor = predictor.model_copy(update={"terms": (*predictor.terms, term)})
    inputs = [each.column for each in formula.inputs()]
    description = about("regression", rows, inputs, target=part_of(response))
    answer = coefficients.answer(design.terms, study.contrasts, design.references)
    return _completed(answer, table_of_figures("fit", "Fit", figures), Fitted(description, predictor))


def _completed(answer: Answer, fit_table: Table, model: Fitted) -> Answer:
    """Return the answer with the model's file, and with the figures of the fit after the table of coefficients."""
    coefficient_table, *further_tables = answer.tables
    return replace(answer, tables=[coefficient_table, fit_table, *further_tables], models={MODEL_FILE: model.to_json()})


def _answer_for_classes(
    study: FormulaStudy, family: str, member: StudyMember, rows: Rows, design: Design
) -> Sums[Answer]:
    """Fit the multinomial or the ordinal model."""
    formula = study.parsed()
    outcome = rows[formula.outcome[0].column]
    classes, labels, counts = yield from _classes(member, outcome)
    names = list(design.columns)
    if family == "ordinal" and not names:
        raise NoAnswer("the ordinal model has no coefficient; add a term that varies")
    intercepts = len(classes) - 1  # or thresholds
    slopes = len(names) if family == "ordinal" else intercepts * len(names)
    coefficient_count = intercepts + slopes
    if coefficient_count > MAX_WIDTH:
        raise NoAnswer(f"the model has more than {MAX_WIDTH} coefficients; leave terms out")
    yield from rules.verify_enough_rows(member, len(labels), coefficient_count)
    columns = yield from whitened(member, names, design.x, Outcome(outcome.name, labels.astype(float)))

    if family == "ordinal":
        try:
            fit, thresholds = yield from fit_ordinal(member, names, columns, classes, labels, counts)
        except Separation as separation:
            raise study.advised(separation, design) from None
        answer, predictor = _ordinal_answer(study, design, fit, thresholds, classes, columns.means)
    else:
        fit = yield from fit_multinomial(member, names, columns, classes, labels, counts)
        answer, predictor = _multinomial_answer(study, design, fit, classes, columns.means)
    inputs = [factor.column for factor in formula.inputs()]
    target = Part(column=outcome.name)
    description = about("regression", rows, inputs, target, classes=classes, target_terms=category(classes))
    return _completed(answer, table_of_figures("fit", "Fit", fit.figures), Fitted(description, predictor))


def _classes(member: StudyMember, outcome: Column) -> Sums[_Classes]:
    """Count the outcome's classes over all members, and drop those without rows.

    Raises:
        NoAnswer: a class has so few rows that its count is hidden. The fit's sums would reveal those rows' values.
    """
    counts = yield from counts_shown(member, outcome.counts())  # [levels], with `HIDDEN_COUNT` in place of small ones
    if small := list(itertools.compress(outcome.levels, counts == HIDDEN_COUNT)):
        raise NoAnswer(f"too few rows have {outcome.name} = {first_few(small, 5)}; leave them out by --where")
    has_rows = counts > 0
    if has_rows.sum() < 3:
        raise NoAnswer(f"{outcome.name!r} has fewer than three values here; for two, use --family logistic")
    class_of_level = has_rows.cumsum() - 1  # numbers the levels that have rows from 0
    labels = class_of_level[outcome.values.astype(int)]
    return _Classes(tuple(itertools.compress(outcome.levels, has_rows)), labels, counts[has_rows])


def _ordinal_answer(
    study: FormulaStudy, design: Design, fit: ClassFit, thresholds: Coefficients, classes: Sequence[str], means: Array
) -> tuple[Answer, ClassModel]:
    answer = fit.coefficients.answer(design.terms, study.contrasts, design.references)
    table = replace(thresholds.table(), name="thresholds", title="Thresholds")
    note = f"The order is {' < '.join(classes)}. A ratio above 1 means higher classes."
    answer = replace(answer, tables=[*answer.tables, table], notes=[*answer.notes, note])
    with_intercept = np.r_[0, fit.coefficients.estimates]  # It is 0, because the thresholds take its place.
    score = design.additive("identity", with_intercept, means)
    return answer, ClassModel(scores=(score,), thresholds=tuple(thresholds.estimates.tolist()))


def _multinomial_answer(
    study: FormulaStudy, design: Design, fit: ClassFit, classes: Sequence[str], means: Array
) -> tuple[Answer, ClassModel]:
    def in_all_classes(names: Sequence[str]) -> list[str]:
        """Return the names that these coefficients have in each class but the first, which is the reference."""
        return [name_in_class(label, name) for label in classes[1:] for name in names]

    terms = {term: in_all_classes(names) for term, names in design.terms.items()}
    answer = fit.coefficients.answer(terms, study.contrasts, in_all_classes(design.references))
    by_class = fit.coefficients.estimates.reshape(len(classes) - 1, -1)  # in each row, the intercept and the slopes
    scores = tuple(design.additive("identity", estimates, means) for estimates in by_class)
    notes = [*answer.notes, f"Each class is compared with {classes[0]}."]
    return replace(answer, notes=notes), ClassModel(scores=scores)
