"""The job's list of inputs as one script knows it. A trial's first copy writes it as it goes."""

import os
from collections import defaultdict
from collections.abc import Collection, Hashable, Mapping
from dataclasses import asdict, dataclass, field
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.inputs import (
    FEW_ROWS,
    INPUTS_FILE,
    MAX_CATEGORIES,
    MAX_TRANSFORMERS,
    Inputs,
    ListedTransformer,
    ListedUnion,
    Lists,
    parse_inputs,
    verify_public,
)
from p2pfl.node.disk.inputs_file import read_limited, trial_lists
from p2pfl.node.disk.store import write_atomic
from p2pfl.node.jobs.training.script.values import Values
from p2pfl.script.inputs.own_lists import GAP, Categories, Names, OwnList, in_one_form, verify_listable
from p2pfl.script.inputs.unlisted import check_unlisted, check_withheld
from p2pfl.script.links.alone.plan import read_plan
from p2pfl.script.links.terms import Terms
from p2pfl.script.model.leaves import is_instance
from p2pfl.script.own_results import own_results
from p2pfl.script.role import ALONE, Role
from p2pfl.script.stops import allowed_kinds
from p2pfl.script.warning import warn, warn_of_data
from p2pfl.script.workers import Form, as_in_script, calling_lines, is_repeating

if TYPE_CHECKING:
    from p2pfl.script.inputs.fitting import Fitting

CALLER = "p2pfl.fit"
AFTER_JOIN = "{caller} is called after p2pfl.join; call it before"

DISJOINT = "labels-differ"
"""The kind of mistake of a trial whose sites have no label in common."""


def is_transformer(value: object) -> bool:
    return is_instance(value, "sklearn.base", "BaseEstimator")


def fittings_in(values: Any, persons: Any = None) -> dict[Any, "Fitting"]:
    """Return the pairs of a transformer and its rows among the values of `secure_sum`, by their keys."""
    pairs: dict[Any, Any] = {}
    for key, value in values.items() if isinstance(values, Mapping) else ():
        if is_transformer(value):
            raise InvalidConfig(f"p2pfl.secure_sum: {key!r} is a transformer without rows; give (transformer, rows)")
        if isinstance(value, tuple | list) and len(value) == 2 and is_transformer(value[0]):
            if any(value[0] is other for other, _ in pairs.values()):
                raise InvalidConfig(f"p2pfl.secure_sum: {key!r} has the transformer of another value; give it its own")
            pairs[key] = value
    if not pairs:
        return {}
    from p2pfl.script.inputs.fitting import Fitting  # noqa: PLC0415 - imports scikit-learn and pandas

    return {key: Fitting(f"{key!s:.80}", transformer, rows, persons) for key, (transformer, rows) in pairs.items()}


@dataclass
class Listing:
    """The list, and how this script uses it.

    Attributes:
        is_fixed: whether the job has a trained model, so that no survey can change its list.
        carries_totals: whether it trains with the totals of an earlier job.
        has_own_values: whether the script gets its own categories and classes, as in a baseline or a survey.
        is_survey: whether there is no list, and `fit` only collects.
        person: in a survey, the column that the member's dataset names as its persons.
        role: the script's role in a trial.
        further: the values of other sites, which a trial adds to the script's own.
        own_lists: what the script's calls have brought so far, by name. Equal steps on equal columns share one.
    """

    entries: list[ListedTransformer]
    unions: list[ListedUnion]
    is_private: bool = False
    is_fixed: bool = False
    carries_totals: bool = False
    has_own_values: bool = False
    is_survey: bool = False
    person: str | None = None
    role: Role | None = None
    further: Lists = field(default_factory=dict)
    own_lists: dict[str, list[OwnList]] = field(default_factory=dict)
    names: Names = field(default_factory=Names)
    _digests: dict[str, list[bytes]] = field(default_factory=lambda: defaultdict(list))

    @classmethod
    def of_job(cls, terms: Terms) -> "Listing":
        if terms.survey:
            return cls.of_survey(terms.person)
        charter = terms.charter
        return cls(
            *_parsed(terms.inputs),
            is_private=charter.privacy is not None,
            is_fixed=terms.has_trained_model,
            carries_totals=charter.shared is not None
            and charter.shared.totals is not None
            and charter.training.rounds > 0,
            has_own_values=ALONE in os.environ and read_plan(Path(os.environ[ALONE])).is_baseline,
        )

    @classmethod
    def of_trial(cls, role: Role) -> "Listing":
        path = Path(role.trial, INPUTS_FILE)
        is_listed = path.exists() and not role.is_first
        # Both files may have changed by the time that a worker starts.
        content = as_in_script("inputs", lambda: read_limited(path).decode() if is_listed else "")
        further = as_in_script("lists", lambda: trial_lists(Path(role.trial)))
        return cls(*_parsed(content), role.is_private, has_own_values=role.is_site_alone, role=role, further=further)

    @classmethod
    def of_survey(cls, person: str | None = None) -> "Listing":
        """Return one with which `fit` and `union` return the member's own values, and `contributions` has them."""
        return cls([], [], has_own_values=True, is_survey=True, person=person)

    def contributions(self, names: Collection[str] | None = None) -> Lists:
        """Return the values that others may see of the lists so far, or of those that a survey `names`.

        Raises:
            InvalidConfig: a list has ids, or the script needs a value that too few rows have.
        """
        lists: Lists = {}
        for calls in self.own_lists.values():
            if names is not None and not calls[0].as_lists(()).keys() & set(names):
                continue
            values = {value for own in calls for value in self._for_survey(own)}
            frequent = values.intersection(value for own in calls for value in own.rows.keys() - own.rare)
            for own in calls:
                own.stop_for_rare(frequent)
            verify_listable(list(values - {GAP}), calls[0].what, calls[0].caller)
            lists |= calls[0].as_lists(values)
        return {name: values for name, values in lists.items() if names is None or name in names}

    def _for_survey(self, own: OwnList) -> set[Any]:
        if self.person is not None and own.persons is None and not own.is_written:
            raise InvalidConfig(
                f"{own.caller}: the dataset names its persons, so a value in {own.what} needs {FEW_ROWS} of them; "
                f"add persons=frame[{self.person!r}]"
            )
        values = own.contributed()
        check_withheld(own, values)
        return values

    def union_name(self, column: str, call: Hashable) -> str:
        """Return the name of the list for a call of `union`.

        Each call has its own, since two with equal values here may differ at another member. Only one that comes too
        late for that, as from Lightning's `setup` or a notebook's cell, repeats an equal `call`.
        """
        if self.has_own_values or self._is_author:
            is_in_time = self.role is None or not self.role.is_open("join")
        else:
            is_in_time = any(each.name == self.names.upcoming(column) for each in self.unions)
        name = self.names.new(column, call) if is_in_time else self.names.of(column, call)
        return as_in_script(("name", calling_lines()), lambda: name)  # A worker skips those under the main guard.

    def united(self, own: OwnList) -> list[Any]:
        """Return the result of `union`."""
        self._note(own)
        if self.has_own_values:
            return self._own_categories(own).values
        listed = next((each for each in self.unions if each.name == own.name), None)
        if listed is None and self._is_author:
            values, _, is_written = self.drafted_categories(own)
            listed = _as_drafted(ListedUnion(name=own.name, values=tuple(values), is_written=is_written))
            self._append(self.entries, [*self.unions, listed], own.caller)
        elif listed is None:
            raise InvalidConfig(
                f"{own.caller}: the job has no list {own.name!r}; propose one --like a trial of this script"
            )
        tell = warn_of_data if self.is_private else warn
        check_unlisted(own.in_forms_of(listed.values), listed.values, is_fixed=self.is_fixed, tell=tell)
        return list(listed.values)

    def own_values(self, fitting: "Fitting") -> Values:
        """Check a transformer's rows against its entry, and return its values for the sum."""
        if (digest := fitting.digest) is not None:
            earlier = self._digests[fitting.kind]
            if digest not in earlier:
                earlier.append(digest)
            if number := earlier.index(digest):
                fitting.name += f" {number + 1}"
        if self.is_survey:
            for own in fitting.own_lists(self.names, None, self.person).values():
                self._note(own)
            return {}
        entry = fitting.repeated(self.entries) if self._is_author else self._entry_of(fitting)
        own_lists = fitting.own_lists(self.names, entry)
        for own in own_lists.values():
            self._note(own)
        if self.has_own_values:
            categories = {place: self._own_categories(own) for place, own in own_lists.items()}
            # Only the union is listed, and another copy writes it. Until then, other sites need the columns.
            drafted = {place: each._replace(values=each.values[:1]) for place, each in categories.items()}
            entry = entry or self._appended(fitting.draft(drafted))
            written = fitting.other_written_categories(entry)
            own_results.update(frozenset(each.values) for each in written.values())
            entry = fitting.with_categories(entry, categories | written)
        elif entry is None:
            drafted = {place: self.drafted_categories(own) for place, own in own_lists.items()}
            entry = self._appended(fitting.draft(drafted))
        return fitting.own_values(entry, warn_of_data if self.is_private else warn, is_fixed=self.is_fixed)

    def _appended(self, entry: ListedTransformer) -> ListedTransformer:
        entry = _as_drafted(entry)
        self._append([*self.entries, entry], self.unions, CALLER)
        return entry

    @property
    def _is_author(self) -> bool:
        return self.role is not None and self.role.is_first

    def _entry_of(self, fitting: "Fitting") -> ListedTransformer:
        if not self.entries:
            raise InvalidConfig(f"{CALLER}: the job lists no inputs; propose one --like a trial of this script")
        return fitting.find(self.entries)

    def _note(self, own: OwnList) -> None:
        """Remember a list, and give a trial what this site contributes to it."""
        if self.role is not None and self.role.is_open("join") and own.name not in self.own_lists:
            raise InvalidConfig(AFTER_JOIN.format(caller=own.caller))
        self.own_lists.setdefault(own.name, []).append(own)
        if self.is_survey:  # The guards run at `join`, when the script may no longer hold its table or dataset.
            _ = own.origin
        if self.role is not None and (self._is_author or self.has_own_values):
            values = own.contributed(is_first=self._is_author)
            needed = own.rows.keys() - values if own.is_strict else set()
            if self._is_author:  # The list says whether the first site has any gap.
                needed -= {GAP}
            self.role.tell(
                "collected",
                lists=own.as_lists(values),
                labels=[own.name] if own.is_label and DISJOINT not in allowed_kinds() else [],
                rare=[(own.as_lists([value]), asdict(own.rare_mistake([value]))) for value in needed],
            )

    def _own_categories(self, own: OwnList) -> Categories:
        """Return what the script gets without p2pfl. A trial gives `further` values only if it has failed so."""
        others = own.among(self.further) if own.is_strict else set()
        values = sorted({*own.values, *others} - {GAP})
        has_gaps = GAP in own.rows or GAP in others
        # A worker may have drawn other rows.
        values, has_gaps = as_in_script(("categories", calling_lines()), lambda: (values, has_gaps))
        if self.role is not None or self.is_survey or ALONE in os.environ:
            own_results.add(frozenset(values))
        return Categories(values, has_gaps, own.is_written)

    def drafted_categories(self, own: OwnList) -> Categories:
        """Return what the job lists: the values that this script contributes, and the `further` ones."""
        others = own.among(self.further)
        contributed = own.contributed(is_first=True)
        own.stop_for_rare({*others, GAP})
        values = in_one_form({*contributed, *others} - {GAP})
        verify_listable(values, own.what, own.caller)
        if len(values) > MAX_CATEGORIES:
            raise InvalidConfig(
                f"{own.caller}: all sites have {len(values):,} values in {own.what}, and a list may have "
                f"{MAX_CATEGORIES:,}; group or hash them"
            )
        if not values and own.rows.keys() - {GAP}:
            raise InvalidConfig(
                f"{own.caller}: no value of {own.what} has {FEW_ROWS} rows in the trial; leave it out, or write its "
                "list into the script"
            )
        # A trial with DP takes no survey, so there the other values are those of the sites' written lists.
        is_written = own.is_written and (others <= contributed or self.is_private)
        return Categories(sorted(values), GAP in own.rows or GAP in others, is_written)

    def _append(self, entries: list[ListedTransformer], unions: list[ListedUnion], caller: str) -> None:
        role = cast("Role", self.role)
        if role.is_open("join"):
            raise InvalidConfig(AFTER_JOIN.format(caller=caller))
        if max(len(entries), len(unions)) > MAX_TRANSFORMERS:
            raise InvalidConfig(f"{caller}: a job may list {MAX_TRANSFORMERS:,} calls; use a ColumnTransformer")
        content = Inputs(format=1, transformers=tuple(entries), unions=tuple(unions)).content()
        inputs = parse_inputs(content, caller)
        if self.is_private:
            verify_public(inputs, caller)
        if not is_repeating():
            write_atomic(Path(role.trial, INPUTS_FILE), content)
        role.tell("listed", sha256=sha256(content).hexdigest())
        self.entries = entries
        self.unions = unions


def _as_drafted[Entry: (ListedTransformer, ListedUnion)](entry: Entry) -> Entry:
    """Return a new entry of the list. A worker, which may have drawn other rows, gets the script's."""
    form: Form[Entry] = Form(lambda each: each.model_dump_json().encode(), entry.model_validate_json)
    return as_in_script(("entry", calling_lines()), lambda: entry, form)


def _parsed(content: str | bytes) -> tuple[list[ListedTransformer], list[ListedUnion]]:
    if not content:
        return [], []
    inputs = parse_inputs(content, INPUTS_FILE)
    return list(inputs.transformers), list(inputs.unions)
