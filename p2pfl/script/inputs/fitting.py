"""One transformer on its way through a sum: checked against the job's list before, and fitted by the totals after."""

import hashlib
import sys
from collections.abc import Callable, Sequence
from dataclasses import asdict
from typing import Any

import numpy as np
import pandas as pd
from sklearn.base import clone

from p2pfl.core.inputs import Feature, ListedBranch, ListedTransformer, Part
from p2pfl.core.terms.shared import MAX_SHARED_NUMBERS
from p2pfl.node.jobs.training.script.values import Values
from p2pfl.script.inputs.checks import check_branch, check_feature, unlisted_values
from p2pfl.script.inputs.drafting import drafted
from p2pfl.script.inputs.fitted import BLURRED, fit_by_list
from p2pfl.script.inputs.grids import EXTREME_WORDS, HISTOGRAM
from p2pfl.script.inputs.selection import (
    lacking_column,
    moved_columns,
    selected_columns,
    withheld_columns,
    withheld_positions,
)
from p2pfl.script.inputs.steps import Branch, Layout, refused
from p2pfl.script.inputs.table import Table, features_of
from p2pfl.script.inputs.tally import Tally, tally
from p2pfl.script.inputs.uncovered import LONGEST_CODE, Uncovered
from p2pfl.script.role import own_role
from p2pfl.script.warning import Mistake, some, warn

_LIKE_THE_JOB = "use the script that the job was made for, or propose a job --like a trial of this one"
_OTHER_ORDER = (
    "p2pfl.fit: the output and attributes such as mean_ follow the job's columns ({columns}), not this file's; give "
    "transform a DataFrame, and take names from feature_names_in_ or get_feature_names_out()\n"
)
_SIZES: dict[Part, int] = {"histogram": HISTOGRAM.size, "extremes": 2 * EXTREME_WORDS}


class Fitting:
    """A script's transformer and this member's rows.

    Raises:
        InvalidConfig: a step or a parameter is not allowed, or the rows are no table.
    """

    def __init__(self, name: str, transformer: Any, rows: Any) -> None:
        self.name = name
        self._transformer = transformer
        self._layout = Layout.of(transformer)
        first = self._layout.branches[0]
        is_label = first is not None and first.is_label
        self._table = Table.of_labels(rows) if is_label else Table(rows)
        self._table.verify_positions()
        self._classes = None
        if is_label and isinstance(rows, list | tuple | range) and np.ndim(rows) == 1 and len(set(rows)) == len(rows):
            self._classes = np.sort(self._table.column("0")).tolist()
        self._tallies: list[Tally] = []
        self._varying_only_here: set[Feature] = set()
        self._listed: ListedTransformer

    @property
    def kind(self) -> str:
        """Its name and its steps."""
        return repr([self.name, *self._layout.texts])

    @property
    def digest(self) -> bytes | None:
        """What tells this call from another with the same steps, if neither names nor a sum do; else None."""
        if self._table.has_names or self._layout.sums:
            return None
        return hashlib.sha256(pd.util.hash_pandas_object(pd.DataFrame(self._table.rows), index=False).values).digest()

    def draft(self, earlier: Sequence[ListedTransformer]) -> ListedTransformer:
        """Return the entry for the list: one of the `earlier` ones if this call repeats it."""
        selected = selected_columns(self._layout, self._table)
        for entry in self._with_same_steps(earlier):
            if [sorted(branch.columns) for branch in entry.branches] == [sorted(columns) for columns in selected]:
                return entry
        return drafted(self.name, self._layout, self._table, self._classes)

    def find(self, entries: Sequence[ListedTransformer]) -> ListedTransformer:
        """Return the entry with this call's steps, and of several the one with its columns."""
        if not (candidates := self._with_same_steps(entries)):
            named = [entry for entry in entries if entry.name == self.name]
            closest = max(named, key=self._likeness, default=None)
            theirs = [] if closest is None else [branch.steps for branch in closest.branches]
            for own, listed in zip(self._layout.texts, theirs, strict=False):
                if own != listed:
                    raise refused(f"the script has {own:.200}, but the job lists {listed!r:.200}; {_LIKE_THE_JOB}")
            raise refused(f"the job does not list {self.name!r} with {self._layout.texts[0]:.200}; {_LIKE_THE_JOB}")
        return max(candidates, key=self._likeness)

    def _with_same_steps(self, entries: Sequence[ListedTransformer]) -> list[ListedTransformer]:
        texts = self._layout.texts
        return [each for each in entries if each.name == self.name and [b.steps for b in each.branches] == texts]

    def _likeness(self, entry: ListedTransformer) -> tuple[int, int]:
        lacking = sum(column not in self._table for column in entry.columns)
        named = set(entry.columns) - withheld_columns(self._layout, self._table)
        return sum(column in self._table for column in named) - lacking, -len(entry.columns)

    def own_values(self, listed: ListedTransformer, tell: Callable[[Mistake], None] = warn) -> Values:
        """Check the rows against their entry, `tell` what differs, and return the values for the sum.

        Raises:
            InvalidConfig: the rows do not fit the entry, or the fitted transformer could not transform them.
        """
        self._listed = listed
        self._verify_columns()
        if self._layout.by_columns is None and listed.width is None and self._table.names != listed.columns:
            sys.stderr.write(_OTHER_ORDER.format(columns=some([repr(name) for name in listed.columns])))
        self._tallies = [
            {} if branch is None or not entry.columns else self._tally(branch, entry, tell)
            for branch, entry in zip(self._layout.branches, listed.branches, strict=True)
        ]
        # A fit on these rows alone shows now what would fail after the sum, which cannot be taken back.
        doubts = fit_by_list(clone(self._transformer), listed, self._tallies, self._table)
        for feature, doubt in doubts:
            if doubt.kind == BLURRED.kind and feature in self._varying_only_here:
                raise refused(
                    f"column {feature.name!r} was constant in the job's trial, so the job has no scale that suits "
                    "your values; have it proposed from a trial in which the column varies"
                )
        parts = dict.fromkeys(part for each in self._tallies for part in each)
        return {
            f"{self.name}/{part}": np.concatenate([each[part].ravel() for each in self._tallies if part in each])
            for part in parts
        }

    def fitted(self, totals: Values) -> tuple[Any, list[Mistake]]:
        """Return the fitted transformer, and where it may differ from a fit on the pooled rows."""
        used: dict[Part, int] = {}
        of_branches = []
        for own in self._tallies:
            of_branch: Tally = {}
            for part, values in own.items():
                start = used.get(part, 0)
                used[part] = start + values.size
                of_branch[part] = totals[f"{self.name}/{part}"][start : used[part]].reshape(values.shape)
            of_branches.append(of_branch)
        doubts = fit_by_list(self._transformer, self._listed, of_branches, self._table)
        return self._transformer, [doubt for _, doubt in doubts]

    def _verify_columns(self) -> None:
        table = self._table
        columns = self._listed.columns
        if self._listed.width is None:
            for column in columns:
                if not table.has_names or column not in table:
                    raise lacking_column(column, table, sorted(set(table.names) - set(columns)))
        elif table.has_names or len(table.names) != self._listed.width or not all(each in table for each in columns):
            given = "names" if table.has_names else str(len(table.names))
            raise refused(f"the job lists {self._listed.width} columns without names, but got {given}; {_LIKE_THE_JOB}")
        # A proposer could otherwise have any column of the member's file summed.
        withheld = withheld_positions(self._layout, table).intersection(columns)
        withheld = withheld or withheld_columns(self._layout, table).intersection(columns)
        moved = moved_columns(self._layout, self._listed, table)
        if disputed := withheld or moved:
            for branch in self._listed.branches:  # A script may select by type, which a column of text has changed.
                for feature in branch.features:
                    if feature.kind == "number" and feature.name in disputed:
                        table.numbers(feature.name)
            use = "leaves out" if withheld else "gives to other steps"
            raise refused(f"the job lists column {min(disputed)!r}, which the script {use}; {_LIKE_THE_JOB}")
        numbers = sum(
            len(branch.features) * _SIZES.get(part, 1) for branch in self._listed.branches for part in branch.summed
        )
        if numbers > MAX_SHARED_NUMBERS:
            raise refused(
                f"these steps need {numbers:,} numbers, and a sum may have {MAX_SHARED_NUMBERS:,}; use StandardScaler "
                "and the mean, which need four for a column"
            )

    def _tally(self, branch: Branch, listed: ListedBranch, tell: Callable[[Mistake], None]) -> Tally:
        table, names = features_of(self._table, branch, listed.columns)
        # The approval has described the list, so no more may be sent than that says.
        is_as_listed = names == [feature.name for feature in listed.features] and listed.summed == branch.summed
        if not is_as_listed or not all(_suits(feature, branch) for feature in listed.features):
            raise refused(f"{branch.text:.200} does not give the columns that the job lists; {_LIKE_THE_JOB}")
        cover = _cover_in_trial(table, branch, listed)
        for mistake in check_branch(table, branch, listed):
            tell(mistake)
        for feature in listed.features:
            for mistake in check_feature(table, feature, branch, listed, cover):
                tell(mistake)
            is_listed_constant = feature.center is not None and not feature.scale
            if is_listed_constant and len(np.unique(table.sample(feature.name, branch.marker))) > 1:
                self._varying_only_here.add(feature)
        return tally(table, listed.features, branch)


def _cover_in_trial(table: Table, branch: Branch, listed: ListedBranch) -> str:
    """With `--sites`, tell the trial which values its list lacks. If it ends here, return any short code for them."""
    role = own_role()
    if role is None or not role.site:
        return ""
    unlisted = [list(unlisted_values(table, feature, branch, listed)) for feature in listed.features]
    if not any(unlisted):
        return ""
    uncovered = Uncovered.of(listed, unlisted, is_label=branch.is_label)
    role.tell("uncovered", encoder=asdict(uncovered))
    code = uncovered.code()
    return "" if branch.tolerates_unknown or len(code) > LONGEST_CODE else code


def _suits(feature: Feature, branch: Branch) -> bool:
    return (feature.center is not None, feature.categories is not None) == (
        branch.needs_numbers,
        branch.needs_categories,
    )
