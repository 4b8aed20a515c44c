"""The candidate splits of joint trees: yes/no *questions* about one member's columns, such as "age >= 40?".

Each member makes its questions alone, from its rows in training. Only questions with enough people on both sides are
allowed; one person may have several rows. The trees then choose among the questions of both members on secret shares
(`scores.py`). They compare each question's *score*: the absolute sum of the residuals of the rows on one of its sides.

A *run* is a list of questions of which each "yes" implies "yes" to all before it, such as the rising cuts of a number.
A level of a category, and "is it missing?", are runs of one question. The other member learns only the runs' lengths.
"""

from dataclasses import dataclass
from functools import cached_property

import numpy as np
import scipy.sparse

from p2pfl.core.errors import RoundFailed
from p2pfl.crypto.draws import Array
from p2pfl.vertical.inputs import inputs_of
from p2pfl.vertical.rows.sample import Sample
from p2pfl.vertical.tree_models import Question

MAX_CUTS = 31
"""The most cuts of one column. With 15, trees lost 0.002 AUC on average over six real tables, and 0.01 on one."""
MAX_QUESTIONS = 32_768
"""The most questions of a member. For the encrypted product the other member keeps 16 kB for each: 512 MiB in all."""
MAX_CELLS = 100_000_000
"""The most rows times columns of a member: 2 GB, at 20 bytes each."""
FACTOR_BITS = 8
"""The bits of a factor; see `factors_of`."""
FACTOR_UNIT = 16
"""Factors are multiplied by this before they are rounded to whole numbers."""
ABOVE_ALL_NUMBERS = float(np.finfo(np.float32).max)


@dataclass(frozen=True)
class Candidates:
    """A member's questions.

    Attributes:
        runs: the questions, in runs. A question's *number* is its index when all runs are concatenated.
        x: the member's rows, [columns, rows]; those in training come first.
        training_rows: how many these are.
    """

    runs: list[list[Question]]
    x: Array
    training_rows: int

    @cached_property
    def questions(self) -> list[Question]:
        """All questions, by their numbers."""
        return [question for run in self.runs for question in run]

    @property
    def run_lengths(self) -> tuple[int, ...]:
        """The number of questions in each run."""
        return tuple(len(run) for run in self.runs)

    @cached_property
    def yes_shares(self) -> Array:
        """For each question, the share of the rows in training that say yes."""
        x = self.x[:, : self.training_rows]
        return np.array([question.of(x).mean() for question in self.questions])

    def matrix(self) -> scipy.sparse.csr_array:
        """Return the sparse matrix by which trees multiply the residuals, int8 [questions, rows in training].

        Each question marks the rows on its `_smaller_side`. Successive questions of a run mark nearly the same rows, so
        a question's line has only the difference from the next one. Adding up the lines to the run's end undoes that:

            ages         20 30 40 50 60     line in the matrix
            age >= 50?    0  0  0  1  1     0  0  0  1  0
            age >= 60?    0  0  0  0  1     0  0  0  0  1
        """
        x = self.x[:, : self.training_rows]
        blocks = [scipy.sparse.csr_array((0, self.training_rows), dtype=np.int8)]  # There may be no run.
        for run in self.runs:
            sides = np.array([_smaller_side(question.of(x)) for question in run])
            next_sides = np.concatenate([sides[1:], np.zeros_like(sides[:1])])
            blocks.append(scipy.sparse.csr_array(sides - next_sides))
        return scipy.sparse.csr_array(scipy.sparse.vstack(blocks))


def _smaller_side(answers: Array) -> Array:
    """Mark the rows that give the rarer answer, int8 [rows]: with 1 if that is yes, or -1 if it is no. Others get 0.

    A node's residuals add up to about 0, so their sum over the yes side is minus that over the no side, and either
    gives the score. Each row adds a rounding error, so the side with fewer rows is taken.
    """
    flags = answers.astype(np.int8)
    return flags - 1 if answers.mean() > 0.5 else flags


def factors_of(yes_shares: Array) -> Array:
    """Return the whole number by which each question's score is multiplied: the inverse deviation of its answers.

    Without it, a question that splits off few rows would have a small sum, and could not compete with an even split.
    """
    deviations = np.sqrt(yes_shares * (1 - yes_shares))
    factors = np.rint(FACTOR_UNIT / deviations).clip(max=2**FACTOR_BITS - 1)
    return np.asarray(factors, np.int64)


def candidates_of(sample: Sample, min_people: int, max_cuts: int = MAX_CUTS) -> Candidates:
    """Return a partner's questions. At least `min_people` are on each side of one, and between two cuts of a number.

    Raises:
        RoundFailed: the partner has too many columns.
    """
    training_rows = sample.training.stop
    too_many = f"{len(sample.x):,} columns are too many for trees on {training_rows:,} rows; choose fewer"
    if training_rows * len(sample.x) > MAX_CELLS:
        raise RoundFailed(too_many)
    person_of_row = sample.persons_in(sample.training)
    runs = []
    for column in range(len(sample.x)):
        runs += _runs_of_column(sample, column, person_of_row, min_people, max_cuts)
    candidates = Candidates(runs, sample.x, training_rows)
    if len(candidates.questions) > MAX_QUESTIONS:
        raise RoundFailed(too_many)
    return candidates


def best_candidates(sample: Sample, min_people: int, gains: Array) -> tuple[Candidates, int]:
    """Return the label holder's questions, and for how many of its columns there was no room.

    `gains` [columns] says how useful each column was in the trees that the label holder has grown alone. Columns are
    taken in that order, while they fit into `MAX_CELLS` and `MAX_QUESTIONS`. The others still count, since the joint
    trees are added to those that were grown alone.
    """
    training_rows = sample.training.stop
    person_of_row = sample.persons_in(sample.training)
    best_first = sorted(range(len(sample.x)), key=lambda column: -gains[column])
    runs_by_column = {}
    questions = 0
    for column in best_first[: MAX_CELLS // training_rows]:
        its_runs = _runs_of_column(sample, column, person_of_row, min_people, MAX_CUTS)
        questions += sum(map(len, its_runs))
        if questions > MAX_QUESTIONS:
            break
        runs_by_column[column] = its_runs
    # Partners learn the runs' lengths. In the order of the gains, these would tell which kinds of column matter.
    runs = [run for column in sorted(runs_by_column) for run in runs_by_column[column]]
    return Candidates(runs, sample.x, training_rows), len(sample.x) - len(runs_by_column)


def _runs_of_column(
    sample: Sample, column: int, person_of_row: Array, min_people: int, max_cuts: int
) -> list[list[Question]]:
    values = sample.x[column, sample.training]
    if level_count := sample.levels[column]:
        return _runs_of_category(column, values, level_count, person_of_row, min_people)
    return _runs_of_number(column, values, person_of_row, min_people, max_cuts)


def _runs_of_number(
    column: int, values: Array, person_of_row: Array, min_people: int, max_cuts: int
) -> list[list[Question]]:
    """Return up to two runs: the cuts, to which a missing value says no, and the question whether it is missing."""
    as_compared = values.astype(np.float32).astype(float)  # A question compares float32, so its cut must be one.
    # The binning of scorecards chooses the cuts. It gets a table of this one column, which as a number has 0 levels.
    inputs = inputs_of(as_compared[None], [0], min_people, max_cuts, person_of_row)
    cuts = [each.at for each in inputs if each.kind == "from"]  # Such an input means "value >= at".
    runs = []
    if cuts:
        runs.append([Question(column=column, at=cut, is_level=False, if_missing=False) for cut in cuts])
    if any(each.kind == "missing" for each in inputs):
        runs.append([Question(column=column, at=ABOVE_ALL_NUMBERS, is_level=False, if_missing=True)])
    return runs


def _runs_of_category(
    column: int, values: Array, level_count: int, person_of_row: Array, min_people: int
) -> list[list[Question]]:
    """Return a run for each level with enough people in it and outside it. Being missing is a level after the last."""
    missing = level_count
    row_weights = 1 / np.bincount(person_of_row)[person_of_row]  # All rows of a person together count as 1.
    level_of_row = np.nan_to_num(values, nan=missing).astype(int)
    people_in_level = np.bincount(level_of_row, row_weights)
    people_outside = people_in_level.sum() - people_in_level
    smaller_sides = np.minimum(people_in_level, people_outside).round(6)  # Sums of fractions have rounding errors.
    levels = np.flatnonzero(smaller_sides >= min_people).tolist()
    return [[Question(column=column, at=float(level), is_level=True, if_missing=level == missing)] for level in levels]
