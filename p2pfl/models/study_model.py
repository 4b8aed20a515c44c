"""The model of a study at one member: predictions with reasons, its quality, and the importance of its columns."""

import math
import statistics
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.study import Array
from p2pfl.learning.evaluation import Evaluation, evaluation_of, ranking
from p2pfl.models.cutoffs import Cutoff, cutoff_for
from p2pfl.models.importance import MAX_ROWS, SEED, SHUFFLES, Importance, Importances
from p2pfl.models.predictions import Answers, Predictions, predictions_of
from p2pfl.models.quality import Measured, Quality
from p2pfl.models.reasons import reason_columns
from p2pfl.studies.files import rows_of
from p2pfl.studies.fitted import Additive, Fitted
from p2pfl.studies.formula import matches, parse_filter
from p2pfl.studies.rows import held_out
from p2pfl.tables.read_options import NO_OPTIONS, ReadOptions
from p2pfl.tables.table import Table, read_table

Inputs = dict[str, Array]
CHUNK = 1 << 22
"""Effects that are computed at a time."""


@dataclass(frozen=True)
class _Labelled:
    x: Inputs
    truth: Array
    source: str
    left_out: Mapping[str, int]
    notes: tuple[str, ...]


@dataclass(frozen=True)
class StudyModel:
    """A model of a study. Its methods raise `InvalidConfig` if a file cannot be used.

    Attributes:
        owner: whose model it is, for titles.
        options: how that member's files are read.
        own: reads the table that it gave to the study, and returns the study's filter; None after a rehearsal.
    """

    fitted: Fitted
    owner: str = "the study"
    options: ReadOptions = NO_OPTIONS
    own: Callable[[], tuple[Table, str]] | None = None

    def _scorable(self, table: Table) -> tuple[Inputs, dict[int, str]]:
        """Return the model's inputs, and why rows have no prediction."""
        x, problems = self.fitted.inputs(rows_of(table)), dict(table.problems)
        for why, rows in self.fitted.body.problems(x).items() if isinstance(self.fitted.body, Additive) else ():
            problems = dict.fromkeys(np.flatnonzero(rows).tolist(), why) | problems
        return x, problems

    def predict(self, data: Path, keep: Sequence[str], cutoff: Cutoff | None, reasons: int) -> Predictions:
        """Score the rows of a file, as `p2pfl.models.predictions.predict_file` does. A scorecard adds `points`."""
        about, body = self.fitted.about, self.fitted.body
        table = read_table(data, about.columns, self.options, texts=keep or None, every_row=True)
        x, problems = self._scorable(table)
        sound = np.delete(np.arange(len(table)), list(problems))
        x = _take(x, sound)
        margins = self.fitted.margins(x, len(sound))
        found = self.fitted.from_margins(margins)
        labels, answers = np.zeros(len(sound), int), Answers()
        if about.classes:
            labels = found.argmax(1) if cutoff is None else (found[:, 1] >= cutoff.value).astype(int)
            answers["label"] = [about.classes[label] for label in labels.tolist()]
            answers |= {f"p({name})": found[:, place] for place, name in enumerate(about.classes)}
        else:
            answers[f"prediction{f' ({about.target.function})' * bool(about.target.function)}"] = found
        if isinstance(body, Additive) and about.kind == "scorecard":
            answers["points"] = sum(((t.points or 0) * body.product(t, x) for t in body.terms), np.zeros(len(sound)))
        if reasons:
            parts = np.array_split(np.arange(len(sound)), 1 + margins.size * len(x) // CHUNK)
            effects = np.concatenate([self._effects(_take(x, rows), labels[rows]) for rows in parts])
            answers |= reason_columns(effects, [*x], reasons, is_number=not about.classes)
        kept = {name: cells for name, cells in table.texts.items() if keep or name != about.target.column}
        return predictions_of(answers, len(table), problems, kept, table.notes)

    def _effects(self, x: Inputs, labels: Array) -> Array:
        """Return each column's effect [rows, columns] on the margin of each row's label, against the other classes."""
        effects, classes = self.fitted.effects(x, len(labels)), len(self.fitted.about.classes)
        if classes <= 2:
            return effects[..., 0] * (2 * labels[:, None] - 1 if classes else 1)
        own = effects[np.arange(len(labels)), :, labels]
        return np.asarray(own - (effects.sum(2) - own) / (classes - 1))

    def _labelled(self, data: Path | None) -> _Labelled:
        about, target = self.fitted.about, self.fitted.about.target.column
        if data is not None:
            table = read_table(data, {**about.columns, target: about.target_terms}, self.options, every_row=True)
            source, where = f"rows of {data}", ""
        elif self.own is None:
            raise InvalidConfig("a study's folder has no rows; name a table with the target, or use --job")
        else:
            (table, where), source = self.own(), "held-out rows" if about.held_out else "rows that it was trained on"
        rows, (x, problems) = rows_of(table), self._scorable(table)
        truth = self.fitted.truth(rows[target])
        problems = (
            dict.fromkeys(np.flatnonzero(~np.isfinite(truth)).tolist(), "the target is missing or unknown") | problems
        )
        is_used = np.all([np.ones(len(table), bool), *(matches(each, rows) for each in parse_filter(where))], 0)
        left_out = Counter(why for row, why in problems.items() if is_used[row])
        is_used[list(problems)] = False
        if data is None and about.held_out:
            is_used[is_used] = held_out([*_take(x, is_used).values()], about.held_out)
        if not is_used.any():
            raise InvalidConfig(f"none of the {source} can be measured: {min(left_out, default='there are none')}")
        return _Labelled(_take(x, is_used), truth[is_used], source, dict(left_out.most_common()), table.notes)

    def _outputs(self, x: Inputs, rows: int) -> Array:
        return self.fitted.from_margins(self.fitted.margins(x, rows))

    def cutoff(self, wanted: str) -> Cutoff:
        """Return the cut-off that a number or a rule gives."""

        def examples() -> tuple[Array, Array, str]:
            if self.own is None:
                raise InvalidConfig(f"--cutoff {wanted}: needs a member's own rows; give a number, or use --job")
            found = self._labelled(None)
            return self._outputs(found.x, len(found.truth))[:, 1], found.truth == 1, found.source

        return cutoff_for(wanted, len(self.fitted.about.classes), examples)

    def measure(self, data: Path | None) -> Measured:
        """Measure the model on a table, or on the member's own rows."""
        file, classes = self._labelled(data), self.fitted.about.classes
        found, truth = self._outputs(file.x, len(file.truth)), file.truth
        figures: Evaluation | dict[str, float]
        figures = evaluation_of(found.argmax(1), found, truth.astype(int)) if classes else _errors(found, truth)
        scores, positive = (found[:, 1], truth == 1) if len(classes) == 2 else (None, None)
        quality = Quality(figures, scores)
        return Measured(
            self.owner, classes, quality, None, len(truth), positive, file.source, file.left_out, file.notes
        )

    def importance(self, data: Path | None, watch: Callable[[int, int], None]) -> Importances:
        """Measure how far the AUC, the accuracy or R^2 falls if a column's cells are shuffled."""
        file, classes, draw = self._labelled(data), len(self.fitted.about.classes), np.random.default_rng(SEED)
        chosen = draw.permutation(len(file.truth))[:MAX_ROWS]
        file = replace(file, x=_take(file.x, chosen), truth=file.truth[chosen])

        def metric(x: Inputs) -> float:
            found = self._outputs(x, len(chosen))
            if classes == 2:
                return ranking(file.truth == 1, found[:, 1]).auc
            return float((found.argmax(1) == file.truth).mean()) if classes else _errors(found, file.truth)["r2"]

        name, value, columns = {0: "r2", 2: "auc"}.get(classes, "accuracy"), metric(file.x), list[Importance]()
        if math.isnan(value):
            raise InvalidConfig(f"the {file.source} have no {name}, because all have the same target; name others")
        for column, values in file.x.items():
            drops = [value - metric(file.x | {column: draw.permutation(values)}) for _ in range(SHUFFLES)]
            columns.append(Importance(column, statistics.fmean(drops), statistics.stdev(drops)))
            watch(len(columns), len(file.x))
        ordered = tuple(sorted(columns, key=lambda each: -each.drop))
        return Importances(self.owner, name, value, len(chosen), ordered, file.left_out, file.notes)


def _take(x: Inputs, rows: Array) -> Inputs:
    return {name: values[rows] for name, values in x.items()}


def _errors(found: Array, truth: Array) -> dict[str, float]:
    error, variance = float(((found - truth) ** 2).mean()), float(truth.var())
    return {"r2": 1 - error / variance if variance else math.nan, "rmse": math.sqrt(error)}
