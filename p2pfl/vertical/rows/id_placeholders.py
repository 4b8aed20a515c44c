"""Finds *placeholders* among the ids of a table: values such as 0 or "unknown" that stand for a missing id.

A vertical job matches the members' rows by id, so a placeholder would join the rows of many different people. It gives
itself away by having far too many rows. Real people can have several rows too, so the yardstick is a *busy* person,
who has at least as many rows as 95 % of the ids. The factors below are guesses.
"""

import re

import numpy as np

from p2pfl.crypto.draws import Array
from p2pfl.tables.compact_list import CompactList

BUSY_QUANTILE = 0.95
MAX_PLACEHOLDERS = 8
"""Only this many of the most frequent ids are candidates. The next most frequent id is the *runner-up*."""
PLACEHOLDER_FACTOR = 20
"""A placeholder of any look has this many times the rows of a busy person."""
GAP_FACTOR = 10
"""It also has this many times the rows of the runner-up. If real people have many rows, others come close to them."""
SUSPECT_FACTOR = 2
"""An id that looks like a placeholder, such as 0 or 999999, only has to exceed this many times a busy person's rows."""

_PLACEHOLDER = re.compile(
    r"0 | -1 | 1?(\w)\1{4,} | 12345(6(7(8(90?)?)?)?)? | unknown | unbekannt | none | guest | test | 未知 | 无",
    re.VERBOSE | re.IGNORECASE,
)


def placeholders(ids: CompactList[str], *, is_whole_id: bool) -> list[str]:
    """Return the placeholders in a column of cleaned ids.

    `is_whole_id` is False if the column is only one part of an id. A part, such as a branch, may be frequent for good
    reasons, so then only values that also look like a placeholder are returned.
    """
    row_of_id, row_counts = _distinct_ids(ids)
    if len(row_counts) < 2:
        return []
    busy_rows = int(np.quantile(row_counts, BUSY_QUANTILE, method="lower"))
    most_frequent = np.argsort(-row_counts, kind="stable")[: MAX_PLACEHOLDERS + 1]
    candidates, runner_up = most_frequent[:-1], most_frequent[-1]
    too_many_rows = max(PLACEHOLDER_FACTOR * busy_rows, GAP_FACTOR * row_counts[runner_up])
    texts = []
    for text, rows in zip(ids.take(row_of_id[candidates]), row_counts[candidates], strict=True):
        is_far_too_frequent = is_whole_id and rows >= too_many_rows
        is_suspect = _PLACEHOLDER.fullmatch(text) is not None and rows > SUSPECT_FACTOR * busy_rows
        if is_far_too_frequent or is_suspect:
            texts.append(text)
    return texts


def _distinct_ids(ids: CompactList[str]) -> tuple[Array, Array]:
    """Return for each different id that is not empty the index of one of its rows, and the number of its rows."""
    distinct = ids.distinct()
    row_counts = np.bincount(distinct.place_of_row)
    is_filled = ids.sizes()[distinct.rows] > 0
    return distinct.rows[is_filled], row_counts[is_filled]
