"""The model that a study has fitted: how it predicts, and how it is written to its file and read back.

`Fitted` is the whole model. It has a description of its columns (`About`), and one of three *bodies*:

    Additive     a regression or a scorecard: a sum of `Term`s, each a coefficient times a product of `Part`s
    ClassModel   a multinomial or ordinal regression, made of such sums
    Forest       boosted trees, stored in XGBoost's format with `About` among its attributes

A body computes *margins*: predictions on the scale of the link function, such as log-odds. Its input `x` has each
column by name as float64 [rows], with NaN for a missing value, and for a category the index of each row's level.

Model files come from other members. So the classes are `Settings`, pydantic models that check every field.
"""

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Literal, Self

import numpy as np
from pydantic import Field, model_validator

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import Settings, validate
from p2pfl.core.study import Array
from p2pfl.core.table_terms import ColumnTerms
from p2pfl.studies.answer import MODEL_FILE
from p2pfl.studies.boosting.forest import Forest
from p2pfl.studies.boosting.xgboost_file import exported, without_export
from p2pfl.studies.formula import FUNCTIONS, MAX_KNOTS, MAX_ORDER
from p2pfl.studies.rows import OTHER, Column, Rows, count

ENDLESS = 1e300
"""Stands for an open end of a range, because JSON has no infinity."""
MAX_BYTES = 1 << 28
"""The largest model file that is read."""
Finite = Annotated[float, Field(allow_inf_nan=False)]
Range = Annotated[tuple[Finite, Finite], Field(strict=False)]
Cubic = Annotated[tuple[Finite, Finite, Finite, Finite], Field(strict=False)]


class Spline(Settings):
    """A cubic polynomial below the first of the ascending `knots`, and another from each knot on.

    Attributes:
        pieces: for each polynomial, its factors of 1, t, t² and t³. t is the value minus the knot at which the piece
            begins. The first piece has no such knot, and uses the one at which it ends.
    """

    knots: Annotated[tuple[Finite, ...], Field(strict=False, min_length=2, max_length=MAX_KNOTS + 2)]
    pieces: Annotated[tuple[Cubic, ...], Field(strict=False)]

    @model_validator(mode="after")
    def _check_pieces(self) -> Self:
        if len(self.pieces) != len(self.knots) + 1 or list(self.knots) != sorted(self.knots):
            raise ValueError("a spline needs ascending knots, and one piece more than knots")
        return self

    @property
    def origins(self) -> tuple[float, ...]:
        """Where t is 0 in each piece."""
        return (self.knots[0], *self.knots)

    def of(self, values: Array) -> Array:
        """Return the spline at each value."""
        piece = np.searchsorted(self.knots, values, "right")
        t = values - np.array(self.origins)[piece]
        constant, linear, square, cube = np.array(self.pieces).T
        return np.asarray(((cube[piece] * t + square[piece]) * t + linear[piece]) * t + constant[piece])


class Part(Settings):
    """A function of one column. It is an indicator if it has `ranges`, else a spline if it has one, else `function`.

    Attributes:
        function: applied to each value; empty to take the value as it is.
        ranges: the indicator is 1 for values in one of them, and else 0. A range includes only its lower end. A
            category's level with the index 2 has the range (2, 3).
        missing: whether the indicator is also 1 for a missing value.
    """

    column: str
    function: Literal["", "log", "log1p", "sqrt", "^2", "^3"] = ""
    ranges: Annotated[tuple[Range, ...], Field(strict=False, max_length=256)] | None = None
    missing: bool = False
    spline: Spline | None = None

    def of(self, values: Array) -> Array:
        """Return the part for each value. It is not finite where the function is not defined."""
        if self.ranges is None:
            with np.errstate(all="ignore"):
                return self.spline.of(values) if self.spline else FUNCTIONS[self.function](values)
        is_inside = np.isnan(values) & self.missing
        for low, high in self.ranges:
            is_inside |= (values >= low) & (values < high)
        return np.asarray(is_inside, float)


class Term(Settings):
    """One summand of a margin: `coefficient` times the product of `parts`. An interaction has several parts.

    Attributes:
        mean: the mean of that product over all members' training rows.
        points: what the term adds to the score, if the model is a scorecard.
        limits: a regression with noise is the fit of the rows whose products all lie within their terms' limits, ends
            included. It predicts for other rows too. Release 0.2 refuses a model with this key.
    """

    name: str
    coefficient: Finite
    mean: Finite
    parts: Annotated[tuple[Part, ...], Field(strict=False, min_length=1, max_length=MAX_ORDER)]
    points: int | None = None
    limits: Range | None = None


class Additive(Settings):
    """A model whose margin is `intercept` plus its `terms`.

    Attributes:
        link: the function that leads from a prediction to the margin.
        takes_missing: whether rows with missing values have a prediction.
        unknown: indicators of the levels that no training row had. A row with such a level has no prediction.
    """

    link: Literal["identity", "logit", "log"]
    intercept: Finite
    terms: Annotated[tuple[Term, ...], Field(strict=False, max_length=100_000)]
    takes_missing: bool = False
    unknown: Annotated[tuple[Part, ...], Field(strict=False, max_length=100_000)] = ()

    def problems(self, x: Mapping[str, Array]) -> dict[str, Array]:
        """Return the reasons why rows have no prediction, each with bool [rows] for the rows that it applies to."""
        problems: dict[str, Array] = {}
        if not self.takes_missing:
            problems = {f"column {name!r}: missing": np.isnan(x[name]) for name in x}
        for part in self.unknown:
            reason = f"column {part.column!r}: a value that the model has not seen"
            problems[reason] = problems.get(reason, False) | (part.of(x[part.column]) > 0)
        parts_with_function = {part for term in self.terms for part in term.parts if part.function}
        for part in parts_with_function:
            is_undefined = ~np.isfinite(part.of(x[part.column])) & ~np.isnan(x[part.column])
            problems[f"column {part.column!r}: {part.function} is not defined"] = is_undefined
        return dict(sorted(problems.items()))

    def product(self, term: Term, x: Mapping[str, Array]) -> Array:
        """Return a term without its coefficient."""
        return np.asarray(math.prod(part.of(x[part.column]) for part in term.parts))

    def margins(self, x: Mapping[str, Array], row_count: int) -> Array:
        """Return each row's margin; NaN for rows with `problems`."""
        margins = np.full(row_count, self.intercept)
        with np.errstate(all="ignore"):
            for term in self.terms:
                margins += term.coefficient * self.product(term, x)
        for has_problem in self.problems(x).values():
            margins[has_problem] = np.nan
        return margins

    def effects(self, x: Mapping[str, Array], row_count: int) -> dict[str, Array]:
        """Return by how much each column moves the margin from its mean. The columns of an interaction share it."""
        effects = {name: np.zeros(row_count) for name in x}
        for term in self.terms:
            effect = term.coefficient * (self.product(term, x) - term.mean) / len(term.parts)
            for part in term.parts:
                effects[part.column] += effect
        return effects


class ClassModel(Settings):
    """A regression for three or more classes. It has a margin for each, whose softmax is their probabilities.

    Attributes:
        scores: a multinomial model has one for each class but the first: its log-odds against the first class. An
            ordinal model has a single score.
        thresholds: None in a multinomial model. In an ordinal one, logit P(class <= k) = thresholds[k] - score.
    """

    scores: Annotated[tuple[Additive, ...], Field(strict=False, min_length=1, max_length=256)]
    thresholds: Annotated[tuple[Finite, ...], Field(strict=False, min_length=2, max_length=256)] | None = None

    @model_validator(mode="after")
    def _check_thresholds(self) -> Self:
        if self.thresholds and (len(self.scores) > 1 or (np.diff(self.thresholds) <= 0).any()):
            raise ValueError("an ordinal model needs one score, and ascending thresholds")
        if self.classes < 3:
            raise ValueError("a multinomial model needs at least two scores")
        return self

    @property
    def classes(self) -> int:
        """The number of classes."""
        return 1 + len(self.thresholds or self.scores)

    def problems(self, x: Mapping[str, Array]) -> dict[str, Array]:
        """Return `Additive.problems`. All scores have the same parts."""
        return self.scores[0].problems(x)

    def margins(self, x: Mapping[str, Array], row_count: int) -> Array:
        """Return [rows, classes]; NaN for rows with `problems`."""
        return self._margins_of(np.stack([score.margins(x, row_count) for score in self.scores], -1))

    def effects(self, x: Mapping[str, Array], row_count: int) -> Array:
        """Return by how much each column moves each margin from its mean, as [rows, columns, classes]."""
        # A margin need not be linear in the scores. So compare it with and without each column's effect on the scores.
        scores = np.stack([score.margins(x, row_count) for score in self.scores], -1)[:, None]  # [rows, 1, scores]
        by_score = np.array([list(score.effects(x, row_count).values()) for score in self.scores])
        effects_on_scores = by_score.reshape(len(self.scores), len(x), row_count).T  # [rows, columns, scores]
        without_column = self._margins_of(scores - effects_on_scores)
        return np.asarray(self._margins_of(scores) - without_column)

    def _margins_of(self, scores: Array) -> Array:
        """Return the margins [..., classes] for the values of the scores [..., scores]."""
        if self.thresholds is None:
            of_first_class = scores[..., :1] * 0  # 0, or NaN for a row without a prediction
            return np.concatenate([of_first_class, scores], -1)
        # A class's margin is log(sigmoid(upper - score) - sigmoid(lower - score)). That difference would lose digits,
        # so it is computed as sigmoid(upper - score) * sigmoid(score - lower) * (1 - exp(lower - upper)).
        lower = np.array([-math.inf, *self.thresholds])
        upper = np.array([*self.thresholds, math.inf])
        with np.errstate(all="ignore"):
            inside = -np.logaddexp(0, scores - upper) - np.logaddexp(0, lower - scores)
            return np.asarray(inside + np.log(-np.expm1(lower - upper)))


class About(Settings):
    """What a model reads and predicts.

    Attributes:
        columns: the type of each input. A category lists its levels; all unlisted ones share the next index.
        target: the column that it predicts, with the function that a formula applies to it.
        target_terms: the type of that column.
        classes: the names of its classes; empty for a number. Of two, the second is the *event*, such as a default.
        held_out: the share of rows that it has not been trained on; see `p2pfl.studies.rows.held_out`.
    """

    format: Literal["p2pfl-model/1"] = "p2pfl-model/1"
    kind: Literal["regression", "scorecard", "trees"]
    columns: dict[str, ColumnTerms]
    target: Part
    target_terms: ColumnTerms
    classes: Annotated[tuple[str, ...], Field(strict=False)] = ()
    held_out: Annotated[float, Field(ge=0, lt=1)] = 0.0


def about(kind: str, rows: Rows, names: Sequence[str], target: Part, **more: Any) -> About:
    """Describe a model of these columns."""
    columns = {name: rows[name].terms for name in names}
    terms = rows[target.column].terms
    return About.model_validate({"kind": kind, "columns": columns, "target": target, "target_terms": terms, **more})


@dataclass(frozen=True)
class Fitted:
    """A model of a study. Its methods take `x`: each of its columns as float64 [rows], NaN where missing."""

    about: About
    body: Additive | ClassModel | Forest

    def inputs(self, rows: Rows) -> dict[str, Array]:
        """Return `x` for rows whose categories may list their levels in another order."""
        return {name: _coded_by(terms, rows[name]) for name, terms in self.about.columns.items()}

    def truth(self, target: Column) -> Array:
        """Return what the model should predict: numbers, or positions in `about.classes`; NaN if unknown."""
        classes = self.about.classes
        if not classes:
            return self.about.target.of(target.numbers())
        listed = self.about.target_terms.values or ()
        # A model of one event against all other levels has no class for each of these. They all belong to class 0.
        places = {name: classes.index(name) if name in classes else 0 for name in listed}
        return target.recoded([places.get(level, np.nan) for level in target.levels])

    def margins(self, x: dict[str, Array], row_count: int) -> Array:
        """Return [rows, 1], or [rows, classes] for more than two classes; NaN for rows without a prediction."""
        if isinstance(self.body, Additive):
            return self.body.margins(x, row_count)[:, None]
        if isinstance(self.body, ClassModel):
            return self.body.margins(x, row_count)
        return self.body.margins(np.array([x[name] for name in self.body.names]).T)

    def from_margins(self, margins: Array) -> Array:
        """Return numbers [rows], or the probabilities of the classes [rows, classes]."""
        with np.errstate(all="ignore"):
            if not self.about.classes:
                is_log = isinstance(self.body, Additive) and self.body.link == "log"
                return np.asarray(np.exp(margins[:, 0]) if is_log else margins[:, 0])
            logits = np.c_[np.zeros(len(margins)), margins] if len(self.about.classes) == 2 else margins
            odds = np.exp(logits - logits.max(1, keepdims=True))
            return np.asarray(odds / odds.sum(1, keepdims=True))

    def predict(self, rows: Rows) -> Array:
        """Return `from_margins` for rows."""
        return self.from_margins(self.margins(self.inputs(rows), count(rows)))

    def effects(self, x: dict[str, Array], row_count: int) -> Array:
        """Return by how much each column moves each margin from its mean, as [rows, columns, margins]."""
        if isinstance(self.body, Additive):
            by_column = np.array(list(self.body.effects(x, row_count).values())).reshape(len(x), row_count)
            return by_column.T[:, :, None]
        if isinstance(self.body, ClassModel):
            return self.body.effects(x, row_count)
        return self.body.effects(np.array([x[name] for name in self.body.names]).T)

    def to_json(self) -> dict[str, Any]:
        """Return the model as values for JSON. Keys without a value are left out, so that earlier releases read it."""
        values = self.about.model_dump(mode="json", exclude_none=True)
        if isinstance(self.body, Forest):
            return self.body.to_xgboost({"p2pfl": json.dumps(values)})
        return values | {"model": self.body.model_dump(mode="json", exclude_none=True)}

    def to_file(self) -> dict[str, Any]:
        """Return the content of the model's file: `to_json`, with the names and levels that XGBoost needs for trees."""
        if isinstance(self.body, Forest):
            return exported(self.to_json(), self.about.columns)
        return self.to_json()


def _coded_by(terms: ColumnTerms, column: Column) -> Array:
    """Return a column's values with each level at its position in `terms`."""
    if terms.values is None:
        return column.numbers()
    places = {level: at for at, level in enumerate((*terms.values, OTHER))}
    return column.recoded([places.get(level, places[OTHER]) for level in column.levels])


def read_fitted(values: Any, where: str) -> Fitted:
    """Return the model that `Fitted.to_json` or `Fitted.to_file` has given.

    Raises:
        InvalidConfig: the values are something else.
    """
    try:
        is_xgboost_format = "learner" in values
        model = _read_trees(values, where) if is_xgboost_format else _read_additive(values, where)
    except (AttributeError, KeyError, TypeError, ValueError, RecursionError):
        model = None
    if model is not None and len(model.about.classes) != 1:  # A model has no classes, or at least two.
        return model
    raise InvalidConfig(f"{where}: is no model of a study; name the {MODEL_FILE} of a regression, scorecard or trees")


def _read_trees(values: Any, where: str) -> Fitted | None:
    """Return the model in XGBoost's format; None if its trees do not fit its description."""
    described = validate(About, json.loads(values["learner"]["attributes"]["p2pfl"]), where)
    plain = without_export(values, list(described.columns))
    forest = Forest.from_xgboost(plain)
    # The values must be exactly what `to_json` or `to_file` gives for these trees.
    if values not in (plain, exported(plain, described.columns)):
        return None
    categories = tuple(terms.kind == "category" for terms in described.columns.values())
    fits = forest.categories == categories and forest.classes == len(described.classes)
    return Fitted(described, forest) if fits else None


def _read_additive(values: Any, where: str) -> Fitted | None:
    """Return a regression or a scorecard; None if its terms do not fit its description."""
    body: Additive | ClassModel
    if "scores" in values["model"]:
        body = validate(ClassModel, values["model"], where)
        scores = body.scores
        classes = body.classes
    else:
        body = validate(Additive, values["model"], where)
        scores = (body,)
        classes = 2 if body.link == "logit" else 0
    described = validate(About, {key: value for key, value in values.items() if key != "model"}, where)
    parts = [part for score in scores for part in score.unknown]
    parts += [part for score in scores for term in score.terms for part in term.parts]
    has_columns = all(part.column in described.columns for part in parts)
    return Fitted(described, body) if has_columns and len(described.classes) == classes else None


def load_fitted(path: Path | str) -> Fitted:
    """Read a model from its file, or from the folder of its study.

    Raises:
        InvalidConfig: there is no such model.
    """
    file = Path(path) / MODEL_FILE if Path(path).is_dir() else Path(path)
    if not file.is_file() or file.stat().st_size > MAX_BYTES:
        raise InvalidConfig(f"{file}: there is no such model; name the folder of a regression, a scorecard or trees")
    try:
        values = json.loads(file.read_bytes())
    except (ValueError, RecursionError):
        values = None
    return read_fitted(values, str(file))
