"""The levels of categories: their order, and how those of several members are joined."""

import math
from collections import Counter
from collections.abc import Mapping, Sequence

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import ColumnTerms
from p2pfl.studies.column_names import MAX_LEVELS
from p2pfl.studies.rows import EVENTS, OTHER, category, numeral
from p2pfl.tables.matching import folded

Schema = dict[str, ColumnTerms]


def listing(name: str, levels: Sequence[str]) -> ColumnTerms:
    """Return the terms of a column with these levels."""
    if len(levels) > MAX_LEVELS:
        raise InvalidConfig(
            f"column {name!r} has more than {MAX_LEVELS} values, too many for a category; merge them", column=name
        )
    if wrong := [each for each in levels if each == OTHER or each != each.strip() or not each.isprintable()]:
        raise InvalidConfig(
            f"column {name!r} cannot have the value {wrong[0]!r}; rename it", settings=("levels",), column=name
        )
    return category(levels)


def united(levels: Sequence[str], more: Sequence[str], *, is_outcome: bool) -> list[str]:
    """Return the levels of both, each once: numerals by their size, then texts. Of an outcome's two, yes is last.

    Spellings of one text are one level, unless either list has several of them, as with AA and Aa.
    """
    repeated = {form for each in (levels, more) for form, count in Counter(map(folded, set(each))).items() if count > 1}
    spellings: dict[str, str] = {}
    for level in (*levels, *more):
        spellings.setdefault(level if folded(level) in repeated else folded(level), level)

    def sort_key(level: str) -> tuple[bool, float, str]:
        is_event = is_outcome and len(spellings) == 2 and level.casefold() in EVENTS
        number = numeral(level)
        return is_event, math.inf if math.isnan(number) else number, level

    return sorted(spellings.values(), key=sort_key)


def extended(schema: Schema, more: Mapping[str, Sequence[str]], outcomes: Sequence[str]) -> Schema:
    """Return the columns with further levels. See `united` for the order in `outcomes`."""
    if wrong := [name for name in more if name not in schema or not schema[name].values]:
        raise InvalidConfig(f"an approval names values of {wrong[0]!r}, which is no category of the study")
    levels = {name: united(schema[name].values or (), each, is_outcome=name in outcomes) for name, each in more.items()}
    return schema | {name: listing(name, each) for name, each in levels.items()}
