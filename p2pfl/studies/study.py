"""The base class of all studies, which holds their common options (*terms*) and the course of a run.

A study is a statistical analysis of all members' rows, in which no member shows its rows. It goes like this:

1. One member proposes it. Each member reads the columns that `needs` names, and `prepare` filters and checks its rows.
2. Each member approves: either a person does, or a *policy*, which is a member's standing rule for what to approve.
3. All members execute `run`, which calls the study's `compute`. These are generators (`Sums`): each `yield` hands over
   this member's numbers, and gets back their total over all members.

Every member sees every total, and can subtract its own part. A count is *small* if that would leave some member with
fewer than `min_rows` rows of the others, but not none. Most studies hide such *small cells* (`disclosure.py`).
"""

from abc import abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Annotated, Any, ClassVar, Self

import numpy as np
from pydantic import Field, ValidationError, model_validator

from p2pfl.core.config import MAX_COLLUDERS
from p2pfl.core.errors import HOW_MANY, InvalidConfig
from p2pfl.core.settings import Settings, WrongSetting, refusal
from p2pfl.core.text import printable
from p2pfl.mpc.study import MAX_MEMBERS, StudyMember, Sums
from p2pfl.studies.answer import Answer
from p2pfl.studies.column_names import MAX_COLUMNS, Levels, MaybeName, Name, Names, Needs, Usable
from p2pfl.studies.disclosure import HIDDEN_COUNT, counts_shown, fewest_members
from p2pfl.studies.expressions.filter_rules import verify_enough_members, verify_enough_rows
from p2pfl.studies.expressions.filters import columns_in, matches, parse_filter
from p2pfl.studies.groups import answer_by_group, large_groups, without_rare_levels, without_rare_numbers
from p2pfl.studies.propensity import PROPENSITY_COLUMNS, with_stabilized_weights
from p2pfl.studies.rows import Rows, count, take, verify_size
from p2pfl.studies.table_check import event_notes, filter_notes, row_warnings
from p2pfl.studies.units import UnitCheck
from p2pfl.tables.notes import Note

MAX_GROUPS = 50
MAX_MIN_ROWS = 100
WITHOUT_MEMBER = "propose the study to the others only, each with --member, or rehearse without this table"
"""The advice in an error about a member whose rows do not suit the study."""


@dataclass(frozen=True)
class Prepared:
    """The rows that a member brings to a study.

    Attributes:
        dropped: how many it leaves out for missing values.
        warnings: what looks wrong with them; for the member's own operator only.
        derive: the member's derived columns, on which advice builds.
    """

    rows: Rows
    dropped: int
    warnings: tuple[Note, ...] = ()
    derive: Mapping[str, str] = field(default_factory=dict)


class Study(Settings):
    """The terms of a study, and how it is computed. A new one is a subclass in `kinds/`, and a line in `catalog.py`.

    Its fields become the options of its command, and its docstring the help.

    Attributes:
        kind: its name in commands, proposals and policies.
        reveals: what every member learns from it, for the proposal.
        compares_groups: whether `compute` handles `by` itself. Otherwise it runs once for each group.
        on_shares: whether `compute` works on secret shares (`mpc/shares/gates.py`), so that nobody sees its
            intermediate totals. Such a study opens only the few sums that `reveals` names, so two members may run it.
    """

    kind: ClassVar[str]
    reveals: ClassVar[str]
    compares_groups: ClassVar[bool] = False
    on_shares: ClassVar[bool] = False

    where: Annotated[str, Field(description="Only rows that meet this: \"age >= 18 and job in ('a', 'b')\".")] = ""
    by: Annotated[MaybeName, Field(description="The column that divides the rows into groups.")] = ""
    levels: Annotated[
        dict[Name, Levels],
        Field(max_length=MAX_COLUMNS, description="All values of a category, the reference first: COLUMN=A,B,C."),
    ] = Field(default_factory=dict)
    complete: Annotated[
        Names | None, Field(description="Only rows that also have these columns, so that models get the same rows.")
    ] = None
    propensity: Annotated[
        Annotated[str, Field(min_length=1, max_length=4096)] | None,
        Field(
            description="The job of a logistic regression of the treatment; in a dry run, its answer's folder. "
            f"Adds the columns {', '.join(PROPENSITY_COLUMNS)}."
        ),
    ] = None
    min_rows: Annotated[
        int, Field(ge=1, le=MAX_MIN_ROWS, description="The fewest rows of other members behind any number.")
    ] = 5
    colluders: Annotated[
        int, Field(ge=1, le=MAX_COLLUDERS, description="So many colluding members learn no other's sums.")
    ] = 1
    open_sums: Annotated[bool, Field(description="Allow so few members that they learn each other's sums.")] = False
    epsilon: Annotated[
        Annotated[float, Field(ge=0.1, le=10)] | None,
        Field(description="The budget of differential privacy for one person: 0.1 to 10, and less is safer."),
    ] = None

    def __init__(self, formula: str | None = None, /, **terms: Any) -> None:
        """Check the terms; a formula may come first.

        Raises:
            InvalidConfig: the terms are not valid.
        """
        given_first = {} if formula is None else {"formula": formula}
        try:
            super().__init__(**terms, **given_first)
        except ValidationError as error:
            message = printable(f"{self.kind}: {_first_problem(error, type(self).model_fields)}")
            raise refusal(type(self), error.errors()[0], message) from error

    @model_validator(mode="after")
    def _check_terms(self) -> Self:
        if self.by in self.needs().names():
            raise WrongSetting(
                f"{self.by!r} divides the rows, and so cannot be studied too; remove it from one of them", "by"
            )
        parse_filter(self.where)
        needs = self.all_needs()
        made = set(self.made_columns())  # the columns that `propensity` adds and this study uses
        if self.propensity and not made:
            raise WrongSetting(
                f"--propensity adds {', '.join(PROPENSITY_COLUMNS)}; use one of them, as in --weights ATE", "propensity"
            )
        if misused := made & {*needs.categories, *needs.keys}:
            raise ValueError(f"{min(misused)!r} is a number; for strata, write cut({min(misused)}, ...) in a formula")
        return self

    @abstractmethod
    def needs(self) -> Needs:
        """Return the columns that the study reads, without those of `where` and `by`."""

    @abstractmethod
    def subject(self) -> str:
        """Return the study's question in a few words."""

    @abstractmethod
    def compute(self, member: StudyMember, rows: Rows) -> Sums[Answer]:
        """Return the answer for this member's prepared rows. In a group it may have none."""

    def check(self, rows: Rows) -> None:
        """Raise `InvalidConfig` if a member's own rows do not fit. This runs before it approves."""

    def verify_values(self, name: str, values: Sequence[str]) -> None:
        """Raise `InvalidConfig` if the proposer's column with these distinct values calls for other terms."""

    def warnings(self, rows: Rows) -> list[str]:  # noqa: ARG002
        """Return what a member with these prepared rows should know before it approves."""
        return []

    def needs_person(self) -> str:
        """Return why a person must approve the study, and no policy may; an empty text if a policy may.

        By default the only reason is that it shows small cells (`detail`). A subclass may have another, such as running
        the proposer's model.
        """
        return self.detail()

    def detail(self) -> str:
        """Describe the small cells that the study shows; return an empty text if it hides them all, as most do."""
        return ""

    def expressions(self) -> tuple[str, ...]:
        """Return the texts that select or divide rows. A policy approves the study only if it lists each of them."""
        levels = (f"{name}={','.join(values)}" for name, values in self.levels.items())
        # `propensity` is the id of an earlier job, which a policy cannot know in advance. The member has approved that
        # job already, so it is enough that the policy lists the option's name.
        propensity = "--propensity" if self.propensity else ""
        return tuple(each for each in (self.where, self.by, *levels, propensity) if each)

    def made_columns(self) -> tuple[str, ...]:
        """Return the study's columns that come from its propensity model, and not from a table."""
        return tuple(name for name in self.all_needs().names() if self.propensity and name in PROPENSITY_COLUMNS)

    def completed(self, usable: Usable) -> Self:
        """Return the study with all usable columns as its `columns`, if it has that option and the user named none."""
        lacks_columns = "columns" in type(self).model_fields and not dict(self)["columns"]
        if not lacks_columns:
            return self
        taken = {*self.needs().names(), self.by}
        columns = [name for name in usable() if name not in taken]
        if not columns:
            raise InvalidConfig(
                "the table has no further column that this study can use; name some with --columns",
                settings=("columns",),
            )
        return self.changed(columns=columns)

    def changed(self, **terms: Any) -> Self:
        """Return a checked copy with other values."""
        return type(self)(**self.model_dump(exclude_unset=True) | terms)

    def to_json(self) -> dict[str, Any]:
        """Return the terms as a proposal or a job's file has them. Older members refuse a key that they do not know."""
        return {"kind": self.kind, **self.model_dump(mode="json", exclude_none=True)}

    def as_job(self) -> dict[str, Any]:
        """Return only the terms that the user gave, for `p2pfl.Consortium.propose`.

        Defaults are left out, because the proposer's data set may demand a higher `min_rows` than the default.
        """
        return {"kind": self.kind, **self.model_dump(mode="json", exclude_unset=True)}

    def all_needs(self) -> Needs:
        """Return `needs` with the columns of `where`, `by` and `complete`, and the categories of `levels`."""
        needs = self.needs()
        by = (self.by,) if self.by else ()
        filtered = list(columns_in(parse_filter(self.where)))
        return needs._replace(
            columns=(*needs.columns, *filtered),
            complete=(*needs.complete, *by, *(self.complete or ())),
            categories=(*needs.categories, *needs.outcomes, *by, *self.levels),
            # A filter or a list of levels needs a column's real values, so such a column is not read as a key.
            keys=tuple(name for name in needs.keys if name not in (*filtered, *self.levels)),
        )

    def title(self) -> str:
        """Return the study's question in one line, with its groups and its filter."""
        title = self.subject()
        if self.by:
            title += f", by {self.by}"
        if self.where:
            title += f", where {self.where}"
        if self.complete:
            title += f", of rows with {', '.join(self.complete)}"
        return title

    def verify_members(self, members: int) -> None:
        """Check that so many members may run the study. One alone reveals nothing to anybody."""
        needed = fewest_members(self.colluders)
        if members > MAX_MEMBERS:
            raise InvalidConfig(f"a study may have at most {MAX_MEMBERS} members; invite fewer", settings=("members",))
        if self.on_shares or self.epsilon is not None:  # Secret shares or noise protect a member among any number.
            return
        if 1 < members < needed and self.detail():
            raise InvalidConfig(
                f"this study shows small cells, so it needs at least {needed} members, not {members}", settings=HOW_MANY
            )
        if 1 < members < needed and not self.open_sums:
            who = "each of two members learns the other's sums" if members == 2 else "colluders learn another's sums"
            raise InvalidConfig(
                f"{who}; take at least {needed} members, or allow it with --open-sums", settings=HOW_MANY
            )

    def prepare(self, rows: Rows) -> Prepared:
        """Return the rows that take part: those that meet the filter, and have all values that the study needs.

        Raises:
            InvalidConfig: the rows are too few, or do not fit. The message is for their owner only.
        """
        if self.epsilon is not None:  # `studies/noisy` runs such a study. Here, the noise would be left out silently.
            raise InvalidConfig(f"{self.kind} would run without its noise here; remove --epsilon")
        rows = take(rows, matches(parse_filter(self.where), rows))
        # With a filter a member may have few rows, or none: a children's hospital need not stop a study of the old.
        complete = _complete_rows(rows, self.all_needs().complete, least=0 if self.where else self.min_rows)
        if self.by and len(complete[self.by].listed_levels) > MAX_GROUPS:
            raise InvalidConfig(
                f"column {self.by!r} has more than {MAX_GROUPS} values; divide the rows by another", settings=("by",)
            )
        for name, column in complete.items():
            verify_size(f"column {name!r}", column.values, column=name)
        self.check(complete)
        warnings = row_warnings(rows, self.all_needs().complete)
        return Prepared(complete, dropped=count(rows) - count(complete), warnings=tuple(warnings))

    def _verify_filtered_rows(self, member: StudyMember, rows: Rows) -> Sums[None]:
        """Refuse a filter that leaves few rows, or so few members with rows that these learn each other's sums."""
        yield from verify_enough_rows(member, rows, self.where)
        # A study on shares may run with few members, filter or not. Its proposal has said what the others then learn.
        has_few_members_anyway = self.on_shares and member.members < fewest_members(self.colluders)
        if member.members == 1 or has_few_members_anyway:
            return
        # --open-sums waives the check of the members, unless the study shows small cells and is not on shares.
        may_waive = self.on_shares or not self.detail()
        is_waived = self.open_sums and may_waive
        if not is_waived:
            yield from verify_enough_members(member, rows, self.colluders, may_waive=may_waive)

    def groups(self, member: StudyMember, rows: Rows) -> Sums[tuple[dict[str, Rows], list[str]]]:
        """Return the rows of each group of `by` that is large enough, and a note if others are not."""
        return large_groups(member, rows, self.by)

    def run(self, member: StudyMember, prepared: Prepared) -> Sums[Answer]:
        """Return the answer, with its title, notes on the rows that are left out, and this member's own warnings.

        Raises:
            NoAnswer: the study has no answer.
        """
        made = self.made_columns()
        numbers = {name: column for name, column in prepared.rows.items() if not column.levels and name not in made}
        units = UnitCheck(numbers, prepared.derive, self.min_rows)
        member = replace(member, observer=units)
        member.tell("adds up", 0, 0)  # shows progress: no step is done, and their number is unknown
        if self.where:
            yield from self._verify_filtered_rows(member, prepared.rows)
        (dropped,) = yield from counts_shown(member, np.array([prepared.dropped]))
        rows = yield from with_stabilized_weights(member, prepared.rows)  # completes the columns of `propensity`
        if self.by and not self.compares_groups:
            rows, rare = yield from self._without_rare_values(member, rows)
            answer = yield from answer_by_group(member, rows, self.by, self.compute, rare)
        else:
            answer = yield from self.compute(member, rows)
        notes = [*answer.notes, *self.level_notes(prepared.rows)]
        if dropped:
            how_many = "their number is hidden" if dropped == HIDDEN_COUNT else f"{dropped:,}"
            notes.append(f"Rows that lack a value are left out: {how_many}.")
        answer = replace(answer, title=self.title(), notes=notes)
        return answer.with_own_warnings([*prepared.warnings, *units.warnings()])

    def level_notes(self, rows: Rows) -> list[str]:
        """Return on which side the values of the outcome and of the filter's categories fall. No row affects that."""
        terms = dict(self)
        notes = filter_notes(parse_filter(self.where), rows)
        for name in dict.fromkeys(self.needs().outcome_names()):
            if name in rows:
                notes += event_notes(rows[name], terms.get("positive", ""), terms.get("competing") or ())
        return notes

    def _without_rare_values(self, member: StudyMember, rows: Rows) -> Sums[tuple[Rows, list[str]]]:
        """Remove the values that very few rows have; return the remaining rows, and names for what was removed.

        Otherwise the answers for the groups would show in which group such a row is.
        """
        needs = self.needs()
        rare_levels: list[str] = []
        rare_numbers: list[str] = []
        # Both rules have an exception for studies that a person approves, knowing that they can show single rows. Rare
        # levels stay if the study shows small cells anyway. Rare numbers stay in every study that needs a person.
        if not self.detail():
            categories = [name for name in needs.names() if rows[name].levels]
            rows, rare_levels = yield from without_rare_levels(member, rows, categories)
        if not self.needs_person():
            numbers = [name for name in needs.names() if not rows[name].levels and name not in needs.keys]
            rows, rare_numbers = yield from without_rare_numbers(member, rows, numbers, required=needs.complete)
        return rows, [*rare_levels, *rare_numbers]


def _first_problem(error: ValidationError, known_keys: Iterable[str]) -> str:
    """Return pydantic's first complaint in a user's words, after the key that it is about."""
    first = error.errors(include_url=False)[0]
    problem = first["msg"].removeprefix("Value error, ").replace("Tuple", "List").replace("tuple", "list")
    if first["type"] == "extra_forbidden":
        known = ", ".join(known_keys)
        problem = f"unknown key; the known keys are {known}; for a key of a newer release, upgrade p2pfl"
    problem = problem[:1].lower() + problem[1:]
    return f"{first['loc'][0]}: {problem}" if first["loc"] else problem


def _complete_rows(rows: Rows, names: Iterable[str], least: int) -> Rows:
    """Return the rows that have a value in each named column. Raise `InvalidConfig` if they are fewer than `least`."""
    is_missing = {name: np.isnan(rows[name].values) for name in names}
    is_complete = np.ones(count(rows), bool)
    for lacks_value in is_missing.values():
        is_complete &= ~lacks_value
    if is_complete.sum() >= least:
        return take(rows, is_complete)
    which = "are there"
    advice = WITHOUT_MEMBER
    most_missing = ""
    if count(rows) >= least:
        most_missing = max(is_missing, key=lambda name: is_missing[name].sum())
        which = f"have all values, and most lack {most_missing!r}"
        advice = f"leave that column out, or {advice}"
    raise InvalidConfig(
        f"only {is_complete.sum()} rows {which}; each member needs at least {least}, so {advice}",
        settings=() if most_missing else ("min_rows", "dataset"),
        column=most_missing,
    )
