"""Refuses a column whose values are ids of persons, by their frequencies and by the column's name."""

import re
from collections.abc import Mapping
from typing import Any

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.inputs import FEW_ROWS

MANY_VALUES = 20
"""A guess: a column with fewer values is no id of persons."""
GIVE_PERSONS = "give persons= each row's person, or persons=range(len(rows)) if each has one row"
_ENDING = r"[^a-z]?(id|no|nr|num|number|code|key|name)?s?$"
_PERSON = re.compile(
    r"^(id|name)" + _ENDING + r"|(^|[^a-z])(uid|uuid|mrn|ssn|iban|surname|email|phone|patient|subject|person|customer|"
    r"client|user|account)" + _ENDING + r"|(^|[^a-z])(first|last|full|given|family|member|employee|student|participant|"
    r"doctor|record|case|visit|encounter|admission|stay|household|national|card)[^a-z]?(id|no|nr|number|name)$"
)
_ANY_ID = re.compile(r"[^a-z](id|name)" + _ENDING)
_THING = re.compile(
    r"(^|[^a-z])(item|product|article|movie|book|brand|category|class|label|type|store|shop|branch|site|hospital|ward|"
    r"department|drug|diagnosis|procedure|species|city|district|county|state|province|region|country)" + _ENDING
)


def verify_no_id(column: str, rows: Mapping[Any, int], what: str, caller: str, *, is_written: bool = False) -> None:
    """Raise `InvalidConfig` if the values, which `rows` counts, may be ids. `is_written` if the script lists them."""
    if are_mostly_single(rows):
        advice = "leave it out, or encode it by a public list without p2pfl"
        if not is_written:
            advice = f"leave it out; if it is none, let an encoder tolerate unknown values, and {GIVE_PERSONS}"
        if sum(rows.values()) == len(rows):
            advice = f"give a value for each row in place of unique(); if you have, {advice}"
        raise _like_an_id(rows, what, caller, advice)
    verify_name(column, rows, what, caller, is_written=is_written)


def verify_name(column: str, rows: Mapping[Any, int], what: str, caller: str, *, is_written: bool = False) -> None:
    """Raise `InvalidConfig` if a column of many values is named like one of ids."""
    if len(rows) >= MANY_VALUES and _is_named_as_id(column, is_written=is_written):
        raise _like_an_id(
            rows, what, caller, "leave it out, or if only its name suggests persons, give it another name"
        )


def _like_an_id(rows: Mapping[Any, int], what: str, caller: str, advice: str) -> InvalidConfig:
    return InvalidConfig(
        f"{caller}: {what} has {len(rows):,} values in {sum(rows.values()):,} rows, like an id, and all members would "
        f"see them; {advice}"
    )


def are_mostly_single(rows: Mapping[Any, int]) -> bool:
    total = sum(rows.values())
    if len(rows) < MANY_VALUES:
        return len(rows) >= FEW_ROWS and len(rows) > total / 2
    return sum(count for count in rows.values() if count < FEW_ROWS) > total / 2


def _is_named_as_id(column: str, *, is_written: bool) -> bool:
    words = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", column).lower()
    if _PERSON.search(words):
        return True
    return not is_written and _ANY_ID.search(words) is not None and _THING.search(words) is None
