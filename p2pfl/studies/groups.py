"""Supports `--by COLUMN`, which repeats a study for each *level*, or value, of a categorical column.

`Study.run` first removes what would disclose single rows, with `without_rare_levels` and `without_rare_numbers`. Then
`answer_by_group` runs the study in each group, and merges the answers. A level is *small* if so few rows have it that a
member, after subtracting its own, would learn about a few persons (`mpc/small_cells.py`). Functions that return
`Sums` are generators: each `yield from` computes masked sums with the other members.
"""

import itertools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

import numpy as np

from p2pfl.mpc.small_cells import has_rows, small_cells
from p2pfl.mpc.study import NoAnswer, StudyMember, Sums
from p2pfl.studies.answer import MODEL_FILE, Answer, Caution, Table, note_about
from p2pfl.studies.disclosure import LOWER_MIN_ROWS, few_rows_differ, small_cells_of
from p2pfl.studies.rows import Column, Rows, count, take


class HiddenColumn(Column):
    """A column whose values were all made missing to protect a few rows. Answers show its figures as hidden."""


def answer_by_group(
    member: StudyMember, rows: Rows, by: str, compute: Callable[[StudyMember, Rows], Sums[Answer]], rare: Sequence[str]
) -> Sums[Answer]:
    """Run `compute` for each large group, and return the answers as one.

    `rare` has the names of the levels and columns that the caller has removed from `rows`. A note lists them.

    Raises:
        NoAnswer: no group has an answer.
    """
    groups, notes = yield from large_groups(member, rows, by)
    if rare:
        notes.append(Caution(f"Left out of all groups for too few rows: {', '.join(rare)}."))
    answers = {}
    # Derive 32 bytes for each group from the member's secret seed, so that no group repeats another's random draws.
    secrets = np.frombuffer(member.expand(member.secret, 32 * len(groups)), np.uint8).reshape(-1, 32)
    for (level, group), secret in zip(groups.items(), secrets, strict=True):
        try:
            answers[level] = yield from compute(replace(member, secret=secret.tobytes()), group)
        except NoAnswer as error:  # The other groups still get their answers.
            notes.append(Caution(f"No answer for {by} = {level}: {error}."))
    if not answers:
        raise NoAnswer(" ".join(notes))
    return side_by_side(by, answers, notes)


def large_groups(member: StudyMember, rows: Rows, by: str) -> Sums[tuple[dict[str, Rows], list[str]]]:
    """Return this member's rows for each level of `by` that is neither small nor empty, and a note on small ones.

    Raises:
        NoAnswer: there is no such level.
    """
    column = rows[by]
    # The groups' sizes are tested, but never revealed. If an answer hides one count within a group, anybody could get
    # it by subtracting the shown counts from the group's size.
    is_small = yield from small_cells(member, column.counts())
    is_used = yield from has_rows(member, np.where(is_small, 0, column.counts()))
    if not is_used.any():
        raise NoAnswer(f"each value of {by!r} has too few rows; leave --by out, or {LOWER_MIN_ROWS}")
    groups = {level: take(rows, column.values == at) for at, level in enumerate(column.levels) if is_used[at]}
    notes: list[str] = []
    if is_small.any():
        notes.append(
            Caution(f"Left out for too few rows: {by} = {', '.join(itertools.compress(column.levels, is_small))}.")
        )
    return groups, notes


def without_rare_levels(member: StudyMember, rows: Rows, categories: Sequence[str]) -> Sums[tuple[Rows, list[str]]]:
    """Return the rows that have no small level in these columns, and the names of the small levels.

    For example, if only two patients have a diagnosis, the one group whose answer mentions it would be theirs.
    """
    columns = [rows[name] for name in categories]
    small = yield from small_cells_of(member, [column.counts() for column in columns])
    rare = []
    is_kept = np.ones(count(rows), bool)
    for column, is_small in zip(columns, small, strict=True):
        rare += [f"{column.name} = {level}" for level in itertools.compress(column.levels, is_small)]
        has_small_level = column.recoded(is_small.tolist()) == 1  # A row without a value gives NaN, and stays.
        is_kept &= ~has_small_level
    return take(rows, is_kept), rare


def without_rare_numbers(
    member: StudyMember, rows: Rows, numbers: Sequence[str], required: Sequence[str]
) -> Sums[tuple[Rows, list[str]]]:
    """Hide the columns among `numbers` that are constant but for a few rows. Return the rows, and the names of these.

    Otherwise the column would vary only in the groups of these few rows, and so reveal which groups they are in.

    Raises:
        NoAnswer: such a column is `required`.
    """
    few_differ = yield from few_rows_differ(member, [rows[name].present() for name in numbers])
    columns = dict(rows)
    rare = []
    for name in itertools.compress(numbers, few_differ):
        if name in required:
            raise NoAnswer(f"too few rows differ from the others in {name}; leave the column out")
        columns[name] = HiddenColumn(name, np.full(count(rows), np.nan), rows[name].terms)
        rare.append(f"the column {name}")
    return columns, rare


def side_by_side(by: str, answers: Mapping[str, Answer], notes: Sequence[str]) -> Answer:
    """Return the answers of the levels of `by` as one, after the given `notes`. Files get their group's number."""
    first = next(iter(answers.values()))
    common_notes = [note for note in first.notes if all(note in answer.notes for answer in answers.values())]
    notes = [*notes, *common_notes]
    plots = []
    models = {}
    own_warnings = []
    for number, (level, answer) in enumerate(answers.items(), 1):
        group = f"{by} = {level}"
        notes += [note_about(group, note) for note in answer.notes if note not in common_notes]
        own_warnings += [f"{group}: {warning}" for warning in answer.own_warnings]
        plots += [replace(plot, name=f"{plot.name}-{number}", title=f"{plot.title}, {group}") for plot in answer.plots]
        if answer.models:
            models[f"model-{number}.json"] = answer.models[MODEL_FILE]
            notes.append(f"The model for {group} is model-{number}.json.")
    return Answer(_stacked_tables(by, answers), notes, plots, models).with_own_warnings(own_warnings)


def _stacked_tables(by: str, answers: Mapping[str, Answer]) -> list[Table]:
    """Return the groups' tables with the group in front. Those with the same name and columns become one."""
    stacked: dict[tuple[str, tuple[str, ...]], Table] = {}  # by the table's name and its columns
    for number, (level, answer) in enumerate(answers.items(), 1):
        for table in answer.tables:
            key = (table.name, tuple(table.columns))
            if key not in stacked:
                is_name_taken = any(other_name == table.name for other_name, _ in stacked)
                name = f"{table.name}-{number}" if is_name_taken else table.name
                stacked[key] = replace(table, name=name, columns=[by, *table.columns], rows=[])
            lines = [[level, *line] for line in table.rows]
            stacked[key] = replace(stacked[key], rows=[*stacked[key].rows, *lines])
    return list(stacked.values())
