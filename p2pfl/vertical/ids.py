"""Ids as text, cleaned alike by all members. Messages quote ids, so they are for the owner of the file only.

Two ids match only if their bytes are equal, and nobody sees the ids that did not. So an id that was written otherwise,
or damaged, would silently shrink the overlap, or match another person. Hence ids are cleaned, and damaged ones refused.
"""

import hashlib
import math
import re
import unicodedata
from collections import Counter
from collections.abc import Collection, Sequence
from decimal import Decimal

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.crypto.draws import Array
from p2pfl.tables.missing import ALL_MISSING

MAX_LENGTH = 1000
"""Characters of an id. Far more than any real one has: a longer cell comes from a column of free text."""
SPREADSHEET_DIGITS = 15
"""The digits of a number that a spreadsheet keeps. It turns all further ones into zeros."""
FLOAT_ROUNDED_LENGTHS = range(18, 41)
"""Lengths of ids that are checked for rounding to a float64. That is printed with at most 17 digits, so from 18 on it
ends in zeros. The upper end is generous, and keeps `float` from overflowing."""
SHAPE_SAMPLE = 10_000
"""About the most ids that `shape_of` looks at. They give a share to within a percent."""
MIN_SHAPE_DIVISOR = 10
"""A shape is named only if one id in so many has it. A rare one could tell others that we have a certain person."""

_MISSING = {mark for mark in ALL_MISSING if not mark.startswith("#")}
"""Texts that stand for no id. A spreadsheet's errors, such as #N/A, are left to `_DAMAGED`: there was an id once."""
_DAMAGED = re.compile(
    r"""
      \d([.,]\d+)?[eE]\+\d+ | \d[.,]\d+[eE]\d+   # a long number with an exponent: 1.23E+15
    | \d+[.,]0+                                  # an integer that a data frame took for a float: 123.0
    | \#+                                        # a column that was too narrow
    | \#[A-Z/0]+[!?] | \#N/A | \#NV              # a formula that failed, in English or German
    """,
    re.VERBOSE,
)
_INVISIBLE = dict.fromkeys(
    [
        0xAD,  # soft hyphen
        0x2060,  # word joiner
        0xFEFF,  # byte order mark
        *range(0x200B, 0x2010),  # spaces and joiners without width, and marks of the writing direction
        *range(0x202A, 0x202F),  # changes of the writing direction
    ]
)
"""Characters that come along when an id is copied from a page, as a table with which `str.translate` deletes them."""
_ADVICE = "export the table again from its source, with this column as text"


def cleaned(text: str, keep: Collection[str] = ()) -> str:
    """Return an id without spaces, letter case, full-width forms and leading zeros; "" if it is missing.

    `keep` names what stays: `spaces`, `case` or `zeros`.

    Raises:
        InvalidConfig: the id is too long, or a spreadsheet has damaged it.
    """
    is_plain = text.isascii() and text.isalnum()  # Most ids are, and skip the slow steps.
    if not is_plain:
        text = unicodedata.normalize("NFKC", text).translate(_INVISIBLE).strip()
        if _DAMAGED.fullmatch(text):
            raise InvalidConfig(f"the id {text!r} was damaged by a program that took it for a number; {_ADVICE}")
    if text in _MISSING:  # Or all members' rows with "NA" would be one common person.
        return ""
    if len(text) > MAX_LENGTH:
        raise InvalidConfig(f"an id has more than {MAX_LENGTH} characters; is this the right column?")
    if "spaces" not in keep:
        text = "".join(text.split())
    if "case" not in keep:
        text = text.casefold()
    if "zeros" not in keep:
        text = text.lstrip("0") or "0"
    return text


def joined(parts: Sequence[str]) -> bytes:
    """Return the bytes of an id from its cleaned parts; empty if a part is missing."""
    if not all(parts):
        return b""
    if len(parts) == 1:
        return parts[0].encode()
    # Without the lengths, (1, 23) would match (12, 3).
    return "".join(f"{len(part)}:{part}" for part in parts).encode()


def cleaned_column(name: str, cells: Sequence[str], keep: Collection[str]) -> list[str]:
    """Return the cleaned cells of a column.

    Raises:
        InvalidConfig: an id is damaged, or the column as a whole looks rounded.
    """
    ids: list[str] = []
    try:
        ids.extend(cleaned(cell, keep) for cell in cells)
    except InvalidConfig as error:  # `ids` has the cells before the bad one.
        raise InvalidConfig(f"column {name!r}, row {len(ids) + 1} below the header: {error}") from None
    if "zeros" not in keep and (rounded := _rounded_ids(ids)):
        raise InvalidConfig(
            f"column {name!r}: {len(rounded):,} ids such as {rounded[0]!r} end in zeros, as if a spreadsheet had "
            f"damaged them by rounding; {_ADVICE} (if they are right, the job needs --keep zeros)"
        )
    return ids


def _rounded_ids(ids: Sequence[str]) -> list[str]:
    """Return the ids that look rounded by a spreadsheet or to a float64, if they are more than chance explains."""
    numerals = [text for text in ids if len(text) > SPREADSHEET_DIGITS and text.isdecimal()]

    # A true id has zeros in all k places after the fifteenth with the chance 0.1^k.
    rounded = [text for text in numerals if not text[SPREADSHEET_DIGITS:].strip("0")]
    expected = sum(0.1 ** (len(text) - SPREADSHEET_DIGITS) for text in numerals)
    if _exceeds_chance(len(rounded), expected):
        return rounded

    # Neighboring floats are `ulp` apart, so one true id in that many is how a float is printed.
    numerals = [text for text in numerals if len(text) in FLOAT_ROUNDED_LENGTHS]
    rounded = [text for text in numerals if text[-1] == "0" and Decimal(repr(float(text))) == Decimal(text)]
    expected = sum(1 / math.ulp(float(text)) for text in numerals)
    return rounded if _exceeds_chance(len(rounded), expected) else []


def _exceeds_chance(count: int, expected: float) -> bool:
    """Return whether a count is too high to be chance. A Poisson count passes the bound less than once in 10,000."""
    return count > 4 + 3 * expected


def shape_of(ids: Sequence[str]) -> str:
    """Return what most cleaned ids look like, such as "11 digits: 98 %".

    The other members are told this, so that they can see why few ids match. It has only lengths and kinds of character,
    of the two most frequent shapes, and never a character of an id.
    """
    step = len(ids) // SHAPE_SAMPLE + 1
    sample = [text for text in ids[::step] if text]
    shapes = Counter(f"{len(text)} {_kind_of_characters(text)}" for text in sample)
    frequent = [
        f"{shape}: {count / len(sample) * 100:.0f} %"
        for shape, count in shapes.most_common(2)
        if count >= len(sample) / MIN_SHAPE_DIVISOR
    ]
    return ", ".join(frequent) or "of many lengths"


def _kind_of_characters(text: str) -> str:
    if text.isdecimal():
        return "digits"
    return "letters and digits" if text.isalnum() else "characters"


def uniform_hashes(ids: Sequence[bytes], seed: int) -> Array:
    """Return a number from 0 to 1 for each id, float64 [ids]. People with a low one are held out.

    It follows from the id and the seed alone, so members agree on it without a message, and in every job.
    """
    prefix = b"p2pfl/held-out/1" + seed.to_bytes(8)
    words = b"".join([hashlib.sha256(prefix + each).digest()[:4] for each in ids])
    return np.frombuffer(words, "<u4") / 2**32
