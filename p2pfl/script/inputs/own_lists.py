"""A member's own values of each list that `union` or an encoder needs, and which of them others may see.

Invariant: `OwnList.contributed` is the only way by which they reach a trial's union, a job's list or a survey.
"""

import re
import sys
import unicodedata
from collections import Counter
from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, NamedTuple

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.inputs import FEW_ROWS, MAX_CATEGORIES, MAX_TEXT, Lists
from p2pfl.script.inputs.ids import MANY_VALUES, are_mostly_single, verify_name, verify_no_id
from p2pfl.script.stops import allowed_kinds, stop
from p2pfl.script.variables import held_objects
from p2pfl.script.warning import Mistake, some

MAX_WRITTEN = 100
"""A longer list without repeats may be a column of record numbers. A guess."""
GAP = None
"""Stands for a missing value among a list's values."""
_DISTINCT_SHARE = 0.9
"""A column with more values per row is one of ids at any site. A guess."""
_GAP_TEXT = "nan"
_OTHERS = " (gaps and decimals)"
"""Ends the name of a column's second list, which has as text what is neither a string nor a whole number."""
_LONGEST_NAME = MAX_TEXT - 40
"""Leaves room for a number and for `_OTHERS`."""
_LABEL_NAME = re.compile(r"(^|[^a-z])(label|class|target|outcome|y)(e?s)?$")
RARE = Mistake(
    "rare-category",
    f"fewer than {FEW_ROWS} {{unit}} have {{values}} in {{what}}, and all members would see that in the job's list",
    "drop these rows, or write the list into the script",
)
_LONG = Mistake(
    RARE.kind,
    f"a list of over {MAX_WRITTEN} values without repeats may be one of record numbers, and all members would see "
    "these {count:,}",
    "give a value for each row, or a dataset's classes",
)
_RARE_WRITTEN = replace(
    RARE, advice="drop these rows if the script takes the list from them; a public list shows no row, so allow that"
)


@dataclass
class OwnList:
    """One list at one member.

    Attributes:
        name: equal at all members; see `Names`.
        what: how messages call it.
        column: the name of the column with these values; empty if there is none.
        rows: the number of rows by value. A written list has 1 for each.
        row_count: the number of all rows, if some have no value here; else 0.
        persons: the number of persons by value; None unless persons are named.
        is_written: whether the script has given a list, and not a value for each row.
        is_label: whether the model predicts it.
        is_strict: whether the script cannot go on with a value that the job's list lacks.
        takes_others: whether it may have gaps and decimals, as the columns of `fit`.
    """

    name: str
    what: str
    caller: str
    column: str
    rows: dict[Any, int]
    row_count: int = 0
    persons: dict[Any, int] | None = None
    is_written: bool = False
    is_label: bool = False
    is_strict: bool = False
    takes_others: bool = False

    @cached_property
    def origin(self) -> tuple[str, dict[Any, int]] | None:
        """The name and counts of the script's column from which a written list may come; None if it needs no check."""
        values = set(self.rows)
        if not self.is_written or is_range(values) or are_classes(values):
            return None
        column, rows = _held_column(values)
        return column, counts_behind(values, rows)

    @property
    def values(self) -> list[Any]:
        """All of them but `GAP`, sorted. Raises `InvalidConfig` for one that a list cannot hold."""
        known = [value for value in self.rows if value is not GAP]
        verify_listable(known, self.what, self.caller)
        return sorted(known)

    @property
    def rare(self) -> set[Any]:
        """The values that could single out a person."""
        holders = self.rows if self.persons is None else self.persons
        if self.is_written:
            holders = {} if self.origin is None else self.origin[1]
        return {value for value, count in holders.items() if count < FEW_ROWS}

    @property
    def may_be_ids(self) -> bool:
        """Whether most rows have a rare value, as with ids, but also with the codes of a small site."""
        return not self.is_written and self.persons is None and are_mostly_single(self._counts)

    @property
    def _counts(self) -> dict[Any, int]:
        return {value: count for value, count in self.rows.items() if value is not GAP}

    def contributed(self, *, is_first: bool = False) -> set[Any]:
        """Return the values that others may see. `is_first` at a trial's first site, which chooses the columns.

        Raises:
            InvalidConfig: they are ids, or too many.
        """
        values = self._guarded_values
        if self.may_be_ids:
            if is_first or len(values) > _DISTINCT_SHARE * sum(self._counts.values()):
                verify_no_id(self.column, self._counts, self.what, self.caller)
            return self.rows.keys() - values - self.rare
        withheld = set() if self.is_strict and RARE.kind in allowed_kinds() else self.rare
        if len(values - withheld) > MAX_CATEGORIES:
            raise InvalidConfig(
                f"{self.caller}: a list may have {MAX_CATEGORIES:,} values, and there are {len(values - withheld):,} "
                f"in {self.what}; group or hash them"
            )
        return self.rows.keys() - withheld

    def stop_for_rare(self, listed: Collection[Any] = ()) -> None:
        """Stop the script if it needs a rare value, unless that is `listed` anyway."""
        if self.is_strict and (needed := self.rare.difference(listed)):
            stop(self.rare_mistake(needed))

    def in_forms_of(self, listed: Collection[Any]) -> "OwnList":
        """Return it with each text in the form of Unicode that a list has."""
        forms = listed_forms(self.rows, listed)
        rows: Counter[Any] = Counter()
        for value, count in self.rows.items():
            rows[forms.get(value, value)] += count
        return replace(self, rows=rows) if forms else self

    def rare_mistake(self, values: Iterable[Any]) -> Mistake:
        unit = "rows" if self.persons is None else "persons"
        mistake = _RARE_WRITTEN if self.is_written else RARE
        return replace(mistake, caller=self.caller).format(unit=unit, values=shown(values), what=self.what)

    def as_lists(self, values: Collection[Any]) -> Lists:
        """Return some of its values as they travel: sorted strings or whole numbers, by the names of their lists."""
        plain = {value for value in values if isinstance(value, str) or (value is not GAP and value == int(value))}
        lists: Lists = {self.name: sorted(each if isinstance(each, str) else int(each) for each in plain)}
        if self.takes_others:
            others = set(values) - plain
            lists[self.name + _OTHERS] = sorted(_GAP_TEXT if each is GAP else repr(each) for each in others)
        return lists

    def among(self, lists: Lists) -> set[Any]:
        """Return its values in other members' lists, in the type of its own. This undoes `as_lists`."""
        values: set[Any] = set(lists.get(self.name, ()))
        own = self.values
        if own and any(isinstance(each, str) != isinstance(own[0], str) for each in values):
            raise InvalidConfig(
                f"{self.caller}: this site has {shown(own)} in {self.what}, and others have {shown(values)}; map "
                "them to the same texts, or to the same numbers"
            )
        if own and all(isinstance(each, bool) for each in own) and values <= {0, 1}:
            values = set(map(bool, values))
        for text in lists.get(self.name + _OTHERS, ()) if self.takes_others else ():
            try:
                values.add(GAP if text == _GAP_TEXT else float(text))
            except ValueError:
                raise InvalidConfig(
                    f"{self.caller}: the list {self.name + _OTHERS!r} has {text!r:.40}, which is no number; remove it"
                ) from None
        return values

    @cached_property
    def _guarded_values(self) -> set[Any]:
        values = set(self.values)
        if self.is_written:
            self._check_origin(values)
        elif self.is_strict:
            verify_no_id(self.column, self._counts, self.what, self.caller)
        else:
            verify_name(self.column, self._counts, self.what, self.caller)
        return values

    def _check_origin(self, values: set[Any]) -> None:
        """Check a written list like a column if the script holds one of its values, which may be its origin."""
        if self.origin is None:
            return
        column, counts = self.origin
        if counts:
            verify_no_id(column, counts, f"column {column!r}", self.caller, is_written=True)
        elif len(values) > MAX_WRITTEN:
            stop(replace(_LONG, caller=self.caller).format(count=len(values)))


class Names:
    """Names lists after their columns, and numbers those of one name in the order of the script's calls."""

    def __init__(self) -> None:
        self._by_call: dict[tuple[str, Hashable], str] = {}
        self._uses: Counter[str] = Counter()

    def of(self, column: str, call: Hashable) -> str:
        """Return the list's name. An equal `call`, as when Lightning repeats `setup`, gets the same one."""
        return self.earlier(column, call) or self.new(column, call)

    def earlier(self, column: str, call: Hashable) -> str | None:
        return self._by_call.get((column, call))

    def upcoming(self, column: str) -> str:
        """Return the name that `new` would give."""
        column = column[:_LONGEST_NAME]
        return f"{column} #{self._uses[column] + 1}" if self._uses[column] else column

    def new(self, column: str, call: Hashable) -> str:
        name = self.upcoming(column)
        self._uses[column[:_LONGEST_NAME]] += 1
        self._by_call.setdefault((column, call), name)
        return name


class Categories(NamedTuple):
    """What an encoder knows of a column, or what `union` returns."""

    values: list[Any]
    has_missing: bool
    is_written: bool


def composed(value: Any) -> Any:
    """Return a text in Unicode's composed form, and any other value as it is. macOS decomposes the names of files."""
    return unicodedata.normalize("NFC", value) if isinstance(value, str) else value


def in_one_form(values: Collection[Any]) -> list[Any]:
    """Return one of each group of canonically equal values: the composed one, if it is among them."""
    in_order = sorted(values, key=lambda value: (value == composed(value), repr(value)))
    return list({composed(value): value for value in in_order}.values())


def listed_forms(values: Iterable[Any], listed: Collection[Any]) -> dict[Any, Any]:
    """Return the listed text for each value that a list has only in another form of Unicode."""
    by_composed = {composed(value): value for value in listed}
    others = set(values).difference(listed)
    return {value: by_composed[composed(value)] for value in others if composed(value) in by_composed}


def is_plain_list(values: Any) -> bool:
    """Return whether values count as written. `unique()` gives an array or a Series, which never do."""
    return isinstance(values, list | tuple | range) and len(set(values)) == len(values)


def seems_label(column: str, values: Collection[Any]) -> bool:
    """Guess whether a value for each row is a label, by the column's name, or without one by the number of values."""
    return _LABEL_NAME.search(column.lower()) is not None if column else len(values) < MANY_VALUES


def persons_by_value(values: Iterable[Any], persons: Any, rows: int, caller: str) -> dict[Any, int]:
    """Return how many persons have each value. Raises `InvalidConfig` unless each of the rows has a person."""
    persons = persons.tolist() if hasattr(persons, "tolist") else persons
    if not isinstance(persons, Sequence) or isinstance(persons, str) or len(persons) != rows:
        raise InvalidConfig(f"{caller}: persons= needs an id for each of the {rows:,} rows; give it their column")
    # As text, all missing ids are one person.
    return Counter(value for value, _ in set(zip(values, map(str, persons), strict=True)))


def is_range(values: Collection[Any]) -> bool:
    """Return whether these are consecutive whole numbers, which show no row's value."""
    return all(isinstance(each, int) for each in values) and max(values) - min(values) < len(values)


def counts_behind(written: Collection[Any], rows: Mapping[Any, int]) -> dict[Any, int]:
    """Return a column's counts of a written list's values if it has half of them, as when `unique()` has made it."""
    counts = {value: count for value, count in rows.items() if value in written}
    return {} if 2 * len(counts) < len(written) else counts


def check_written(written: Collection[Any], column: str, rows: Mapping[Any, int], caller: str) -> None:
    """Check an encoder's `categories=` like its column's own values, if they may come from these."""
    what = f"column {column!r}"
    if counts := counts_behind(written, rows):
        verify_no_id(column, counts, what, caller, is_written=True)
    if rare := [value for value, count in counts.items() if count < FEW_ROWS]:
        stop(replace(_RARE_WRITTEN, caller=caller).format(unit="rows", values=shown(rare), what=what))


def verify_listable(values: Sequence[Any], what: str, caller: str) -> None:
    for value in values:
        if isinstance(value, str):
            is_valid = len(value) <= MAX_TEXT and not re.search("[\ud800-\udfff]", value)
        else:
            is_valid = isinstance(value, int | float) and abs(value) < 2**63
        if not is_valid or isinstance(value, str) != isinstance(values[0], str):
            raise InvalidConfig(
                f"{caller}: there is the category {value!r:.40} in {what}; give only finite numbers, or only texts "
                f"of at most {MAX_TEXT} characters, as with astype(str)"
            )


def shown(values: Iterable[Any], *, is_sorted: bool = False) -> str:
    texts = [_GAP_TEXT if value is GAP else f"{value!r:.40}" for value in values]
    return some(texts if is_sorted else sorted(texts))


def are_classes(values: set[Any]) -> bool:
    """Return whether the script holds a dataset with these `classes`."""
    for _, held in held_objects():
        if type(held).__dictoffset__ and hasattr(type(held), "__getitem__"):
            classes = vars(held).get("classes")
            if isinstance(classes, list | tuple) and len(classes) == len(values) and set(classes) == values:
                return True
    return False


def _held_column(values: set[Any]) -> tuple[str, dict[Any, int]]:
    """Return the name and counts of the script's longest column that has only these values."""
    pandas = sys.modules.get("pandas")
    columns = []
    for _, held in held_objects() if pandas else ():
        if pandas and issubclass(type(held), pandas.Series | pandas.DataFrame):
            for name, column in pandas.DataFrame(held).items():
                # The first rows spare most columns the full test.
                if all(each.dropna().isin(values).all() for each in (column.iloc[:FEW_ROWS], column)):
                    columns.append((str(name), {value: rows for value, rows in column.value_counts().items() if rows}))
    return max(columns, key=lambda each: (sum(each[1].values()), len(each[1])), default=("", {}))
