"""Ids as text, cleaned alike by all members. Messages quote ids, so they are for the owner of the file only."""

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

LONGEST = 1000
_EMPTY = ALL_MISSING - {mark for mark in ALL_MISSING if mark.startswith("#")}
_DAMAGED = re.compile(r"\d([.,]\d+)?[eE]\+\d+|\d[.,]\d+[eE]\d+|\d+[.,]0+|#+|#[A-Z/0]+[!?]|#N/A|#NV")
"""What spreadsheets and data frames make of long numbers, and of formulas that fail."""
_INVISIBLE = dict.fromkeys([0xAD, 0x2060, 0xFEFF, *range(0x200B, 0x2010), *range(0x202A, 0x202F)])
_ADVICE = "export the table again from its source, with this column as text"


def cleaned(text: str, keep: Collection[str] = ()) -> str:
    """Return an id without spaces, letter case, full-width forms and leading zeros; "" if it is missing.

    Raises:
        InvalidConfig: it is too long, or a spreadsheet has damaged it.
    """
    if not (text.isascii() and text.isalnum()):
        text = unicodedata.normalize("NFKC", text).translate(_INVISIBLE).strip()
        if _DAMAGED.fullmatch(text):
            raise InvalidConfig(f"the id {text!r} was damaged by a program that took it for a number; {_ADVICE}")
    if text in _EMPTY:
        return ""
    if len(text) > LONGEST:
        raise InvalidConfig(f"an id has more than {LONGEST} characters; is this the right column?")
    text = text if "spaces" in keep else "".join(text.split())
    text = text if "case" in keep else text.casefold()
    return text if "zeros" in keep else text.lstrip("0") or "0"


def joined(parts: Sequence[str]) -> bytes:
    """Return the bytes of an id from its cleaned parts; empty if one is. Lengths tell (1, 23) from (12, 3)."""
    if len(parts) == 1:
        return parts[0].encode()
    return "".join(f"{len(part)}:{part}" for part in parts).encode() if all(parts) else b""


def cleaned_column(name: str, cells: Sequence[str], keep: Collection[str]) -> list[str]:
    """Return the cleaned cells of a column.

    Raises:
        InvalidConfig: an id is damaged.
    """
    ids: list[str] = []
    try:
        ids.extend(cleaned(cell, keep) for cell in cells)
    except InvalidConfig as error:
        raise InvalidConfig(f"column {name!r}, row {len(ids) + 1} below the header: {error}") from None
    if "zeros" not in keep and (cut := _rounded([each for each in ids if len(each) > 15 and each.isdecimal()])):
        raise InvalidConfig(
            f"column {name!r}: {len(cut):,} ids such as {cut[0]!r} end in zeros, as if a spreadsheet had damaged them "
            f"by rounding; {_ADVICE} (if they are right, the job needs --keep zeros)"
        )
    return ids


def _rounded(long: list[str]) -> list[str]:
    """Return the ids that were rounded to 15 digits or to a float64, if these are far more than chance explains."""
    cut = [each for each in long if not each[15:].strip("0")]
    if len(cut) > 4 + 3 * sum(0.1 ** (len(each) - 15) for each in long):
        return cut
    long = [each for each in long if 18 <= len(each) <= 40]
    cut = [each for each in long if each[-1] == "0" and Decimal(repr(float(each))) == Decimal(each)]
    return cut if len(cut) > 4 + 3 * sum(1 / math.ulp(float(each)) for each in long) else []


def shape_of(ids: Sequence[str]) -> str:
    """Return what most cleaned ids look like, such as "11 digits: 98 %". The other members are told this."""
    sample = [each for each in ids[:: len(ids) // 10_000 + 1] if each]
    shapes = Counter(
        f"{len(each)} {'digits' if each.isdecimal() else 'letters and digits' if each.isalnum() else 'characters'}"
        for each in sample
    )
    return (
        ", ".join(
            f"{shape}: {count / len(sample) * 100:.0f} %"
            for shape, count in shapes.most_common(2)
            if count >= len(sample) / 10
        )
        or "of many lengths"
    )


def lots(ids: Sequence[bytes], seed: int) -> Array:
    """Return a number from 0 to 1 for each id, the same at every member. Low ones are held out."""
    prefix = b"p2pfl/held-out/1" + seed.to_bytes(8)
    return np.frombuffer(b"".join([hashlib.sha256(prefix + each).digest()[:4] for each in ids]), "<u4") / 2**32
