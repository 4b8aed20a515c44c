"""One transformer on its way through a sum: checked against the job's list before, and fitted by the totals after."""

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import pandas as pd
from sklearn.base import clone

from p2pfl.core.inputs import Feature, ListedBranch, ListedTransformer, Part
from p2pfl.core.terms.shared import MAX_SHARED_NUMBERS
from p2pfl.node.jobs.training.script.values import Values
from p2pfl.script.inputs.checks import Tell, check_categories, check_feature, check_written_categories, spoiled_totals
from p2pfl.script.inputs.drafting import Place, drafted, known_categories
from p2pfl.script.inputs.fitted import BLURRED, fit_by_list, pooled_numbers
from p2pfl.script.inputs.grids import EXTREME_WORDS, HISTOGRAM
from p2pfl.script.inputs.own_lists import GAP, Categories, Names, OwnList, is_plain_list, persons_by_value
from p2pfl.script.inputs.selection import (
    lacking_column,
    moved_columns,
    selected_columns,
    withheld_columns,
    withheld_positions,
)
from p2pfl.script.inputs.steps import CALLER, Branch, Layout, refused
from p2pfl.script.inputs.table import Counts, Table, features_of, naming_failure
from p2pfl.script.inputs.tally import Tally, tally
from p2pfl.script.stops import stop
from p2pfl.script.warning import Mistake, warn

_LIKE_THE_JOB = "use the script that the job was made for, or propose a job --like a trial of this one"
_OTHER_ORDER = Mistake(
    "input-order",
    "the columns have another order here than in the job, and the transformer returns a plain array in the job's",
    "select them by one written list, which in the job is {columns}",
    CALLER,
)
_SIZES: dict[Part, int] = {"histogram": HISTOGRAM.size, "extremes": 2 * EXTREME_WORDS}


class Fitting:
    """A script's transformer and this member's rows, with each row's person if the script names them.

    Raises:
        InvalidConfig: a step or a parameter is not allowed, or the rows are no table.
    """

    def __init__(self, name: str, transformer: Any, rows: Any, persons: Any = None) -> None:
        self.name = name
        self._transformer = transformer
        self._layout = Layout.of(transformer)
        first = self._layout.branches[0]
        self._is_label = first is not None and first.is_label
        self._is_text = first is not None and first.is_text and self._layout.by_columns is None
        if self._is_label:
            self._table = Table.of_labels(rows)
        elif first is not None and self._is_text:
            self._table = Counts(rows) if first.vectorizer is None else Table.of_texts(rows)
        else:
            self._table = Table(rows)
        self._table.verify_positions()
        self._persons = persons
        self._has_classes = self._is_label and persons is None and np.ndim(rows) == 1 and is_plain_list(rows)
        self._features: dict[tuple[int, tuple[str, ...]], tuple[Table, list[str]]] = {}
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
        if self._table.has_names or self._layout.sums or self._is_text:
            return None
        return hashlib.sha256(pd.util.hash_pandas_object(pd.DataFrame(self._table.rows), index=False).values).digest()

    def repeated(self, earlier: Sequence[ListedTransformer]) -> ListedTransformer | None:
        """Return the one of the `earlier` entries that this call repeats."""
        selected = selected_columns(self._layout, self._table)
        for entry in self._with_same_steps(earlier):
            if [sorted(branch.columns) for branch in entry.branches] == [sorted(columns) for columns in selected]:
                return entry
        return None

    def draft(self, united: Mapping[Place, Categories]) -> ListedTransformer:
        """Return a new entry for the list, with categories for each of `own_lists`."""
        return drafted(self.name, self._layout, self._table, united)

    def own_lists(
        self, names: Names, listed: ListedTransformer | None, person: str | None = None
    ) -> dict[Place, OwnList]:
        """Return the lists that members unite: of the `listed` columns, or else of those that the script selects.

        If the rows have the column `person`, it stands in for `persons`.
        """
        if self._persons is None and person is not None and self._table.has_names and person in self._table:
            self._persons = self._table.column(person)
        if listed is None:
            selected = selected_columns(self._layout, self._table)
        else:
            self._verify_columns(listed)
            selected = [list(branch.columns) for branch in listed.branches]
        lists = {}
        for number, (branch, columns) in enumerate(zip(self._layout.branches, selected, strict=True)):
            if branch is not None and branch.is_united and columns:
                table, features = self._features_of(number, branch, columns)
                for feature in features:
                    own = lists[number, feature] = self._own_list(table, feature, branch)
                    own.name = names.of(own.name, (self.kind, number))
        return lists

    def other_written_categories(self, listed: ListedTransformer) -> dict[Place, Categories]:
        """Return the script's `categories=` where they are not the listed ones, as when it computes them."""
        others = {}
        for number, (branch, entry) in enumerate(zip(self._layout.branches, listed.branches, strict=True)):
            written = branch.encoder.categories if branch is not None and branch.has_written_categories else ()
            for feature, values in zip(entry.features, written, strict=False):
                if tuple(known := known_categories(values)) != feature.categories:
                    others[number, feature.name] = Categories(known, len(known) < len(values), is_written=True)
        return others

    @staticmethod
    def with_categories(listed: ListedTransformer, own: Mapping[Place, Categories]) -> ListedTransformer:
        """Return an entry with a baseline's own categories and gaps. An empty column keeps the listed categories."""
        branches = []
        for number, branch in enumerate(listed.branches):
            features = []
            for feature in branch.features:
                changes: dict[str, Any] = {}
                if (categories := own.get((number, feature.name))) is not None:
                    values = tuple(categories.values) or feature.categories
                    changes = {"categories": values, "has_missing": categories.has_missing}
                features.append(feature.model_copy(update=changes))
            branches.append(branch.model_copy(update={"features": tuple(features)}))
        return listed.model_copy(update={"branches": tuple(branches)})

    def fitted_alone(self) -> Any:
        """Return the transformer as scikit-learn fits it on these rows."""
        rows = self._table.rows
        if self._is_label or self._is_text:
            rows = self._table.documents("0") if self._is_text else self._table.column(self._table.names[0])
        with naming_failure(type(self._transformer).__name__):
            return self._transformer.fit(rows)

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

    def own_values(self, listed: ListedTransformer, tell: Tell = warn, *, is_fixed: bool = False) -> Values:
        """Check the rows against their entry, `tell` what differs, and return the values for the sum.

        `is_fixed` if the job has a trained model, so that its list cannot change.

        Raises:
            InvalidConfig: the rows do not fit the entry, or the fitted transformer could not transform them.
        """
        self._listed = listed
        self._verify_columns(listed)
        self._tallies = [{} for _ in listed.branches]
        for number, branch, entry in self._used_branches():
            self._tallies[number] = self._tally(number, branch, entry, tell, is_fixed=is_fixed)
        # A fit on these rows alone shows now what would fail after the sum, which cannot be taken back.
        probe = clone(self._transformer)
        doubts = fit_by_list(probe, listed, self._tallies, self._table)
        self._check_order(probe)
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

    def fitted(self, totals: Values, *, are_carried: bool = False) -> tuple[Any, list[Mistake]]:
        """Return the fitted transformer, and where it may differ from a fit on the pooled rows.

        Raises:
            InvalidConfig: the totals `are_carried` from an earlier job, in which a member has spoiled them.
        """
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
        spoiled = dict(self._spoiled(of_branches))
        if are_carried and spoiled:
            stop(spoiled.pop(next(iter(spoiled))))
        return self._transformer, [*spoiled.values(), *(doubt for feature, doubt in doubts if feature not in spoiled)]

    def _used_branches(self) -> Iterator[tuple[int, Branch, ListedBranch]]:
        for number, (branch, entry) in enumerate(zip(self._layout.branches, self._listed.branches, strict=True)):
            if branch is not None and entry.columns:
                yield number, branch, entry

    def _features_of(self, number: int, branch: Branch, columns: Sequence[str]) -> tuple[Table, list[str]]:
        key = number, tuple(columns)
        if key not in self._features:
            self._features[key] = features_of(self._table, branch, columns)
        return self._features[key]

    def _spoiled(self, totals: Sequence[Tally]) -> Iterator[tuple[Feature, Mistake]]:
        for number, branch, entry in self._used_branches():
            if branch.scaler is not None:
                table, _ = self._features_of(number, branch, entry.columns)
                for feature, pooled in zip(entry.features, pooled_numbers(entry.features, totals[number]), strict=True):
                    # The sample spares most columns a full pass. It may have missed this member's own outliers.
                    if spoiled_totals(feature, pooled, table.sample(feature.name, branch.marker)) and (
                        mistake := spoiled_totals(feature, pooled, table.known(feature.name, branch.marker))
                    ):
                        yield feature, mistake

    def _check_order(self, fitted: Any) -> None:
        """Stop if `frame[columns] = transformer.transform(frame[columns])` would swap columns."""
        columns = self._listed.columns
        listed = set(columns)
        if self._layout.by_columns is not None or [name for name in self._table.names if name in listed] == columns:
            return
        if not isinstance(fitted.transform(self._table.select(self._table.names, 1)), pd.DataFrame):
            stop(_OTHER_ORDER.format(columns=columns if len(columns) <= 20 else f"{columns[:20]} and more"))

    def _own_list(self, table: Table, feature: str, branch: Branch) -> OwnList:
        rows: dict[Any, int] = {}
        if branch.needs_categories:
            rows = dict(table.counted(feature, branch.marker).values)
        if branch.marks_gaps and (missing := table.missing(feature, branch.marker)):
            if branch.is_label:
                raise refused(f"{missing:,} of the labels are missing; drop the rows without a label")
            rows[GAP] = missing
        name = feature if table.has_names else f"column {feature}"
        what = f"column {feature!r}"
        if branch.is_label and not table.has_names:
            name, what = "labels", "the labels"
        own = OwnList(
            name,
            what,
            CALLER,
            feature,
            rows,
            len(table),
            is_written=self._has_classes,
            is_label=branch.is_label,
            is_strict=not branch.tolerates_unknown,
            takes_others=True,
        )
        if self._persons is not None:
            cells = (cell if cell in rows else GAP for cell in pd.Series(table.column(feature)).tolist())
            counts = persons_by_value(cells, self._persons, len(table), CALLER)
            own.persons = {value: counts[value] for value in rows}
        return own

    def _verify_columns(self, listed: ListedTransformer) -> None:
        table = self._table
        columns = listed.columns
        if listed.width is None:
            for column in columns:
                if not table.has_names or column not in table:
                    raise lacking_column(column, table, sorted(set(table.names) - set(columns)))
        elif table.has_names or len(table.names) != listed.width or not all(each in table for each in columns):
            given = "names" if table.has_names else str(len(table.names))
            raise refused(f"the job lists {listed.width} columns without names, but got {given}; {_LIKE_THE_JOB}")
        # A proposer could otherwise have any column of the member's file summed.
        withheld = withheld_positions(self._layout, table).intersection(columns)
        withheld = withheld or withheld_columns(self._layout, table).intersection(columns)
        moved = moved_columns(self._layout, listed, table)
        if disputed := withheld or moved:
            for branch in listed.branches:  # A script may select by type, which a column of text has changed.
                for feature in branch.features:
                    if feature.kind == "number" and feature.name in disputed:
                        table.numbers(feature.name)
            use = "leaves out" if withheld else "gives to other steps"
            raise refused(f"the job lists column {min(disputed)!r}, which the script {use}; {_LIKE_THE_JOB}")
        numbers = sum(
            len(branch.features) * _SIZES.get(part, 1) for branch in listed.branches for part in branch.summed
        )
        hashed = [each.vectorizer for each in self._layout.branches if each and each.vectorizer and each.summed]
        numbers += sum(vectorizer.n_features for vectorizer in hashed)
        if numbers > MAX_SHARED_NUMBERS:
            advice = "lower n_features" if hashed else "use StandardScaler and the mean, which need four for a column"
            raise refused(f"these steps need {numbers:,} numbers, and a sum may have {MAX_SHARED_NUMBERS:,}; {advice}")

    def _tally(self, number: int, branch: Branch, listed: ListedBranch, tell: Tell, *, is_fixed: bool) -> Tally:
        table, names = self._features_of(number, branch, listed.columns)
        # The approval has described the list, so no more may be sent than that says.
        is_as_listed = names == [feature.name for feature in listed.features] and listed.summed == branch.summed
        if not is_as_listed or not all(_suits(feature, branch) for feature in listed.features):
            raise refused(f"{branch.text:.200} does not give the columns that the job lists; {_LIKE_THE_JOB}")
        check_written_categories(branch, listed, tell)
        for feature in listed.features:
            check_feature(table, feature, branch, tell)
            if branch.encoder is not None:
                own = self._own_list(table, feature.name, branch)
                check_categories(own, feature, branch, listed, tell, is_fixed=is_fixed)
            is_listed_constant = feature.center is not None and not feature.scale
            if is_listed_constant and len(np.unique(table.sample(feature.name, branch.marker))) > 1:
                self._varying_only_here.add(feature)
        return tally(table, listed.features, branch)


def _suits(feature: Feature, branch: Branch) -> bool:
    return (feature.center is not None, feature.categories is not None) == (
        branch.needs_numbers,
        branch.needs_categories,
    )
