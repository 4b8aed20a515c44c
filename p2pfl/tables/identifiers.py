"""Recognizes columns of a table that identify persons or rows: *keys*, such as customer numbers, and persons' names.

Such columns are useless for predicting new rows, and their values must not be sent to other members. They are guessed
from the column's name, in English, German or Chinese, and from its values. The setting `reading.columns.NAME.kind`
overrules the guess.
"""

import re
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

FEW = 10
"""A column with up to so many different numbers is no key, whatever its name."""
KEY_DIGITS = 8
"""Whole numbers are keys if all differ and have the same number of digits, at least so many: like account numbers."""
SAMPLE = 1000
"""How many of a column's first values a quick test looks at."""
_KEY_NAME = re.compile(
    r"(?:\b|_)(?:id|no|key)\W*$"  # as the last word: "patient_id", "Case No."
    r"|(?-i:[a-z]I[dD]$)"  # "patientId", but not "paid"
    r"|(?:nr\.?|nummer|number|kennung|编号|号码|号)$"  # also as the end of a word: "Kundennummer"
    r"|^Unnamed: 0$|^__index_level_0__$",  # the index of a table that pandas has written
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
"""A prefix and a number, such as P-0017."""
_FULL_NAME = re.compile(r"[^\W\d]+[,.]?(?: [^\W\d]+\.?){1,3}|\S+@\S+")
"""Two to four words, such as "Doe, Jane A.", or an email address."""


def names_codes(name: str) -> bool:
    """Return whether a column's name says that its numbers are codes, and no amounts."""
    return _CODE_NAME.search(name) is not None


def is_key(name: str, values: NDArray[np.float64]) -> bool:
    """Return whether whole numbers are keys.

    Either the name says so; or they all differ, and have few gaps or all the same large number of digits.
    """
    if len(values) <= FEW:
        return False
    if _has_fractions(values[:SAMPLE]) or _has_fractions(values):  # The sample settles most columns quickly.
        return False
    least, most = float(values.min()), float(values.max())
    if _KEY_NAME.search(name) or _PERSON_NAME.search(name):
        # A column such as visits_number may be a count. It then starts low, and most of its values repeat.
        may_be_count = name.lower().endswith(("no", "number")) and least < FEW
        distinct_limit = len(values) / 2 if may_be_count else FEW
        return len(np.unique(values)) > distinct_limit
    is_long = least >= 10 ** (KEY_DIGITS - 1) and len(f"{least:.0f}") == len(f"{most:.0f}")
    span = most - least + 1
    has_few_gaps = len(values) <= span <= 2 * len(values)
    return (has_few_gaps or is_long) and len(np.unique(values)) == len(values)


def _has_fractions(values: NDArray[np.float64]) -> bool:
    return bool((values != np.floor(values)).any())


def are_persons(name: str, texts: Sequence[str], many: int) -> bool:
    """Return whether the different texts of a column name persons, each of whom may have many rows.

    Args:
        name: of the column.
        texts: its different texts.
        many: with more texts than this, it is enough that most of them look like full names.
    """
    sample = texts[:SAMPLE]
    full_names = sum(bool(_FULL_NAME.fullmatch(text)) for text in sample)
    if len(texts) <= FEW:  # A column `customer` may also hold yes and no, or new and old.
        return _PERSON_NAME.search(name) is not None and full_names == len(sample)
    if _KEY_NAME.search(name) or _PERSON_NAME.search(name):
        return True
    are_mostly_names = len(texts) > many and 2 * full_names > len(sample)
    return are_mostly_names or _are_numbered(sample)


def _are_numbered(texts: Sequence[str]) -> bool:
    """Return whether all texts are one prefix with a number, as P-0017 and P-0018 are."""
    prefixes = set()
    for text in texts:
        numbered = _NUMBERED.fullmatch(text)
        if numbered is None:
            return False
        prefixes.add(numbered[1])
    return len(prefixes) == 1
