"""Rewrites people's ids into one notation, so that members who write them differently can match their rows.

An id consists of one or more columns. The member that proposes a job can give rules for them with `--id-rule`, and each
member applies these to its own ids:

    +86       the column has telephone numbers, from which this country code is removed
    date      the column has dates, which become 2024-07-02
    md5       some members hold only hashes of the column, so the others hash it too

A rule is for the id's first column, unless it has a prefix: `2:date` is for the second.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import date, timedelta
from functools import cache

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.tables.cells.dates import iso_date, read_dates
from p2pfl.tables.missing import ALL_MISSING
from p2pfl.vertical.id_hashes import HASHES
from p2pfl.vertical.terms import VerticalTerms

MIN_NATIONAL_DIGITS = 10
"""A country code without + or 00 is removed only if so many digits remain. A shorter number may merely begin alike."""
SPREADSHEET_DAY_0 = date(1899, 12, 30)

_PHONE_MARKS = str.maketrans("", "", " -./()")
_HEXADECIMAL = re.compile(r"(?:0x|\\x)?([0-9a-f]{32}|[0-9a-f]{64})")
"""A hash, perhaps with the prefix that SQL Server or PostgreSQL writes."""


@dataclass(frozen=True)
class ColumnRules:
    """The rules for one column of an id.

    Attributes:
        country_code: its digits; empty if the column has no telephone numbers.
        is_date: whether the column has dates.
        hash_name: a key of `HASHES`; empty if no member holds hashes.
    """

    country_code: str = ""
    is_date: bool = False
    hash_name: str = ""


def rules_of(terms: VerticalTerms) -> list[ColumnRules]:
    """Return the rules for each column of a job's ids."""
    by_column = []
    for rules in terms.rules_by_id_part():
        code = next((rule.removeprefix("+") for rule in rules if rule.startswith("+")), "")
        hash_name = next((rule for rule in rules if rule in HASHES), "")
        by_column.append(ColumnRules(code, "date" in rules, hash_name))
    return by_column


def national_number(text: str, country_code: str) -> str:
    """Return a telephone number without marks and without this country code. Numbers of other countries keep theirs.

    A text that is no telephone number stays as it is.
    """
    number = text.translate(_PHONE_MARKS)
    if not number.removeprefix("+").isdecimal():
        return text
    if number.startswith("00"):
        number = "+" + number.removeprefix("00")
    if number.startswith("+"):
        return number.removeprefix(f"+{country_code}")
    rest = number.removeprefix(country_code)
    return rest if len(rest) >= MIN_NATIONAL_DIGITS else number


def iso_dates(texts: Sequence[str], order: str | None) -> list[str]:
    """Return dates of any notation as 2024-07-02, and "" for what is no date. A month alone is its first day.

    `order` is `day-first` or `month-first`, for 01/02/2024. Without it, a text such as 25/02/2024 must prove it.

    Raises:
        InvalidConfig: the order is needed, and is not known.
    """
    distinct = list(dict.fromkeys(texts))
    dates = read_dates([_with_separators(text) for text in distinct])
    is_day_first = dates.proves_day_first.any()
    is_month_first = dates.proves_month_first.any()
    if order is None and is_day_first != is_month_first:  # Exactly one order is proven.
        order = "day-first" if is_day_first else "month-first"
    has_two_readings = np.abs(dates.day_first - dates.month_first) > 0
    if order is None and has_two_readings.any():
        raise InvalidConfig(
            f"the date {distinct[has_two_readings.argmax()]!r} has two readings; write it as 2024-07-02, or set "
            'dates = "day-first" or "month-first" in the reading options of the data set'
        )
    years = zip(distinct, dates.years(order).tolist(), strict=True)
    as_iso = {text: iso_date(year) for text, year in years if not np.isnan(year)}
    return [as_iso.get(text, "") for text in texts]


def _with_separators(text: str) -> str:
    """Return a date of digits alone as `read_dates` takes it: 20240702, 202407, or a spreadsheet's day 45475."""
    if not (text.isascii() and text.isdecimal()):
        return text
    match len(text):
        case 8:
            return f"{text[:4]}-{text[4:6]}-{text[6:]}"
        case 6:
            return f"{text[:4]}-{text[4:]}"
        case 5:
            return (SPREADSHEET_DAY_0 + timedelta(int(text))).isoformat()
    return text


def _hash_in(text: str) -> str | None:
    """Return the hexadecimal digits of a cell that looks like a hash, in lower case; else None."""
    match = _HEXADECIMAL.fullmatch(text.lower())
    return None if match is None else match[1]


def hashed(text: str, hash_name: str) -> str:
    """Return the hash of an id in UTF-8, as hexadecimal digits. A cell that is such a hash already is not hashed again.

    The hash of an empty cell, or of a mark such as NULL, is no id, and gives "".

    Raises:
        InvalidConfig: the cell looks like a hash of another length.
    """
    digest = _hash_in(text)
    if digest is None:
        return HASHES[hash_name].digest(text.encode()).hex()
    digits = HASHES[hash_name].digits
    if len(digest) != digits:
        raise InvalidConfig(
            f"the id has {len(digest)} hexadecimal digits, and a hash by {hash_name} has {digits}; the job needs "
            "another --id-rule"
        )
    return "" if digest in _hashes_of_missing(hash_name) else digest


@cache
def _hashes_of_missing(hash_name: str) -> frozenset[str]:
    return frozenset(HASHES[hash_name].digest(mark.encode()).hex() for mark in ("", " ", *ALL_MISSING))
