"""Notices ids that cannot match because they are written in different ways.

A vertical job matches the members' rows by an id, such as a phone number. If one member writes it with a country code
and another without, nothing matches. The checks here warn of that, on ids that are already cleaned (normalized).

An id's *form* is its length and its kind of characters: "11 digits". The others are told of a member's forms only by
its *shape*, a text with the two most frequent ones: "11 digits: 80 %, 13 digits: 15 %". The *notes* that warn a
member may quote one of its ids, so they never leave it.
"""

import re
from collections.abc import Mapping, Sequence

import numpy as np

from p2pfl.vertical.id_hashes import HASHES, one_of

SAMPLE = 10_000
"""Forms are counted in a sample of this many ids, which gives their shares to within a percent."""
MIN_LISTED_SHARE = 0.1
"""A shape lists only forms with this share of the ids. A rare form could reveal that a member has a certain person."""
MAX_LISTED_FORMS = 2
MIN_NOTED_SHARE = 0.02
"""A form with a smaller share of the ids gets no note."""
MIN_NOTED_IDS = 10
"""Nor does a form with fewer ids."""
UNMATCHED_FACTOR = 2
"""A form is *unmatched* if one member's share of it is this many times another's, plus `MIN_NOTED_SHARE`."""
MAX_RUNNING_DIGITS = 6
"""Numbers up to this length are taken for running numbers, whose lengths differ without any fault."""

_LISTED_FORM = re.compile(r"(\d{1,4} (?:digits|letters and digits|characters)): (\d{1,3}) %")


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
    """Return the shape of a column with these shares, such as "11 digits: 98 %"; never a character of an id."""
    frequent = [f"{form}: {share * 100:.0f} %" for form, share in shares.items() if share >= MIN_LISTED_SHARE]
    return ", ".join(frequent[:MAX_LISTED_FORMS]) or "of many lengths"


def shares_in(shape: str) -> list[dict[str, float]]:
    """Parse a shape into forms and shares. An id may consist of several columns, and each gets its own dict."""
    # " and " joins the columns, but is also in "letters and digits". So split only where a column's shape ends.
    columns = re.split(r"(?:(?<=%)|(?<=lengths)) and ", shape)
    return [{form: int(percent) / 100 for form, percent in _LISTED_FORM.findall(column)} for column in columns]


def unmatched_forms(shares: Mapping[str, float], listed: Mapping[str, float]) -> dict[str, float]:
    """Return those of one member's `shares` whose forms another member has far more rarely.

    `listed` is the other member's parsed shape. For a form that is not in it, we assume the largest possible share.
    """
    unlisted_share = _largest_unlisted_share(listed)
    unmatched = {}
    for form, share in shares.items():
        other_share = listed.get(form, unlisted_share)
        is_far_more_frequent = share >= UNMATCHED_FACTOR * other_share + MIN_NOTED_SHARE
        if is_far_more_frequent and not _are_running_numbers(form, listed):
            unmatched[form] = share
    return unmatched


def _largest_unlisted_share(listed: Mapping[str, float]) -> float:
    """Return the largest share that a form can have if it is not among the `listed` forms of a shape."""
    remaining_share = max(1 - sum(listed.values()), 0)  # Rounded shares can add up to more than 1.
    if len(listed) == MAX_LISTED_FORMS:  # The shape is full, so other forms are rarer than those in it.
        return min(remaining_share, *listed.values())
    return min(remaining_share, MIN_LISTED_SHARE)  # The shape had room, so the form was too rare to be listed.


def _are_running_numbers(form: str, other_forms: Mapping[str, float]) -> bool:
    """Return whether a form is that of a running number, and the other member has such numbers, too."""
    short_numbers = {f"{length} digits" for length in range(1, MAX_RUNNING_DIGITS + 1)}
    return form in short_numbers and not short_numbers.isdisjoint(other_forms)


def advice_for(forms: Sequence[str]) -> str:
    """Return what to do about forms of ids that one member has and another lacks."""
    for form in forms:
        hash_names = [name for name, id_hash in HASHES.items() if form == f"{id_hash.digits} letters and digits"]
        if hash_names:
            return f"if they are hashes, the job needs --id-rule {one_of(hash_names)}"
    return "write them alike, or give the job an --id-rule for a country code (such as +86) or a date"


def two_notations_note(column: str, ids: Sequence[str]) -> str | None:
    """Return a note if some cleaned ids of a column are written like the others, but with a prefix, suffix or marks.

    `unmatched_forms` misses this if every member uses both notations.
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
    without_separators = ("".join(filter(str.isalnum, each)) for each in ids)
    if plain.isalnum() and all(form_of(each) == form_of(plain) for each in without_separators):
        return True
    if not plain.isdecimal():  # Names and email addresses vary in length and often end alike, without any suffix.
        return False
    have_one_prefix = len({each[:added] for each in ids}) == 1
    have_one_suffix = len({each[-added:] for each in ids}) == 1
    # The longer of some running numbers, such as 1000 to 1999 beside 999, begin alike without having a prefix.
    is_running_number = ids[0].isdecimal() and (added == 1 or len(plain) <= MAX_RUNNING_DIGITS)
    return (have_one_prefix or have_one_suffix) and not is_running_number
