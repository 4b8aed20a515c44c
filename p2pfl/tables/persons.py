"""Reads the ids that say which rows are one person's, for DP. Each id follows from its own cell."""

import hashlib
import re

import numpy as np
from numpy.typing import NDArray

from p2pfl.tables.columns import Columns, TextColumn
from p2pfl.tables.kept_reading import shown_texts
from p2pfl.tables.missing import ALL_MISSING
from p2pfl.tables.values import NO_TEXT

NO_KEY = -1
"""The code of a row that names nobody."""
LONGEST_ID = 999
"""In characters. A longer cell names nobody."""
_WHOLE_NUMBER = re.compile(r"([0-9]+)(?:[.,]0+)?")


def person_ids(columns: Columns, name: str) -> TextColumn:
    """Return the different ids in a column as trimmed texts, and each row's index among them, or `NO_KEY`.

    An empty id names nobody. Nor does a mark such as "n/a", or an id with unreadable letters, since two persons may
    share it. Adding one of them could then displace the other's row, and so change a sum by two rows, where the noise
    hides only one.
    """
    texts, codes = shown_texts(columns.cells(name))
    # Unlike values of a category, ids are not `folded`, nor are their missing codes: "x1" and "X1" may be two persons.
    missing = {*ALL_MISSING, *columns.options.of(name).missing}
    ids = dict.fromkeys(
        text for text in texts if text not in missing and NO_TEXT not in text and len(text) <= LONGEST_ID
    )
    key_of_id = {text: key for key, text in enumerate(ids)}
    keys = [key_of_id.get(text, NO_KEY) for text in texts]
    return TextColumn(tuple(ids), np.array([*keys, NO_KEY], np.int64)[codes])  # A null's code selects the last.


def person_keys(columns: Columns, name: str) -> NDArray[np.int64]:
    """Return the person of each row, int64 [rows]: 63 bits of the SHA-256 of its id, or `NO_KEY`.

    A key follows from the id alone, so it is the same in every batch and export of a table. Among ten million persons,
    a given one shares its key with a probability of 1e-12. Keys show who is in the table, and stay with the member.
    """
    ids = person_ids(columns, name)
    keys = [int.from_bytes(hashlib.sha256(text.encode()).digest()[:8], "little") >> 1 for text in ids.values]
    return np.array([*keys, NO_KEY], np.int64)[ids.codes]  # The code `NO_KEY` selects the last.


def loose_keys(columns: Columns, name: str) -> NDArray[np.int64]:
    """Return keys like `person_keys`, but equal for "a1" and "A1", and for "7", "007" and "7.0".

    They are only for a warning, since such ids may be two persons. They differ between processes.
    """
    ids = person_ids(columns, name)
    numbers = map(_WHOLE_NUMBER.fullmatch, ids.values)
    texts = (n[1].lstrip("0") if n else text.casefold() for text, n in zip(ids.values, numbers, strict=True))
    return np.array([*map(hash, texts), NO_KEY], np.int64)[ids.codes]
