"""Members that fit one transformer, without peers: the first writes the list, and their values are added here."""

import warnings
from dataclasses import dataclass

import numpy as np
import pandas as pd
from scipy import sparse
from sklearn.base import clone

from p2pfl.core.inputs import Inputs, parse_inputs
from p2pfl.script.inputs.fitting import Fitting
from p2pfl.script.inputs.listing import Listing
from p2pfl.script.sharing.labeled import values_in


@dataclass
class Outcome:
    """Each member's transformer, the warnings before and after the sum, and what was listed and summed."""

    fitted: list
    warnings: list[str]
    inputs: Inputs
    totals: dict


def list_for(transformer, rows):
    fitting, listing = Fitting("inputs", clone(transformer), rows), Listing([], [])
    own_lists = fitting.own_lists(listing.names, None)
    entry = fitting.draft({place: listing.drafted_categories(own) for place, own in own_lists.items()})
    return parse_inputs(Inputs(format=1, transformers=(entry,)).content(), "the list")


def fit_together(transformer, tables, trial=None):
    """`transformer` may be a function of a member's table, as a script that reads its columns is."""
    made = (lambda _: clone(transformer)) if hasattr(transformer, "fit") else transformer
    trial = tables[0] if trial is None else trial
    with warnings.catch_warnings(record=True, action="always") as caught:
        inputs = list_for(made(trial), trial)
        fittings = [Fitting("inputs", made(table), table) for table in tables]
        sent = [each.own_values(each.find(inputs.transformers)) for each in fittings]
    totals = {name: sum(values_in(own)[name] for own in sent) for name in sent[0]}
    results = [each.fitted(totals) for each in fittings]
    texts = [str(each.message) for each in caught] + [str(doubt) for doubt in results[0][1]]
    return Outcome([fitted for fitted, _ in results], texts, inputs, totals)


def pooled(tables):
    if isinstance(tables[0], np.ndarray):
        return np.concatenate(tables)
    return pd.concat([table[tables[0].columns] for table in tables], ignore_index=True)


def dense(output):
    return np.asarray(output.toarray() if sparse.issparse(output) else output, float)


def distance(fitted, transformer, tables):
    """Return how far the output is from that of a fit on the pooled rows, in deviations.

    That is the worst column's RMS or the worst row, whichever is more. An error of the scale grows with a row's
    distance from the median, so beyond one deviation a row's error counts per deviation of that distance.
    """
    rows = pooled(tables)
    ours, theirs = dense(fitted.transform(rows)), dense(clone(transformer).fit(rows).transform(rows))
    assert ours.shape == theirs.shape
    assert np.array_equal(np.isnan(ours), np.isnan(theirs))
    deviations = np.nanstd(theirs, axis=0)
    deviations = np.where(deviations > 1e-9, deviations, 1)
    from_median = np.abs(theirs - np.nanmedian(theirs, axis=0))
    worst_row = np.nanmax(np.abs(ours - theirs) / np.maximum(deviations, from_median))
    return max((np.sqrt(np.nanmean((ours - theirs) ** 2, axis=0)) / deviations).max(), worst_row)


def patients(seed, rows=200, **columns):
    random = np.random.default_rng(seed)
    frame = pd.DataFrame(
        {
            "age": random.normal(50 + 3 * seed, 12, rows).round(),
            "weight": random.normal(80, 12, rows),
            "income": random.lognormal(10, 0.8, rows),
            "ward": random.choice(["a", "b", "x"], rows),
            "smokes": random.random(rows) < 0.3,
        }
    )
    return frame.assign(**columns)


def with_gaps(frame, column, value=np.nan):
    return frame.assign(**{column: frame[column].where(np.arange(len(frame)) % 10 != 3, value)})
