"""Notices ids that cannot match because they are written in another form, and ids that are mere placeholders.

A vertical job matches the members' rows by an id, such as a phone number. If one member writes it with a country code
and another without, nothing matches. The checks here warn of that, on ids that are already cleaned (normalized).

An id's *form* is its length and its kind of characters: "11 digits". A member's *shape* is a text with its two most
frequent forms, such as "11 digits: 80 %, 13 digits: 15 %". That is all that other members are *told* about its ids.
Notes may quote an id, so they are for its owner only.
"""

import re
from collections.abc import Mapping, Sequence

import numpy as np

from p2pfl.tables.compact_list import CompactList
from p2pfl.vertical.id_hashes import HASHES, one_of

SAMPLE = 10_000
"""About the most ids whose forms are counted. They give a share to within a percent."""
MIN_TOLD_SHARE = 0.1
"""A shape names only forms with this share of the ids. A rare one could tell others that we have a certain person."""
TOLD_FORMS = 2
MIN_NOTED_SHARE = 0.02
"""A form with a smaller share of the ids gets no note."""
MIN_NOTED_IDS = 10
"""Nor does a form with fewer ids."""
UNMATCHED_FACTOR = 2
"""A form is unmatched if one member's share of it is so many times another's, plus `MIN_NOTED_SHARE`."""
MAX_COUNTER_DIGITS = 6
"""Numbers up to this length are taken for running numbers, whose lengths differ without any fault."""
MAX_PLACEHOLDERS = 8
"""Only so many of the most frequent ids can be placeholders."""
PLACEHOLDER_FACTOR = 20
"""A placeholder has so many times the rows of a busy person. This and the next two are guesses."""
GAP_FACTOR = 10
"""It also has so many times the rows of the first id after the `MAX_PLACEHOLDERS`."""
SUSPECT_FACTOR = 2
"""An id such as 0 or 999999 needs only more than so many times the rows of a busy person."""
BUSY_QUANTILE = 0.95
"""A busy person has at least as many rows as this share of the people."""

_TOLD_FORM = re.compile(r"(\d{1,4} (?:digits|letters and digits|characters)): (\d{1,3}) %")
_PLACEHOLDER = re.compile(
    r"0 | -1 | 1?(\w)\1{4,} | 12345(6(7(8(90?)?)?)?)? | unknown | unbekannt | none | guest | test | 未知 | 无",
    re.VERBOSE | re.IGNORECASE,
)


def form_of(text: str) -> str:
    """Return the form of an id."""
    if text.isdecimal():
        return f"{len(text)} digits"
    return f"{len(text)} letters and digits" if text.isalnum() else f"{len(text)} characters"


def _sample_by_form(ids: Sequence[str]) -> dict[str, list[str]]:
    """Return some of the ids by their form, the most frequent form first."""
    by_form: dict[str, list[str]] = {}
    # A random sample: every n-th row could miss a form that takes turns with another.
    for row in np.random.default_rng(0).choice(len(ids), min(len(ids), SAMPLE), replace=False).tolist():
        if text := ids[row]:
            by_form.setdefault(form_of(text), []).append(text)
    return dict(sorted(by_form.items(), key=lambda item: (-len(item[1]), item[0])))


def form_shares(ids: Sequence[str]) -> dict[str, float]:
    """Return the share of each form among the cleaned ids of a column, the most frequent first."""
    by_form = _sample_by_form(ids)
    total = sum(map(len, by_form.values()))
    return {form: len(examples) / total for form, examples in by_form.items()}


def shape_of(shares: Mapping[str, float]) -> str:
    """Return what other members are told about a column, such as "11 digits: 98 %"; never a character of an id."""
    frequent = [f"{form}: {share * 100:.0f} %" for form, share in shares.items() if share >= MIN_TOLD_SHARE]
    return ", ".join(frequent[:TOLD_FORMS]) or "of many lengths"


def shares_in(shape: str) -> list[dict[str, float]]:
    """Return the forms and shares that a member's shape tells, for each column of its ids."""
    # " and " joins the columns, but is also in "letters and digits". So split only where a column's shape ends.
    columns = re.split(r"(?:(?<=%)|(?<=lengths)) and ", shape)
    return [{form: int(percent) / 100 for form, percent in _TOLD_FORM.findall(column)} for column in columns]


def unmatched_forms(shares: Mapping[str, float], told: Mapping[str, float]) -> dict[str, float]:
    """Return those of one member's `shares` whose forms another member has far more rarely.

    `told` has the shares that the other's shape names. Of any other form it is taken to have as much as it can have.
    """
    untold_share = _largest_untold_share(told)
    unmatched = {}
    for form, share in shares.items():
        other_share = told.get(form, untold_share)
        is_far_more_frequent = share >= UNMATCHED_FACTOR * other_share + MIN_NOTED_SHARE
        if is_far_more_frequent and not _are_counters(form, told):
            unmatched[form] = share
    return unmatched


def _largest_untold_share(told: Mapping[str, float]) -> float:
    """Return the largest share that a form can have if a shape with the shares `told` does not name it."""
    remaining_share = max(1 - sum(told.values()), 0)  # Rounded shares can add up to more than 1.
    if len(told) == TOLD_FORMS:  # The shape is full, and names the most frequent forms.
        return min(remaining_share, *told.values())
    return min(remaining_share, MIN_TOLD_SHARE)  # The shape had room, so the form was too rare to be named.


def _are_counters(form: str, other_forms: Mapping[str, float]) -> bool:
    """Return whether a form is that of a running number, and the other member has such numbers, too."""
    counters = {f"{length} digits" for length in range(1, MAX_COUNTER_DIGITS + 1)}
    return form in counters and not counters.isdisjoint(other_forms)


def advice_for(forms: Sequence[str]) -> str:
    """Return what to do about forms of ids that one member has and another lacks."""
    for form in forms:
        hash_names = [name for name, id_hash in HASHES.items() if form == f"{id_hash.digits} letters and digits"]
        if hash_names:
            return f"if they are hashes, the job needs --id-rule {one_of(hash_names)}"
    return "write them alike, or give the job an --id-rule for a country code (such as +86) or a date"


def two_notations_note(column: str, ids: Sequence[str]) -> str | None:
    """Return a note if some cleaned ids of a column are written like the others, but with a prefix, suffix or marks.

    Comparing members does not show this if all have both notations, for different people.
    """
    by_form = _sample_by_form(ids)
    total = sum(map(len, by_form.values()))
    least = max(MIN_NOTED_IDS, MIN_NOTED_SHARE * total)
    frequent = [examples for examples in by_form.values() if len(examples) >= least]
    for longer in frequent:
        for shorter in frequent:
            if _is_decorated(longer, shorter[0]):
                return (
                    f"{column}: {len(longer) / total * 100:.0f} % of the ids are written like {longer[0]!r}, and "
                    f"{len(shorter) / total * 100:.0f} % like {shorter[0]!r}; one person in both forms does not "
                    f"match, so {advice_for([])}"
                )
    return None


def _is_decorated(ids: Sequence[str], plain: str) -> bool:
    """Return whether `ids`, which have one form, look like the id `plain` with separators, a prefix or a suffix.

    For the plain id 5550123456, examples are 555-012-3456 and 865550123456.
    """
    added = len(ids[0]) - len(plain)
    if added <= 0:
        return False
    if plain.isalnum() and all(form_of("".join(filter(str.isalnum, each))) == form_of(plain) for each in ids):
        return True
    if not plain.isdecimal():  # Names and email addresses vary in length and often end alike, without any suffix.
        return False
    have_one_prefix = len({each[:added] for each in ids}) == 1
    have_one_suffix = len({each[-added:] for each in ids}) == 1
    # The longer of some running numbers, such as 1000 to 1999 beside 999, begin alike without having a prefix.
    is_running_number = ids[0].isdecimal() and (added == 1 or len(plain) <= MAX_COUNTER_DIGITS)
    return (have_one_prefix or have_one_suffix) and not is_running_number


def placeholders(ids: CompactList[str], *, is_whole_id: bool) -> list[str]:
    """Return the cleaned ids of a column that stand for "not known", because far too many rows have them.

    One part of an id, such as a branch, may be frequent for good reasons. So there, only those that look like a
    placeholder count.
    """
    distinct = ids.distinct()
    is_id = ids.sizes()[distinct.rows] > 0
    examples = distinct.rows[is_id]  # a row of each id
    rows_of_id = np.bincount(distinct.place_of_row)[is_id]
    if len(examples) < 2:
        return []
    busy = int(np.quantile(rows_of_id, BUSY_QUANTILE, method="lower"))
    most_frequent = np.argsort(-rows_of_id, kind="stable")[: MAX_PLACEHOLDERS + 1]
    ranking = list(zip(ids.take(examples[most_frequent]), rows_of_id[most_frequent], strict=True))
    candidates = ranking[:-1]
    _, rows_of_next = ranking[-1]  # The last id is no candidate, and only serves for comparison.
    # Among transactions, some real people have many rows. But then others come close to them.
    too_many = max(PLACEHOLDER_FACTOR * busy, GAP_FACTOR * rows_of_next)
    texts = []
    for text, rows in candidates:
        is_far_too_frequent = is_whole_id and rows >= too_many
        is_suspect = _looks_like_placeholder(text) and rows > SUSPECT_FACTOR * busy
        if is_far_too_frequent or is_suspect:
            texts.append(text)
    return texts


def _looks_like_placeholder(text: str) -> bool:
    return _PLACEHOLDER.fullmatch(text) is not None
