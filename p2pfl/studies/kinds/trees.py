"""The study "trees": gradient boosting (Chen and Guestrin 2016) on the rows of all members.

This file has the study's options, its checks, and the tables and notes of its answer. `boosting/` grows the trees. It
computes on secret shares, so that no member sees the histograms from which splits are chosen. A function that returns a
`Circuit` is a generator that pauses for each exchange with the other members.
"""

import math
from typing import Annotated, Literal

import numpy as np
from pydantic import Field

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.trees.forest import Forest
from p2pfl.mpc.shares.gates import Circuit, roles_among
from p2pfl.mpc.study import NoAnswer, StudyMember
from p2pfl.studies.answer import MODEL_FILE, Answer, Caution, Table
from p2pfl.studies.boosting.bins import MAX_BINS
from p2pfl.studies.boosting.growth import GrowthRules
from p2pfl.studies.boosting.objective import Objective, pooled_objective
from p2pfl.studies.boosting.training import Examples, Trained, TrainingTerms, train
from p2pfl.studies.column_names import MaybeName, Name, Names, Needs
from p2pfl.studies.models.additive import Part
from p2pfl.studies.models.fitted import Fitted, about
from p2pfl.studies.plots import Plot, Series
from p2pfl.studies.rows import EVENTS, Column, Rows, count, held_out, verify_rows
from p2pfl.studies.study import Study

HELD_OUT = 0.2
"""The share of rows that `patience` holds out by default."""
LEAST_L2 = 0.25
"""The smallest L2 penalty, in units of about a row's mean weight. It outweighs the rounding errors of the hessians."""
LARGEST_L2 = 2.0**40
"""The largest L2 penalty in that unit, so that the computation fits into 64 bits."""
LEAVES_PER_ROW = 4
"""A member is warned if the model can have more leaves than this for each of its rows. Each leaf's value is a rough
equation for the targets of its rows, and with enough equations the others can solve for them."""
MAX_CLASSES_NAMED = 20


class Trees(Study):
    """Grow boosted trees for two classes, several classes or a number. XGBoost loads the model."""

    kind = "trees"
    on_shares = True
    reveals = (
        "the model, also splits and values that it does not keep, the cuts between bins, the number of rows, "
        "the size of each class or the target's mean and deviation, and the rough loss"
    )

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
    leaf_rows: Annotated[
        int, Field(ge=1, le=10**9, description="The fewest rows of other members in a leaf; at least --min-rows.")
    ] = 20
    l2: Annotated[float, Field(ge=0, le=1e9, description="The penalty on the values of leaves; at least 1/4.")] = 1.0
    weights: Annotated[MaybeName, Field(description="The column with the weight of each row.")] = ""
    increasing: Annotated[Names, Field(description="Numbers with which the prediction may only rise.")] = ()
    decreasing: Annotated[Names, Field(description="Numbers with which it may only fall.")] = ()
    patience: Annotated[int, Field(ge=0, description="Stop after so many trees without a lower held-out loss.")] = 0
    held_out: Annotated[float, Field(ge=0, le=0.9, description="The share of rows held out; 0.2 with --patience.")] = (
        0.0
    )

    def needs(self) -> Needs:
        """Return the inputs, which may have missing values, the target and the weights."""
        complete = (self.target, self.weights) if self.weights else (self.target,)  # Rows without these are left out.
        self._verify_column_names(complete)
        if self.predicts == "classes":
            return Needs(self.columns, complete, outcomes=(self.target,))  # read as a category
        if self.predicts == "auto":
            return Needs(self.columns, complete, target=self.target)  # read as a category if it has few values
        return Needs(self.columns, complete)

    def _verify_column_names(self, target_and_weights: tuple[str, ...]) -> None:
        """Check that no column has two roles, and that each monotone column is an input with one direction."""
        for name in target_and_weights:
            if name in self.columns or target_and_weights.count(name) > 1:
                raise InvalidConfig(
                    f"{name!r} can be only one of the target, the weights and an input; remove it", column=name
                )
        if not self.columns:  # The default inputs are not known yet.
            return
        monotone = (*self.increasing, *self.decreasing)
        for name in monotone:
            if name not in self.columns or monotone.count(name) > 1:
                raise InvalidConfig(f"{name!r} must be an input, and either increasing or decreasing; correct it")

    def subject(self) -> str:
        """Return the study's title."""
        return f"Boosted trees for {self.target}"

    def detail(self) -> str:
        """Return what the model shows of single rows."""
        return "a member that knows a person's inputs can guess the target from the model, above all a rare one"

    def check(self, rows: Rows) -> None:
        """Check the target, the weights, and the monotone columns."""
        target = rows[self.target]
        if target.levels and self.predicts == "number":
            raise InvalidConfig(
                f"the target {self.target!r} holds text or listed values; remove --predicts number",
                settings=("predicts",),
            )
        if target.levels:
            target.verify_listed()
        if self.weights:
            verify_rows(rows[self.weights].numbers() < 0, f"the weight {self.weights!r} is negative", "correct them")
        classes = len(_classes_of(target))
        if wrong := [name for name in (*self.increasing, *self.decreasing) if rows[name].levels or classes > 2]:
            raise InvalidConfig(f"{wrong[0]!r} cannot be monotone: that is for numbers, and at most two classes")

    def warnings(self, rows: Rows) -> list[str]:
        """Return a warning if the model has many leaves for this member's rows."""
        models = len(np.unique(rows[self.by].values)) if self.by else 1  # --by fits a model for each of its values.
        leaves = models * self.trees * 2**self.depth
        if leaves <= LEAVES_PER_ROW * count(rows):
            return []
        return [
            f"the model can have {leaves:,} leaves, and this member has {count(rows):,} rows, so others can guess "
            "many of their targets; fewer --trees or a lower --depth show less"
        ]

    def compute(self, member: StudyMember, rows: Rows) -> Circuit[Answer]:  # type: ignore[override]  # `on_shares`
        """Return the model, its loss, and the importance of its columns."""
        classes = _classes_of(rows[self.target])
        if len(classes) == 1:
            raise NoAnswer(f"the target {self.target!r} is the same in all rows; name another --target")
        examples = self._examples(rows, classes)
        objective = yield from pooled_objective(
            member, self.target, examples.y, examples.weights, examples.is_held, len(classes)
        )
        _, held_rows = objective.rows
        if self.patience and not held_rows:
            raise NoAnswer("no row is held out, so --patience has no loss to watch; raise --held-out")
        terms = self._terms(member, objective)
        roles = roles_among(member.place, member.members, self.colluders)
        trained = yield from train(member, roles, terms, objective, examples)

        is_category = tuple(levels > 0 for levels in examples.levels)
        forest = Forest(self.columns, is_category, len(classes), objective.base, trained.trees)
        target = Part(column=self.target)
        described = about("trees", rows, self.columns, target, classes=classes, held_out=self._held_out_share())
        tables, plots = self._figures(member, forest, objective, trained)
        notes = self._notes(classes, terms.rules, objective, trained)
        answer = Answer(tables, notes, plots, {MODEL_FILE: Fitted(described, forest).to_file()})
        return answer.with_own_warnings(self._blocked_warnings(trained.blocked, member.min_rows))

    def _blocked_warnings(self, blocked: dict[int, int], min_rows: int) -> list[str]:
        if not blocked:
            return []
        names = ", ".join(self.columns[column] for column in sorted(blocked))
        problem = f"Rare values of {names} say much about the target here, but have too few rows for a leaf"
        counted = min(blocked.values())
        if self.leaf_rows > min_rows and counted > min_rows:
            return [f"{problem}. With --leaf-rows {min_rows} the trees can use them, and show more."]
        floor = max(min(counted, min_rows) // 2, 1)
        return [f"{problem}. With --leaf-rows {floor} --min-rows {floor} the trees can use them, and show more."]

    def _held_out_share(self) -> float:
        if self.patience and not self.held_out:
            return HELD_OUT
        return self.held_out

    def _examples(self, rows: Rows, classes: list[str]) -> Examples:
        """Return this member's rows as arrays for the training. A class is given by its position in `classes`."""
        target = rows[self.target]
        y = target.values
        if classes:
            class_of_level = [classes.index(level) for level in target.listed_levels]
            y = target.recoded([*class_of_level, math.nan])  # A last level stands for all unlisted values.
        columns = [rows[name].values for name in self.columns]
        is_held = np.zeros(count(rows), bool)
        if share := self._held_out_share():
            is_held = held_out(columns, share)
        weights = rows[self.weights].numbers() if self.weights else np.ones(len(y))
        return Examples(columns, [len(rows[name].levels) for name in self.columns], y, weights, is_held)

    def _terms(self, member: StudyMember, objective: Objective) -> TrainingTerms:
        """Return the options as the training takes them."""
        # The training divides the rows' weights by `weight_scale`. l2 is in the same unit, so it is divided, too.
        l2 = min(max(self.l2 / objective.weight_scale, LEAST_L2), LARGEST_L2)
        rules = GrowthRules(self.trees, self.depth, self.rate, l2, floor=max(self.leaf_rows, member.min_rows))
        directions = dict.fromkeys(self.increasing, 1) | dict.fromkeys(self.decreasing, -1)
        monotone = [directions.get(name, 0) for name in self.columns]
        return TrainingTerms(rules, self.bins, monotone, self.patience)

    def _figures(
        self, member: StudyMember, forest: Forest, objective: Objective, trained: Trained
    ) -> tuple[list[Table], list[Plot]]:
        """Return the tables and plots of the answer: the columns' importance, the fit, and this member's losses."""
        measured_rows = "held-out" if _has_held_out_rows(trained) else "training"
        loss_name = f"{measured_rows} log loss" if forest.classes else f"{measured_rows} RMSE"
        gains = sorted(zip(self.columns, forest.gains(), strict=True), key=lambda pair: -pair[1])
        training_rows, held_rows = objective.rows
        trees_per_class = len(forest.trees) // forest.width
        fit = [training_rows, held_rows, trees_per_class, trained.loss]
        tables = [
            Table("importance", "Importance", ["column", "share of the gain"], gains),
            Table("fit", "Fit", ["rows", "held out", "trees", loss_name], [fit]),
        ]
        bars = Series("", [gain for _, gain in gains], names=[name for name, _ in gains])
        plots = [Plot("importance", "Importance", "bars", "share of the gain", "", [bars])]
        if _has_held_out_rows(trained):
            losses = trained.own_losses  # of this member's held-out rows, after 0, 1, 2, ... trees
            title = "Loss of the member's own rows; it is not sent"
            lines = [[trees, loss, member.name] for trees, loss in enumerate(losses)]
            tables.append(Table("losses", title, ["trees", loss_name, "member"], lines, is_shown=False, is_own=True))
            curve = Series(member.name, range(len(losses)), losses)
            plots.append(Plot("losses", title, "lines", "trees", loss_name, [curve]))
        return tables, plots

    def _notes(self, classes: list[str], rules: GrowthRules, objective: Objective, trained: Trained) -> list[str]:
        predicted = f"the classes {','.join(classes[:MAX_CLASSES_NAMED])}" if classes else "a number"
        notes = [f"The model predicts {predicted}."]
        if not _has_held_out_rows(trained):
            notes.append("No rows were held out, so the loss looks better than it is; see --patience and --held-out.")
        if not trained.has_room:  # The rows are few compared with `floor`, the least size of a leaf.
            notes.append(
                Caution(
                    f"Many splits are blocked, because they would leave fewer than {rules.floor} rows of "
                    "other members in a leaf. Rows with a nearly certain target hardly count. "
                    "A lower --leaf-rows allows more splits, and shows more."
                )
            )
        if (l2 := rules.l2 * objective.weight_scale) > self.l2:
            notes.append(f"l2 is raised to {l2:g}, about a quarter of a row's mean weight.")
        if rules.floor > self.leaf_rows:
            notes.append(f"A leaf has at least {rules.floor} rows, as min_rows requires.")
        return notes


def _has_held_out_rows(trained: Trained) -> bool:
    """Return whether any member has held rows out. Only then does the training record losses."""
    return bool(trained.own_losses)


def _classes_of(target: Column) -> list[str]:
    """Return the names of a target's classes; none for a number. Of two, a word for yes comes last."""
    classes = list(target.listed_levels)
    if len(classes) == 2:
        classes.sort(key=lambda name: name.casefold() in EVENTS)
    return classes
