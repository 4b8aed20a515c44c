"""Compares a member's own columns with the job's list. Nothing is sent for that, so messages may quote a cell."""

import sys
from collections.abc import Iterator
from typing import Any

import numpy as np
import pandas as pd

from p2pfl.core.inputs import FEW_ROWS, Feature, ListedBranch
from p2pfl.script.inputs.fitted import fill_value
from p2pfl.script.inputs.steps import CALLER, Branch, refused
from p2pfl.script.inputs.table import Floats, Table, center_and_spread
from p2pfl.script.warning import Mistake, some

WARNED_SHARE = 0.01
_FAR_SCALES = 4
"""Pounds for kilograms move a body weight by six scales, and the ages of unlike clinics differ by three."""
_FAR_SPREAD = 6
_FEWEST_FOR_SPREAD = 30
_UNLISTED = Mistake(
    "input-unlisted", "{share} of the rows have {values} in column {column!r}, which the job does not list", "{advice}",
    CALLER,
)  # fmt: skip
_UNMARKED = Mistake(
    "input-unmarked",
    "{share} of the rows lack a value in column {column!r}, which gets no indicator because the trial's rows had none",
    "to mark them, have the job proposed from a trial with such rows",
    CALLER,
)
_FAR = Mistake(
    "input-far",
    "column {column!r} lies near {median:.4g} with a spread of {spread:.3g}, but the job lists {center:.4g} and "
    "{scale:.3g}",
    "check for another unit or a code for missing values before you train, because the job's totals are final",
    CALLER,
)
_CODE = Mistake(
    "input-far",
    "{share} of the rows have {value:g} in column {column!r}, but the job lists it near {center:.4g} with a spread of "
    "{scale:.3g}",
    "if that is a code for missing values, read it with na_values= before you train, because totals are final",
    CALLER,
)
_FEW_VALUES = Mistake(
    "input-few",
    f"fewer than {FEW_ROWS} rows have a value in {{columns}}, so the totals can show these values to another member",
    "to withhold them, mark them as missing before you train, because totals are final",
    CALLER,
)
_OTHER_CATEGORIES = Mistake(
    "input-other-categories",
    "the script's categories= for {columns} differ from those that the job lists, which are used instead",
    "write the job's into the script, or have the job proposed with yours",
    CALLER,
)


def check_branch(table: Table, branch: Branch, listed: ListedBranch) -> Iterator[Mistake]:
    """Yield one mistake for all columns whose totals would show single rows, and one for replaced categories."""
    scaled = [feature.name for feature in listed.features if feature.center is not None]
    if few := [repr(name) for name in scaled if 0 < len(table.sample(name, branch.marker)) < FEW_ROWS]:
        yield _FEW_VALUES.format(columns=some(few))
    written = branch.encoder.categories if branch.has_written_categories else ()
    others = [
        repr(feature.name)
        for feature, values in zip(listed.features, written, strict=False)
        if tuple(each for each in values if not pd.isna(each)) != feature.categories
    ]
    if others:
        yield _OTHER_CATEGORIES.format(columns=some(others))


def unlisted_values(table: Table, feature: Feature, branch: Branch, listed: ListedBranch) -> dict[Any, int]:
    """Return the rows by value that the encoder will not know. Missing ones are under NaN, or the imputed constant."""
    if branch.encoder is None:
        return {}
    counted = table.counted(feature.name, branch.marker)
    known = set(feature.categories or ())
    unlisted = {value: count for value, count in counted.values.items() if value not in known}
    if counted.missing and branch.strategy == "constant":
        imputed = fill_value(branch.imputer, listed.features)
        if imputed not in known and (feature.is_written or not feature.has_missing):
            unlisted[imputed] = unlisted.get(imputed, 0) + counted.missing
    elif counted.missing and not branch.imputer and not feature.has_missing:
        unlisted[np.nan] = counted.missing
    return unlisted


def check_feature(
    table: Table, feature: Feature, branch: Branch, listed: ListedBranch, cover: str
) -> Iterator[Mistake]:
    """Yield what differs from the list. `cover` is the argument that would make the encoder know all values.

    Raises:
        InvalidConfig: numbers are text, or an encoder that tolerates no unknown value would get one.
    """
    if feature.center is not None:
        yield from _check_size(feature, table.sample(feature.name, branch.marker))
    elif feature.kind == "number":
        table.numbers(feature.name)
    elif branch.encoder and not branch.imputer and not branch.is_label:
        _verify_text(table, feature)
    if unlisted := unlisted_values(table, feature, branch, listed):
        yield from _check_unlisted(feature, branch, unlisted, len(table), cover)
    if branch.has_indicator and not feature.has_missing:
        share = table.missing(feature.name, branch.marker) / len(table)
        yield from _if_frequent(_UNMARKED.format(share=_percent(share), column=feature.name), share)


def _verify_text(table: Table, feature: Feature) -> None:
    """Refuse a column of text that was read as numbers, as an empty one is. The encoder would fail inside numpy."""
    if isinstance((feature.categories or (0,))[0], str) and table.column(feature.name).dtype.kind in "biuf":
        raise refused(
            f"column {feature.name!r} must have text, but is empty or was read as numbers; read it with "
            f"dtype={{{feature.name!r}: str}}"
        )


def _check_unlisted(
    feature: Feature, branch: Branch, unlisted: dict[Any, int], rows: int, cover: str
) -> Iterator[Mistake]:
    values = sorted(unlisted, key=lambda value: -unlisted[value])
    by_plain_form = {_plain(category): category for category in feature.categories or ()}
    similar = next((value for value in values if _plain(value) in by_plain_form), None)
    if similar is not None:
        advice = f"if {similar!r:.40} means {by_plain_form[_plain(similar)]!r:.40}, write it so"
    elif branch.is_label and pd.isna(values[0]):
        advice = "drop the rows without a label"
    elif branch.is_label:
        advice = f"correct or drop these rows, or have the job proposed with {cover or 'a list of all classes'}"
    elif branch.tolerates_unknown:
        advice = f"they count as unknown, unless the job is proposed with {cover or 'all values in categories='}"
    else:
        advice = f"correct them, or have the job proposed with handle_unknown= or {cover or 'all in categories='}"
    share = sum(unlisted.values()) / rows
    shown = some([f"{value!r:.40}" for value in values])
    mistake = _UNLISTED.format(share=_percent(share), values=shown, column=feature.name, advice=advice)
    if not branch.tolerates_unknown:
        raise refused(mistake.text)
    yield from _if_frequent(mistake, share)


def _if_frequent(mistake: Mistake, share: float) -> Iterator[Mistake]:
    """Yield a mistake of many rows. One of a few is only printed."""
    if share >= WARNED_SHARE:
        yield mistake
    elif share:
        sys.stderr.write(f"{CALLER}: {mistake.problem}\n")


def _plain(value: Any) -> str:
    """Return a value without its case, spaces and type."""
    text = "".join(str(value).split()).casefold()
    try:
        return repr(float(text))
    except ValueError:
        return text


def _percent(share: float) -> str:
    return f"{100 * share:.3g} %" if share >= 0.1 else f"{100 * share:.2g} %"


def _check_size(feature: Feature, sample: Floats) -> Iterator[Mistake]:
    center = feature.center or 0.0
    if len(sample) < FEW_ROWS or (sample[0] >= 0 and sample[-1] <= 1 and np.isin([center, *sample], (0, 1)).all()):
        return
    figures = {"column": feature.name, "center": center, "scale": feature.scale}
    median, spread, _ = center_and_spread(sample)
    scale = feature.scale or max(spread, abs(center) / 8)
    is_far = abs(median - center) > _FAR_SCALES * scale
    if spread and len(sample) >= _FEWEST_FOR_SPREAD and feature.scale:
        is_far |= not 1 / _FAR_SPREAD <= spread / scale <= _FAR_SPREAD
    if is_far:
        yield _FAR.format(median=median, spread=spread, **figures)
        return
    for value in (sample[0], sample[-1]):
        if (rows := _isolated_rows(sample, value)) > 1 and abs(value - center) > 2 * _FAR_SCALES * scale:
            yield _CODE.format(share=_percent(rows / len(sample)), value=value, **figures)


def _isolated_rows(sample: Floats, end: float) -> int:
    """Return how many rows have the value at one end of a sorted sample, if it lies far from all others; else 0."""
    others = sample[sample != end]
    if not len(others) or others[0] == others[-1]:
        return 0
    gap = min(abs(end - others[0]), abs(end - others[-1]))
    return len(sample) - len(others) if gap > others[-1] - others[0] else 0
