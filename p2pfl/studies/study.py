"""What all studies have in common: their terms, the check of a member's own rows, filters and groups."""

import itertools
from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Annotated, Any, ClassVar, NamedTuple, Self

import numpy as np
from pydantic import AfterValidator, Field, ValidationError, model_validator

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import Settings
from p2pfl.core.study import MAX_MEMBERS, NoAnswer, StudyMember, Sums
from p2pfl.core.table_terms import ColumnTerms
from p2pfl.core.text import printable
from p2pfl.crypto.small_cells import few, has_rows
from p2pfl.studies.answer import MODEL_FILE, Answer, Table
from p2pfl.studies.formula import matches, parse_filter
from p2pfl.studies.pooled import counts_shown, few_differ, joined, split_like
from p2pfl.studies.rows import Rows, count, take, verify_size

MAX_COLUMNS, MAX_LEVELS, MAX_GROUPS, MAX_MIN_ROWS = 2000, 254, 50, 100


def _distinct(names: tuple[str, ...]) -> tuple[str, ...]:
    if len(set(names)) < len(names):
        raise ValueError(f"has {next(name for name in names if names.count(name) > 1)!r} twice; remove one")
    return names


Name = Annotated[str, Field(min_length=1, max_length=200)]
MaybeName = Annotated[str, Field(max_length=200)]
Names = Annotated[tuple[Name, ...], Field(max_length=MAX_COLUMNS, strict=False), AfterValidator(_distinct)]
Levels = Annotated[
    tuple[Name, ...], Field(min_length=1, max_length=MAX_LEVELS, strict=False), AfterValidator(_distinct)
]
Positive = Annotated[MaybeName, Field(description="The value of the outcome that is the event, if not 1 or yes.")]
Usable = Callable[[], Mapping[str, ColumnTerms]]
"""Reads a table, and returns its columns that are no keys or free text."""


class Needs(NamedTuple):
    """The columns that a study reads. Each may stand in several of these.

    Attributes:
        columns: those that may have missing values.
        complete: rows that lack one of these are left out.
        categories: those that are read as categories even if they hold numbers.
        outcomes: categories of which the proposal lists even rare values.
        target: an outcome if it has few values, and else a number.
    """

    columns: tuple[str, ...] = ()
    complete: tuple[str, ...] = ()
    categories: tuple[str, ...] = ()
    outcomes: tuple[str, ...] = ()
    target: str = ""

    def names(self) -> tuple[str, ...]:
        """Return all columns, each once."""
        return tuple(dict.fromkeys([*self.columns, *self.complete]))


@dataclass(frozen=True)
class Prepared:
    """The rows that a member brings to a study, and how many it leaves out for missing values."""

    rows: Rows
    dropped: int


class Study(Settings):
    """The terms of a study, and how it is computed. A new one is a subclass in `kinds/`, and a line in `catalog.py`.

    Its fields become the options of its command, and its docstring the help.

    Attributes:
        kind: its name in commands, proposals and policies.
        reveals: what every member learns from it, for the proposal.
        compares_groups: whether `compute` handles `by` itself. Otherwise it runs once for each group.
    """

    kind: ClassVar[str]
    reveals: ClassVar[str]
    compares_groups: ClassVar[bool] = False

    where: Annotated[str, Field(description="Only rows that meet this, e.g. \"year >= 2020 and job != 'none'\".")] = ""
    by: Annotated[MaybeName, Field(description="The column that divides the rows into groups.")] = ""
    levels: Annotated[
        dict[Name, Levels],
        Field(max_length=MAX_COLUMNS, description="All values of a category, the reference first: COLUMN=A,B,C."),
    ] = Field(default_factory=dict)
    min_rows: Annotated[
        int, Field(ge=1, le=MAX_MIN_ROWS, description="The fewest rows of other members behind any number.")
    ] = 5
    colluders: Annotated[int, Field(ge=1, le=30, description="So many members together learn no other's sums.")] = 1
    open_sums: Annotated[bool, Field(description="Allow so few members that they learn each other's sums.")] = False

    def __init__(self, formula: str | None = None, /, **terms: Any) -> None:
        """Check the terms; a formula may come first.

        Raises:
            InvalidConfig: they are not valid.
        """
        try:
            super().__init__(**terms, **({} if formula is None else {"formula": formula}))
        except ValidationError as error:
            first = error.errors(include_url=False)[0]
            why = first["msg"].removeprefix("Value error, ").replace("Tuple", "List").replace("tuple", "list")
            if first["type"] == "extra_forbidden":
                why = f"unknown key; the known keys are {', '.join(type(self).model_fields)}"
            where = "".join(f"{part}: " for part in first["loc"][:1])
            raise InvalidConfig(printable(f"{self.kind}: {where}{why[:1].lower()}{why[1:]}")) from error

    @model_validator(mode="after")
    def _check_terms(self) -> Self:
        if self.by in self.needs().names():
            raise ValueError(f"{self.by!r} divides the rows, and so cannot be studied too; remove it from one of them")
        parse_filter(self.where)
        return self

    @abstractmethod
    def needs(self) -> Needs:
        """Return the columns that the study reads, without those of `where` and `by`."""

    @abstractmethod
    def subject(self) -> str:
        """Return what is asked, in a few words."""

    @abstractmethod
    def compute(self, seat: StudyMember, rows: Rows) -> Sums[Answer]:
        """Return the answer for this member's prepared rows. In a group it may have none."""

    def check(self, rows: Rows) -> None:
        """Raise `InvalidConfig` if a member's own rows do not fit. This runs before it approves."""

    def needs_person(self) -> str:
        """Return why no policy may approve the study; empty if one may."""
        return self.detail()

    def detail(self) -> str:
        """Return which small cells the study shows; empty if it hides them."""
        return ""

    def expressions(self) -> tuple[str, ...]:
        """Return what selects rows, word for word. A policy must list all of it."""
        levels = (f"{name}={','.join(values)}" for name, values in self.levels.items())
        return tuple(each for each in (self.where, self.by, *levels) if each)

    def completed(self, usable: Usable) -> Self:
        """Return the terms with `columns` filled in, if the study has that key and it is empty."""
        if getattr(self, "columns", True):
            return self
        taken = {*self.needs().names(), self.by}
        if not (columns := [name for name in usable() if name not in taken]):
            raise InvalidConfig("the table has no further column that this study can use; name some with --columns")
        return self.changed(columns=columns)

    def changed(self, **terms: Any) -> Self:
        """Return a checked copy with other values."""
        return type(self)(**self.model_dump(exclude_unset=True) | terms)

    def to_json(self) -> dict[str, Any]:
        """Return the terms as a proposal or a job's file has them."""
        return {"kind": self.kind, **self.model_dump(mode="json")}

    def as_job(self) -> dict[str, Any]:
        """Return the terms that were given, for `p2pfl.Consortium.propose`. A data set may have a higher `min_rows`."""
        return {"kind": self.kind, **self.model_dump(mode="json", exclude_unset=True)}

    def all_needs(self) -> Needs:
        """Return `needs` with the columns of `where` and `by`, and the categories of `levels`."""
        own, by = self.needs(), (self.by,) * bool(self.by)
        filtered = (each.column for each in parse_filter(self.where))
        categories = (*own.categories, *own.outcomes, *by, *self.levels)
        return own._replace(columns=(*own.columns, *filtered), complete=(*own.complete, *by), categories=categories)

    def title(self) -> str:
        """Return what is asked, in one line."""
        return self.subject() + f", by {self.by}" * bool(self.by) + f", where {self.where}" * bool(self.where)

    def verify_members(self, members: int) -> None:
        """Check that so many members may run the study. One alone reveals nothing to anybody."""
        needed = self.colluders + 2
        if members > MAX_MEMBERS:
            raise InvalidConfig(f"a study may have at most {MAX_MEMBERS} members; invite fewer")
        if 1 < members < needed and self.detail():
            raise InvalidConfig(f"this study shows small cells, so it needs at least {needed} members, not {members}")
        if 1 < members < needed and not self.open_sums:
            who = "each of two members learns the other's sums" if members == 2 else "colluders learn another's sums"
            raise InvalidConfig(f"{who}; take at least {needed} members, or allow it with --open-sums")

    def prepare(self, rows: Rows) -> Prepared:
        """Return the rows that take part.

        Raises:
            InvalidConfig: they are too few, or do not fit. The message is for their owner only.
        """
        for comparison in parse_filter(self.where):
            rows = take(rows, matches(comparison, rows))
        needed, matching = self.all_needs().complete, count(rows)
        lacking = {name: np.isnan(rows[name].values) for name in needed}
        rows = take(rows, ~np.any([np.zeros(matching, bool), *lacking.values()], 0))
        if count(rows) < self.min_rows:
            why = " meet the filter" if self.where else " are there"
            if matching >= self.min_rows:
                why = f" have all values, and most lack {max(lacking, key=lambda name: lacking[name].sum())!r}"
            raise InvalidConfig(f"only {count(rows)} rows{why}; each member needs at least {self.min_rows}")
        if self.by and len(rows[self.by].levels) - 1 > MAX_GROUPS:
            raise InvalidConfig(f"column {self.by!r} has more than {MAX_GROUPS} values; divide the rows by another")
        for name, column in rows.items():
            verify_size(f"column {name!r}", column.values)
        self.check(rows)
        return Prepared(rows, matching - count(rows))

    def groups(self, seat: StudyMember, rows: Rows) -> Sums[tuple[dict[str, Rows], list[str]]]:
        """Return the rows of each group of `by` that is large enough, and a note if others are not."""
        column = rows[self.by]
        # No size is summed: less the open cells of its group, it would be the hidden one.
        is_small = yield from few(seat, column.counts())
        is_used = yield from has_rows(seat, column.counts() * ~is_small)
        found = {level: take(rows, column.values == at) for at, level in enumerate(column.levels) if is_used[at]}
        if not found:
            raise NoAnswer(f"each value of {self.by!r} has too few rows; divide the rows by another column")
        small = ", ".join(itertools.compress(column.levels, is_small))
        return found, [f"Left out for too few rows: {self.by} = {small}."] * bool(small)

    def run(self, seat: StudyMember, prepared: Prepared) -> Sums[Answer]:
        """Return the answer.

        Raises:
            NoAnswer: there is none.
        """
        seat.tell("adds up", 0, 0)
        (dropped,) = yield from counts_shown(seat, np.array([prepared.dropped]))
        if self.by and not self.compares_groups:
            answer = yield from self._for_each_group(seat, prepared.rows)
        else:
            answer = yield from self.compute(seat, prepared.rows)
        notes = [*answer.notes]
        if dropped:
            notes.append(f"Rows that lack a value are left out: {'a few' if dropped < 0 else f'{dropped:,}'}.")
        return replace(answer, title=self.title(), notes=notes)

    def _for_each_group(self, seat: StudyMember, rows: Rows) -> Sums[Answer]:
        # Which groups have rows with a rare value would show in their answers, and so the group of these rows.
        columns = [rows[name] for name in self.needs().names() if rows[name].levels and not self.detail()]
        counts, rare, is_kept = [each.counts() for each in columns], [], np.ones(count(rows), bool)
        for column, is_small in zip(columns, split_like((yield from few(seat, joined(counts))), counts), strict=True):
            rare += [f"{column.name} = {level}" for level in itertools.compress(column.levels, is_small)]
            is_kept &= column.recoded(is_small.tolist()) != 1
        rows, needs = {**take(rows, is_kept)}, self.needs()
        numbers = [name for name in needs.names() if not rows[name].levels and not self.needs_person()]
        for name in itertools.compress(numbers, (yield from few_differ(seat, [rows[n].present() for n in numbers]))):
            if name in needs.complete:
                raise NoAnswer(f"too few rows differ from the others in {name}; leave the column out")
            rows[name] = replace(rows[name], values=np.full(count(rows), np.nan))
            rare.append(f"the column {name}")
        groups, notes = yield from self.groups(seat, rows)
        notes += [f"Left out of all groups for too few rows: {', '.join(rare)}."] * bool(rare)
        answers = {}
        for level, own in groups.items():
            try:
                answers[level] = yield from self.compute(seat, own)
            except NoAnswer as error:  # One group does not take the others' answers with it.
                notes.append(f"No answer for {self.by} = {level}: {error}.")
        if not answers:
            raise NoAnswer(" ".join(notes))
        return _side_by_side(self.by, answers, notes)


def _side_by_side(by: str, answers: Mapping[str, Answer], notes: Sequence[str]) -> Answer:
    """Return the groups' answers as one. Tables with equal columns become one table, with the group in front."""
    tables: dict[tuple[str, ...], Table] = {}
    common = [note for note in next(iter(answers.values())).notes if all(note in a.notes for a in answers.values())]
    notes, plots, models = [*notes, *common], [], {}
    for number, (level, answer) in enumerate(answers.items(), 1):
        for each in answer.tables:
            name = f"{each.name}-{number}" if any(key[0] == each.name for key in tables) else each.name
            known = tables.get(
                (each.name, *each.columns), replace(each, name=name, columns=[by, *each.columns], rows=[])
            )
            tables[each.name, *each.columns] = replace(known, rows=[*known.rows, *([level, *row] for row in each.rows)])
        notes += [f"{by} = {level}: {note}" for note in answer.notes if note not in common]
        plots += [replace(p, name=f"{p.name}-{number}", title=f"{p.title}, {by} = {level}") for p in answer.plots]
        if answer.models:
            models[f"model-{number}.json"] = answer.models[MODEL_FILE]
            notes.append(f"The model for {by} = {level} is model-{number}.json.")
    return Answer([*tables.values()], notes, plots, models)
