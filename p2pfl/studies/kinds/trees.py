"""Gradient-boosted trees from summed histograms (Chen and Guestrin 2016)."""

import math
from dataclasses import dataclass
from typing import Annotated, Literal

import numpy as np
from pydantic import Field

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.study import MAX_SUM_BYTES, Array, NoAnswer, StudyMember, SumRequest, Sums
from p2pfl.studies.answer import MODEL_FILE, Answer, Table
from p2pfl.studies.boosting.bins import MAX_BINS, Binned, cut_ranks, cuts_from
from p2pfl.studies.boosting.forest import Forest, Node, outputs
from p2pfl.studies.boosting.grow import grow
from p2pfl.studies.boosting.splits import UNIT, Rules
from p2pfl.studies.fitted import Fitted, Part, about
from p2pfl.studies.plots import Plot, Series
from p2pfl.studies.pooled import add_up, at_ranks
from p2pfl.studies.rows import EVENTS, Rows, count, held_out, verify_rows
from p2pfl.studies.study import MaybeName, Name, Names, Needs, Study

LARGEST = 2.0**35
"""Integer gradients are cut off here: at 30,000 deviations of a number, or such a weight."""
HELD_OUT = 0.2


class Trees(Study):
    """Grow boosted trees for two classes, several classes or a number. XGBoost loads the model."""

    kind = "trees"
    reveals = "the model, fine quantiles of each number, and the sums of gradients in each bin of each node"

    target: Annotated[Name, Field(description="The column to predict.")]
    predicts: Annotated[
        Literal["auto", "classes", "number"], Field(description="auto: classes for text, and for at most 20 numbers.")
    ] = "auto"
    columns: Annotated[Names, Field(description="The inputs. Default: all but keys and free text.")] = ()
    trees: Annotated[int, Field(ge=1, le=10_000, description="The number of trees, for each class if more than 2.")] = (
        300
    )
    depth: Annotated[int, Field(ge=1, le=12, description="The most splits on a path.")] = 4
    rate: Annotated[float, Field(gt=0, le=1, description="The learning rate.")] = 0.05
    bins: Annotated[int, Field(ge=2, le=MAX_BINS, description="The most bins of a number.")] = 64
    leaf_rows: Annotated[int, Field(ge=1, le=10**9, description="The fewest rows in a leaf; at least --min-rows.")] = 20
    l2: Annotated[float, Field(ge=0, le=1e9, description="The penalty on the values of leaves.")] = 1.0
    weights: Annotated[MaybeName, Field(description="The column with the weight of each row.")] = ""
    increasing: Annotated[Names, Field(description="Numbers with which the prediction may only rise.")] = ()
    decreasing: Annotated[Names, Field(description="Numbers with which it may only fall.")] = ()
    patience: Annotated[int, Field(ge=0, description="Stop after so many trees without a lower held-out loss.")] = 0
    held_out: Annotated[float, Field(ge=0, le=0.9, description="The share of rows held out; 0.2 with --patience.")] = (
        0.0
    )

    def needs(self) -> Needs:
        """See `Study`."""
        complete, monotone = (self.target, *[self.weights] * bool(self.weights)), (*self.increasing, *self.decreasing)
        if both := [name for name in complete if name in self.columns or complete.count(name) > 1]:
            raise InvalidConfig(f"{both[0]!r} can be only one of the target, the weights and an input; remove it")
        if self.columns and (wrong := [n for n in monotone if n not in self.columns or monotone.count(n) > 1]):
            raise InvalidConfig(f"{wrong[0]!r} must be an input, and either increasing or decreasing; correct it")
        outcomes = (self.target,) * (self.predicts == "classes")
        return Needs(self.columns, complete, outcomes=outcomes, target=self.target * (self.predicts == "auto"))

    def subject(self) -> str:
        """See `Study`."""
        return f"Boosted trees for {self.target}"

    def detail(self) -> str:
        """See `Study`."""
        return "many bins of the histograms hold a single row, whose label shows; whole rows can be rebuilt from them"

    def check(self, rows: Rows) -> None:
        """See `Study`."""
        target, monotone = rows[self.target], (*self.increasing, *self.decreasing)
        if target.levels and self.predicts == "number":
            raise InvalidConfig(f"the target {self.target!r} holds text or listed values; remove --predicts number")
        if target.levels:
            target.verify_listed()
        if self.weights:
            verify_rows(rows[self.weights].numbers() < 0, f"the weight {self.weights!r} is negative", "correct them")
        width = classes if (classes := len(target.levels) - 1) > 2 else 1
        if wrong := [name for name in monotone if rows[name].levels or width > 1]:
            raise InvalidConfig(f"{wrong[0]!r} cannot be monotone: that is for numbers, and at most two classes")
        bins = sum(len(rows[name].levels) or self.bins for name in self.columns) + len(self.columns)
        if 24 * bins * width * 2 ** max(0, self.depth - 2) >= MAX_SUM_BYTES:
            raise InvalidConfig("the histograms of a level would have more than 268 MB; lower --depth or --bins")

    def compute(self, seat: StudyMember, rows: Rows) -> Sums[Answer]:
        """See `Study`."""
        share, columns = self.held_out or HELD_OUT * bool(self.patience), [rows[name] for name in self.columns]
        is_held = held_out([each.values for each in columns], share) if share else np.zeros(count(rows), bool)
        target, categories = rows[self.target], tuple(bool(each.levels) for each in columns)
        classes = sorted(target.levels[:-1], key=lambda each: len(target.levels) == 3 and each.casefold() in EVENTS)
        if len(classes) == 1:
            raise NoAnswer(f"the target {self.target!r} is the same in all rows; choose other rows")
        y = target.recoded([*map(classes.index, target.levels[:-1]), math.nan]) if classes else target.values
        weights = rows[self.weights].numbers() if self.weights else np.ones(len(y))
        goal = yield from _goal(self.target, y, weights, is_held, len(classes))
        train, held = goal.on(y[~is_held], weights[~is_held]), goal.on(y[is_held], weights[is_held])
        data = yield from self._binned(seat, rows, ~is_held)
        held_columns = np.array([each.values[is_held] for each in columns], np.float32)
        monotone = tuple((name in self.increasing) - (name in self.decreasing) for name in self.columns)
        rules = Rules(self.l2, max(self.leaf_rows, seat.min_rows), unit=UNIT / goal.weight, monotone=monotone)
        everybody, trees, losses = np.arange(len(train.weights), dtype=np.int32), [], []
        for number in range(self.trees + 1):
            seat.tell("grows trees", number, self.trees)
            slopes = train.slopes()[: len(train.margins) * (number < self.trees)]
            # The held-out loss of the trees so far rides along with the next roots.
            roots, loss = yield from add_up(
                "root", [data.histogram(everybody, s) for s in slopes], held.loss(), kind=np.int64
            )
            losses.append(int(loss))
            best = losses.index(min(losses)) if self.patience else number
            if number == self.trees or 0 < self.patience <= number - best:
                break
            grown = yield from grow(data, slopes, roots, rules, self.depth, self.rate, train.margins)
            for kind, tree in enumerate(grown) if share else ():
                held.margins[kind] += outputs(tree, held_columns, categories)
            trees += grown
        kept = max(best, 1)
        forest = Forest(
            self.columns, categories, len(classes), goal.base, goal.in_units(trees[: kept * len(goal.start)])
        )
        described = about("trees", rows, self.columns, Part(column=self.target), classes=classes, held_out=share)
        if not share:
            losses[kept] = int((yield SumRequest("loss", np.array([train.loss()])))[0])
        losses_shown = [goal.mean_loss(each, is_held=bool(share)) for each in losses]
        return self._answer(Fitted(described, forest), forest, goal, losses_shown, rules.leaf_rows)

    def _binned(self, seat: StudyMember, rows: Rows, is_used: Array) -> Sums[Binned]:
        seat.tell("finds the bins", 0, 0)
        values = {name: rows[name].values if is_used.all() else rows[name].values[is_used] for name in self.columns}
        numbers = {
            name: each[~np.isnan(each)].astype(np.float32) for name, each in values.items() if not rows[name].levels
        }
        present = yield SumRequest("present", np.array([len(each) for each in numbers.values()], np.int64))
        found = yield from at_ranks([*numbers.values()], [*cut_ranks(present, self.bins)], bits=32)
        cuts = dict(zip(numbers, map(cuts_from, found), strict=True))
        return Binned([*values.values()], [cuts.get(name, len(rows[name].levels)) for name in values])

    def _answer(self, fitted: Fitted, forest: Forest, goal: "_Goal", losses: list[float], leaf_rows: int) -> Answer:
        kept, share, classes = len(forest.trees) // forest.width, fitted.about.held_out, fitted.about.classes
        loss = f"{'held-out' if share else 'training'} {'log loss' if classes else 'RMSE'}"
        gains = sorted(zip(self.columns, forest.gains(), strict=True), key=lambda each: -each[1])
        tables = [
            Table("importance", "Importance", ["column", "share of the gain"], gains),
            Table("fit", "Fit", ["rows", "held out", "trees", loss], [[*goal.rows, kept, losses[kept]]]),
        ]
        series = Series("", [gain for _, gain in gains], names=[name for name, _ in gains])
        plots = [Plot("importance", "Importance", "bars", "share of the gain", "", [series])]
        notes = [f"The model predicts {f'the classes {chr(44).join(classes[:20])}' if classes else 'a number'}."]
        if share:
            tables.append(Table("losses", "Losses", ["trees", loss], [*enumerate(losses)], is_shown=False))
            plots.append(Plot("losses", "Loss", "lines", "trees", loss, [Series("", range(len(losses)), losses)]))
        else:
            notes.append("No rows were held out, so the loss looks better than it is; see --patience and --held-out.")
        notes += [f"A leaf has at least {leaf_rows} rows, as min_rows requires."] * (leaf_rows > self.leaf_rows)
        return Answer(tables, notes, plots, {MODEL_FILE: fitted.to_json()})


@dataclass(frozen=True)
class _Goal:
    """What the trees approach. Powers of two keep the integers in range for any unit, and change no digit.

    Attributes:
        rows: the pooled numbers of training and of held-out rows.
        totals: their weights.
        weight: a power of two near the mean weight, by which weights are divided.
        base: see `Forest`.
        start: each margin without trees.
        scale: a power of two near the deviation of a number, by which it is divided.
    """

    classes: int
    rows: list[int]
    totals: Array
    weight: float
    base: float
    start: Array
    scale: float = 1.0

    def on(self, y: Array, weights: Array) -> "_Rows":
        wanted = (y[None] - self.base) / self.scale if not self.classes else y == np.arange(self.classes)[:, None]
        margins = np.repeat(self.start[:, None], len(y), 1)
        return _Rows(self.classes, wanted[self.classes == 2 :].astype(float), weights * (UNIT / self.weight), margins)

    def mean_loss(self, total: int, *, is_held: bool) -> float:
        mean = float(total / UNIT * self.weight / self.totals[int(is_held)])
        return mean if self.classes else math.sqrt(mean) * self.scale

    def in_units(self, trees: list[list[Node]]) -> list[list[Node]]:
        for number, tree in enumerate(trees):
            shift = float(self.start[number]) if self.classes > 2 and number < self.classes else 0.0
            for node in tree:
                node.value, node.gain = node.value * self.scale + shift, node.gain * self.scale**2
        return trees


def _power_of_two(size: float) -> float:
    """Return one near `size`. The factor keeps sizes such as exactly 1 away from where rounding would decide."""
    return 2.0 ** (math.frexp(1.4 * size)[1] - 1)


def _goal(target: str, y: Array, weights: Array, is_held: Array, classes: int) -> Sums[_Goal]:
    rows = (yield SumRequest("rows", np.bincount(is_held, minlength=2))).tolist()
    (totals,) = yield from add_up("weights", np.bincount(is_held, weights, 2))
    if not totals[0] or (rows[1] and not totals[1]):
        raise NoAnswer("no training or no held-out row has a weight above 0; use more rows")
    y, weights, weight = y[~is_held], weights[~is_held], _power_of_two(totals[0] / rows[0])
    if classes:
        units = np.rint(weights / weight * UNIT).astype(np.int64)
        sums = yield SumRequest("classes", np.array([units[y == each].sum() for each in range(classes)]))
        if np.count_nonzero(sums) < 2:
            raise NoAnswer(f"the target {target!r} is the same in all rows; choose other rows")
        shares = ((sums / UNIT + 0.5) / (sums.sum() / UNIT + 1)).clip(1e-7, 1 - 1e-7).astype(np.float32).astype(float)
        if classes == 2:
            return _Goal(2, rows, totals, weight, float(shares[1]), np.log(shares[1:] / (1 - shares[1:])))
        return _Goal(classes, rows, totals, weight, 0.0, np.log(shares).astype(np.float32).astype(float))
    mean = float((yield from add_up("mean", weights @ y))[0] / totals[0])
    deviation = math.sqrt((yield from add_up("squares", weights @ (y - mean) ** 2))[0] / totals[0])
    if deviation <= 1e-14 * abs(mean):
        raise NoAnswer(f"the target {target!r} is the same in all rows; choose other rows")
    scale = _power_of_two(deviation)
    # On a coarse grid, the random last bits of the mean do not reach the model.
    base = float(np.float32(round(mean / scale * 1024) / 1024 * scale))
    return _Goal(0, rows, totals, weight, base, np.zeros(1), scale)


@dataclass(frozen=True)
class _Rows:
    """Rows with what is `wanted` of each margin, [margins, rows], and their weights in units."""

    classes: int
    wanted: Array
    weights: Array
    margins: Array

    def _predictions(self) -> Array:
        if self.classes <= 2:
            return 1 / (1 + np.exp(-self.margins.clip(-60))) if self.classes else self.margins
        odds = np.exp(self.margins - self.margins.max(0))
        return np.asarray(odds / odds.sum(0))

    def slopes(self) -> Array:
        """Return the gradients and hessians, int64 [margins, rows, 2]."""
        mean, out = self._predictions(), np.empty((*self.margins.shape, 2), np.int64)
        curvature = mean * (1 - mean) * (1 if self.classes == 2 else 2) if self.classes else 1.0
        out[..., 0] = np.rint(((mean - self.wanted) * self.weights).clip(-LARGEST, LARGEST))
        out[..., 1] = np.ceil(np.minimum(curvature * self.weights, LARGEST))
        return out

    def loss(self) -> int:
        """Return the sum of the log losses or of the squared errors, in units."""
        mean = self._predictions()
        if self.classes == 2:
            losses = -np.log(np.abs(1 - self.wanted[0] - mean[0]).clip(1e-15))
        else:
            losses = -np.log((mean * self.wanted).sum(0).clip(1e-15)) if self.classes else (mean - self.wanted)[0] ** 2
        return int(np.rint(np.minimum(losses * self.weights, 2.0**50)).astype(np.int64).sum())
