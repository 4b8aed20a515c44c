"""Prepares the private inputs of the job `value`: each row's portion of its class, and its bin in a column.

The job (`value.py`) computes a column's *information value* for a target with two classes. If a bin holds the
*portion* p of one class and q of the other, that is the sum of (p - q) ln(p / q) over the bins. The member with the
target, the *label holder*, calls `class_portions_of`. The member with the column calls `bins_of`.

With one person in a class, the values would show that person's cells. So each class needs `MIN_CLASS_PEOPLE` persons,
and a person's portion is capped at 1 / `MIN_CLASS_PEOPLE`, whatever its weights and rows. No setting lifts that. But
only the label holder can check it, and such a portion still shows in a bin that has few other people.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from p2pfl.core.errors import RoundFailed
from p2pfl.crypto.draws import Array
from p2pfl.vertical.inputs import MAX_CUTS, inputs_of
from p2pfl.vertical.label_limits import BIN_PEOPLE
from p2pfl.vertical.rows.sample import Sample
from p2pfl.vertical.terms import MIN_CLASS_PEOPLE


class ClassPortions(NamedTuple):
    """How the two classes are spread over the label holder's rows.

    Attributes:
        of_rows: each row's portion of each class, [rows, class]. Those of a class add up to 1.
        floors: the portion of half an average person, [class]. Smaller p and q are raised to it, to avoid ln(0).
        chi_squared_scale: the value of a column that is unrelated to the target is about this factor times a
            chi-squared variable, whose degrees of freedom are the number of bins minus 1.
        capped_persons: how many persons had their portion capped.
    """

    of_rows: Array
    floors: Array
    chi_squared_scale: float
    capped_persons: int


def class_portions_of(sample: Sample, names: Sequence[str]) -> ClassPortions:
    """Return the portions of the label holder's rows, whose classes have these `names`.

    Raises:
        RoundFailed: a class has fewer than `MIN_CLASS_PEOPLE` persons.
    """
    person_of_row = sample.persons_in(sample.training)
    of_rows = np.zeros((len(sample.y), 2))
    floors = np.zeros(2)
    capped_persons = 0
    for label, name in enumerate(names):
        rows = np.flatnonzero(sample.y == label)
        persons, person_in_class = np.unique(person_of_row[rows], return_inverse=True)
        if len(persons) < MIN_CLASS_PEOPLE:
            raise RoundFailed(
                f"only {len(persons)} of the common people have the class {name!r}, and information values need "
                f"{MIN_CLASS_PEOPLE}, or they could show single people; find more common people with that class"
            )
        person_weights = np.bincount(person_in_class, sample.weights[rows])
        capped_weights = np.minimum(person_weights, _weight_cap(person_weights))
        shrinkage = capped_weights / person_weights  # of each person; 1 below the cap
        of_rows[rows, label] = sample.weights[rows] * shrinkage[person_in_class] / capped_weights.sum()
        floors[label] = 0.5 / len(persons)
        capped_persons += int((~np.isclose(shrinkage, 1)).sum())
    # If a column tells nothing, p - q of a bin is a sum of independent terms, one for each person. The sum of their
    # squares is the scale of the chi-squared variable.
    terms = np.bincount(person_of_row, of_rows[:, 0] - of_rows[:, 1])
    return ClassPortions(of_rows, floors, float(terms @ terms), capped_persons)


def _weight_cap(person_weights: Array) -> float:
    """Return the cap on persons' weights under which none has more than 1 / `MIN_CLASS_PEOPLE` of the capped sum.

    Say the j heaviest persons are capped at c, and the others sum to S. Then c = (j c + S) / `MIN_CLASS_PEOPLE`, and so
    c = S / (`MIN_CLASS_PEOPLE` - j). The loop tries j = 0, 1, 2, ... until none of the others exceeds that cap.
    """
    falling = np.sort(person_weights)[::-1]
    sums_of_rest = np.cumsum(falling[::-1])[::-1]  # S for each j
    for j in range(MIN_CLASS_PEOPLE - 1):
        cap = float(sums_of_rest[j] / (MIN_CLASS_PEOPLE - j))
        if falling[j] <= cap:
            return cap
    # The last j is MIN_CLASS_PEOPLE - 1. Then c = S, which none of the others can exceed.
    return float(sums_of_rest[MIN_CLASS_PEOPLE - 1])


def bins_of(cells: Array, levels: int, person_of_row: Array) -> Array:
    """Return each row's bin in one column, int8 [rows], from 0. Each bin has `BIN_PEOPLE` persons, or is the only one.

    A number is cut at up to `MAX_CUTS` thresholds. A category has a bin for each frequent level, and one for all rare
    levels together. Missing numbers that are too few for a bin of their own join the largest bin.

    Args:
        cells: the column, float64 [rows]; NaN if missing. A category holds the indices of its levels.
        levels: its number of levels; 0 for a number.
        person_of_row: numbered from 0.
    """
    # Each rule defines one bin: the values from a cut on, one level, or missing values. Bin 0 has all other rows.
    rules = inputs_of(cells[None], [levels], BIN_PEOPLE, MAX_CUTS, person_of_row)
    is_missing = np.isnan(cells)
    bins = np.zeros(len(cells), np.int8)
    for bin_of_rule, rule in enumerate(rules, 1):
        if rule.kind == "from":  # Cuts come in rising order, so a cell ends in the bin of the highest that it reaches.
            bins[cells >= rule.at] = bin_of_rule
        elif rule.kind == "level":
            bins[cells == rule.at] = bin_of_rule
        else:
            bins[is_missing] = bin_of_rule
    has_bin_for_missing = any(rule.kind == "missing" for rule in rules)
    if not levels and rules and not has_bin_for_missing:
        bins[is_missing] = np.bincount(bins[~is_missing]).argmax()
    return bins
