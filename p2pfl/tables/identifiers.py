"""Recognizes columns that name persons or rows. They say nothing of new rows, and their values must not leave.

All of this is a guess from names and forms. `reading.columns.NAME.kind` overrules it.
"""

import re
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

FEW = 10
"""A column with up to so many different numbers is no key, whatever its name."""
KEY_DIGITS = 8
"""Different whole numbers of one length are keys from this length on: of accounts, patients or telephones."""
_KEY_NAME = re.compile(
    r"(?:\b|_)(?:id|no|key)\W*$|(?-i:[a-z]I[dD]$)|(?:nr\.?|nummer|number|kennung|编号|号码|号)$"
    r"|^Unnamed: 0$|^__index_level_0__$",
    re.I,
)
_WHO = "patient|customer|client|person|subject|participant|employee|user|doctor|physician|kunde|patientin|患者|客户"
_PERSON_NAME = re.compile(
    rf"^(?:{_WHO}|account|mrn|ssn|iban|phone)$|e-?mail$|姓名"
    rf"|^(?:{_WHO}|first|last|full|sur|given|family|vor|nach|familien)?[ _.-]?name$",
    re.I,
)
_CODE_NAME = re.compile(r"(?:\b|_)(?:zip|plz)|code$|postleitzahl|邮编|代码|编码", re.I)
_NUMBERED = re.compile(r"(\D+)\d{3,}")
_FULL_NAME = re.compile(r"[^\W\d]+[,.]?(?: [^\W\d]+\.?){1,3}|\S+@\S+")


def names_codes(name: str) -> bool:
    """Return whether a column's name says that its numbers are codes, and no amounts."""
    return _CODE_NAME.search(name) is not None


def is_key(name: str, values: NDArray[np.float64]) -> bool:
    """Return whether whole numbers are keys.

    Either the name says so; or they all differ, and have few gaps or all the same large number of digits.
    """
    if len(values) <= FEW or any((part != np.floor(part)).any() for part in (values[:1000], values)):
        return False
    least, most = float(values.min()), float(values.max())
    if _KEY_NAME.search(name) or _PERSON_NAME.search(name):
        may_be_count = name.lower().endswith(("no", "number")) and least < FEW  # visits_number
        return len(np.unique(values)) > (len(values) / 2 if may_be_count else FEW)
    is_long = least >= 10 ** (KEY_DIGITS - 1) and len(f"{least:.0f}") == len(f"{most:.0f}")
    has_few_gaps = len(values) <= most - least + 1 <= 2 * len(values)
    return (has_few_gaps or is_long) and len(np.unique(values)) == len(values)


def are_persons(name: str, texts: Sequence[str], many: int) -> bool:
    """Return whether the different texts of a column name persons, each of whom may have many rows.

    Args:
        name: of the column.
        texts: its different texts.
        many: from so many texts on, several words in most of them are taken for names.
    """
    some = texts[:1000]
    if len(texts) <= FEW:  # A column `customer` may also hold yes and no, or new and old.
        return _PERSON_NAME.search(name) is not None and all(map(_FULL_NAME.fullmatch, some))
    stems = {numbered and numbered[1] for numbered in map(_NUMBERED.fullmatch, some)}
    is_numbered = len(stems) == 1 and None not in stems  # P-0017
    has_words = len(texts) > many and 2 * sum(bool(_FULL_NAME.fullmatch(text)) for text in some) > len(some)
    return is_numbered or has_words or any(names.search(name) for names in (_KEY_NAME, _PERSON_NAME))
