"""Compares a member's values with the job's list. Nothing is sent for that, so messages may quote them."""

import sys
import unicodedata
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from typing import Any

from p2pfl.core.errors import InvalidConfig
from p2pfl.script.inputs.ids import GIVE_PERSONS
from p2pfl.script.inputs.own_lists import GAP, OwnList, listed_forms, shown
from p2pfl.script.own_results import absent_labels
from p2pfl.script.stops import stop
from p2pfl.script.warning import Mistake

KIND = "input-unlisted"
WARNED_SHARE = 0.01
STOPPED_SHARE = 0.05
_SURVEY = "have all members' values collected with p2pfl propose --like TRIAL --survey"
_LONG_TAIL = (
    f"most rows have a rare value there, as with ids, so this site lists none; if they are no ids, {GIVE_PERSONS}"
)
_OTHER_FORM = Mistake(
    KIND,
    "this site has {own!a:.60} in {what}, and the job lists that text in another form of Unicode, as {listed!a:.60}",
    "convert the texts at all sites, as with column.str.normalize('NFC'), and propose from such a trial",
)
_NEW_JOB = "a continued job keeps its list, so for these values run a new trial, and propose --like it"


def check_unlisted(
    own: OwnList,
    listed: Collection[Any],
    *,
    tell: Callable[[Mistake], None],
    is_fixed: bool,
    is_chosen: bool = False,
) -> None:
    """Stop for a label that is not `listed`, or for many rows whose values a survey would list. `tell` of fewer.

    `is_fixed` if the job has a trained model, and `is_chosen` if the script has written `categories=`.

    Raises:
        InvalidConfig: that stop; or an encoder would get an unknown value that it does not tolerate.
    """
    known = set(listed)
    if own.is_label:
        absent_labels[own.name] = known - own.rows.keys() - {GAP}
    if not is_chosen:
        stop_for_forms(own, {} if is_fixed else listed_forms(own.rows, known))
        _check_spellings(own, known, tell)
    unlisted = {value: rows for value, rows in own.rows.items() if value not in known}
    if not unlisted:
        return
    total = own.row_count or sum(own.rows.values())
    share = sum(unlisted.values()) / total
    rare = own.rare
    frequent_share = sum(rows for value, rows in unlisted.items() if value not in rare) / total
    holder = "the script has" if own.is_written else f"{percent(share)} of the rows have"
    values = shown(sorted(unlisted, key=lambda value: -unlisted[value]), is_sorted=True)
    problem = f"{holder} {values} in {own.what}, which the job does not list"
    if is_fixed:
        advice = _NEW_JOB
    elif is_chosen:
        advice = "have the job proposed from a trial with all values in categories="
    elif frequent_share and own.may_be_ids:
        advice = f"{_LONG_TAIL}; among real members, then {_SURVEY}"
    elif frequent_share:
        advice = _SURVEY
    elif own.is_strict:
        advice = "drop these rows, write the list into the script, or have it surveyed with --allow rare-category"
    else:
        advice = "they count as unknown, since too few rows have them to list them"
    mistake = Mistake(KIND, problem, _spelling(unlisted, known) or advice, own.caller)
    if own.is_strict and not own.is_label:
        raise InvalidConfig(f"{mistake}; or give the encoder handle_unknown=")
    if own.is_label or (frequent_share >= STOPPED_SHARE and not (is_fixed or is_chosen)):
        stop(mistake)
    else:
        tell_if_frequent(mistake, share, tell)


def stop_for_forms(own: OwnList, forms: Mapping[Any, Any]) -> None:
    """Stop a script that would look up texts in a list that has them in these other forms."""
    if forms:
        value = min(forms)
        stop(replace(_OTHER_FORM, caller=own.caller).format(own=value, listed=forms[value], what=own.what))


def _check_spellings(own: OwnList, listed: set[Any], tell: Callable[[Mistake], None]) -> None:
    """Tell of listed values that the union also has in another site's spelling. Both may be meant, as in codes."""
    foreign = {_plain(value): value for value in sorted(each for each in listed - own.rows.keys() if type(each) is str)}
    if not foreign:
        return
    doubled = {value: rows for value, rows in own.rows.items() if value in listed and _plain(value) in foreign}
    doubled.pop(GAP, None)
    if doubled and (own.is_label or sum(doubled.values()) >= WARNED_SHARE * sum(own.rows.values())):
        value = max(doubled, key=doubled.__getitem__)
        problem = (
            f"this site has {value!a:.60} in {own.what}, and the job also lists {foreign[_plain(value)]!a:.60}, which "
            "the model takes for another value"
        )
        tell(Mistake("input-spelling", problem, "if they mean the same, map them to one in the script", own.caller))


def check_withheld(own: OwnList, contributed: Collection[Any]) -> None:
    """Stop a survey's script that withholds so many frequent values that the job from that survey could stop it."""
    withheld = own.rows.keys() - own.rare - set(contributed)
    share = sum(own.rows[value] for value in withheld) / (own.row_count or sum(own.rows.values()) or 1)
    if share >= STOPPED_SHARE:
        problem = f"{percent(share)} of the rows have {shown(withheld)} in {own.what}, which the survey would not get"
        stop(Mistake(KIND, problem, _LONG_TAIL, own.caller))


def tell_if_frequent(mistake: Mistake, share: float, tell: Callable[[Mistake], None]) -> None:
    """Tell a mistake of many rows. One of a few is only printed."""
    if share >= WARNED_SHARE:
        tell(mistake)
    elif share:
        sys.stderr.write(f"{mistake.caller}: {mistake.problem}\n")


def percent(share: float) -> str:
    return f"{100 * share:.3g} %" if share >= 0.1 else f"{100 * share:.2g} %"


def _spelling(unlisted: Collection[Any], listed: Collection[Any]) -> str:
    """Return the advice for a value that is listed in another spelling; empty if there is none."""
    if forms := listed_forms(unlisted, listed):
        return f"convert {min(forms)!a:.60} to the job's form of Unicode, which is {forms[min(forms)]!a:.60}"
    by_plain_form = {_plain(value): value for value in listed if value is not GAP}
    for value in unlisted:
        if value is not GAP and _plain(value) in by_plain_form:
            return f"if {value!r:.40} means {by_plain_form[_plain(value)]!r:.40}, write it so; else {_SURVEY}"
    return ""


def _plain(value: Any) -> str:
    """Return a value without its case, spaces, type and Unicode form, which differs in the file names of macOS."""
    text = "".join(unicodedata.normalize("NFKC", str(value)).split()).casefold()
    try:
        return repr(float(text))
    except ValueError:
        return text
